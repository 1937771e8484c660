//! Loads TLS root certificates for an S3 client, and detects when to reload them: a root may have been installed later,
//! or loading may have run out of file descriptors.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use object_store::{Certificate, ClientOptions};
use streamcast_sys::{install_crypto_provider, system_root_certificates};

use super::error_mapping::is_unknown_issuer;

/// Minimum time between reloads of the TLS root certificates. Loading hundreds of them is slow, and a certificate error
/// hits all streams at once.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks whether an S3 client's root certificates need reloading.
pub(crate) struct TlsRootReloadTracker {
    loaded_at: Instant,
    saw_unknown_issuer: AtomicBool,
}

impl TlsRootReloadTracker {
    /// Adds the system's root certificates to `options`. `object_store`'s own loading fails on a host without any, even
    /// for `http://`.
    pub(crate) fn load_into(options: ClientOptions) -> (ClientOptions, Self) {
        install_crypto_provider();
        let certificates = system_root_certificates().into_iter().filter_map(|der| Certificate::from_der(&der).ok());
        let options =
            certificates.fold(options.with_no_system_certificates(true), ClientOptions::with_root_certificate);
        (options, Self { loaded_at: Instant::now(), saw_unknown_issuer: AtomicBool::new(false) })
    }

    /// Records whether a request failed because of an unknown certificate issuer.
    pub(crate) fn record_error(&self, error: &object_store::Error) {
        self.saw_unknown_issuer.fetch_or(is_unknown_issuer(error), Relaxed);
    }

    /// Whether the S3 client should be rebuilt with freshly loaded TLS root certificates, because it rejected a server
    /// certificate's issuer.
    pub(crate) fn is_outdated(&self) -> bool {
        self.saw_unknown_issuer.load(Relaxed) && self.loaded_at.elapsed() >= MIN_RELOAD_INTERVAL
    }
}
