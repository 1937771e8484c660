//! The main loop of the `serve` command: waits for signals, starts reloads and monitors the broker's health.

use std::io::Write as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use sd_notify::NotifyState;

use super::Broker;
use super::reload::{ConfigLoader, Reloader};
use crate::broker::error::BrokerError;
use crate::broker::host::{notify, signals};
use crate::config::BrokerConfig;

/// Interval at which a serving broker checks its threads and its data root.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Prints `text` to standard output unless that would block. The broker keeps serving if its output is not read.
pub(crate) fn announce(text: &str) {
    if crate::logging::is_writable(&std::io::stdout()) {
        let _ = std::io::stdout().write_all(text.as_bytes());
    }
}

/// Runs a broker until SIGTERM or SIGINT.
///
/// SIGHUP reloads the policy, the certificates, and the configuration that `load_config` returns.
///
/// # Errors
/// Fails if the broker cannot start, loses its data root or an essential thread, or cannot stop gracefully.
pub(crate) fn serve(config: &BrokerConfig, load_config: ConfigLoader) -> Result<(), BrokerError> {
    let is_serving = Arc::new(AtomicBool::new(false));
    let signals = signals::listen(&is_serving).map_err(BrokerError::ThreadSpawn)?;
    let mut broker = Broker::start(config)?;
    is_serving.store(true, SeqCst);
    let scheme = if broker.certificates.is_some() { "https" } else { "http" };
    let lines = broker.addresses.iter().map(|address| format!("streamcast-uring listens on {scheme}://{address}\n"));
    let control = broker.control_address().map(|address| format!("control API on {scheme}://{address}\n"));
    announce(&lines.chain(control).collect::<String>());
    notify::notify(NotifyState::Ready);
    let reloader = Reloader::new(&broker, config, load_config);
    let (mut is_reload_due, mut reloading) = (false, None::<JoinHandle<()>>);
    while broker.failed_component().is_none() {
        broker = broker.check_data_root().inspect_err(|_| notify::notify(NotifyState::Stopping))?;
        // A reload may be slow. Requests that arrive meanwhile are coalesced into one more reload, and shutdown waits
        // for none.
        if is_reload_due && reloading.as_ref().is_none_or(JoinHandle::is_finished) {
            (is_reload_due, reloading) = (false, reloader.spawn());
        }
        match signals.recv_timeout(HEALTH_CHECK_INTERVAL) {
            Ok(signals::RELOAD) => is_reload_due = true,
            Ok(signal) => {
                tracing::info!(signal, "stopping");
                break;
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
        }
    }
    if let Some(component) = broker.failed_component() {
        tracing::error!(component, "an essential thread has exited; stopping");
    }
    notify::notify(NotifyState::Stopping);
    broker.stop()
}
