//! The main loop of the `serve` command: waits for signals, starts reloads and monitors the broker's health.

use std::io::Write as _;
use std::ops::ControlFlow;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use sd_notify::NotifyState;

use super::reload::{ConfigLoader, Reloader};
use crate::broker::embed::BrokerBuilder;
use crate::broker::error::BrokerError;
use crate::broker::host::{notify, signals};
use crate::config::BrokerConfig;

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
    let broker = BrokerBuilder::from_config(config.clone()).dedicated_process(true).launch()?;
    is_serving.store(true, SeqCst);
    let scheme = if broker.certificates.is_some() { "https" } else { "http" };
    let lines = broker.addresses.iter().map(|address| format!("streamcast-uring listens on {scheme}://{address}\n"));
    let control = broker.control_address().map(|address| format!("control API on {scheme}://{address}\n"));
    announce(&lines.chain(control).collect::<String>());
    notify::notify(NotifyState::Ready);
    let reloader = Reloader::new(&broker, config, load_config);
    let (mut is_reload_due, mut reloading) = (false, None::<JoinHandle<()>>);
    let wait = move |timeout| {
        // A reload may be slow. Requests that arrive meanwhile are coalesced into one more reload, and shutdown waits
        // for none.
        if is_reload_due && reloading.as_ref().is_none_or(JoinHandle::is_finished) {
            (is_reload_due, reloading) = (false, reloader.spawn());
        }
        match signals.recv_timeout(timeout) {
            Ok(signals::RELOAD) => is_reload_due = true,
            Ok(signal) => {
                tracing::info!(signal, "stopping");
                return ControlFlow::Break(());
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    };
    broker.supervise(wait, || notify::notify(NotifyState::Stopping))
}
