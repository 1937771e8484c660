//! The authorities that a bucket's client trusts. It reads them once, and then they may not be installed yet, or there may be no
//! descriptor to read them with.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use object_store::{Certificate, ClientOptions};
use streamcast_sys::roots;

use super::reason::is_of_unknown_issuer;

/// They are read no more often: there are hundreds, and all streams fail together.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Whether the authorities of a client have been enough.
pub(super) struct Trust {
    read: Instant,
    has_refused: AtomicBool,
}

impl Trust {
    /// Hands the authorities over: left to itself, the client cannot be made on a host that has none, not even for `http://`.
    pub fn give(options: ClientOptions) -> (ClientOptions, Self) {
        roots::choose_cryptography();
        let authorities = roots::authorities().into_iter().filter_map(|der| Certificate::from_der(&der).ok());
        let options = authorities.fold(options.with_no_system_certificates(true), ClientOptions::with_root_certificate);
        (options, Self { read: Instant::now(), has_refused: AtomicBool::new(false) })
    }

    /// A request has failed.
    pub fn note(&self, error: &object_store::Error) {
        self.has_refused.fetch_or(is_of_unknown_issuer(error), Relaxed);
    }

    /// Whether they are to be read again, for another client.
    pub fn is_outdated(&self) -> bool {
        self.has_refused.load(Relaxed) && self.read.elapsed() >= READ_EVERY
    }
}
