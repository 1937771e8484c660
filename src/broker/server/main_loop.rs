//! The main loop of the `serve` command: waits for signals, starts reloads and monitors the broker's health.

use std::io::Write as _;
use std::ops::ControlFlow;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use sd_notify::NotifyState;
use streamcast_journal::JournalError;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::reload::{ConfigLoader, Reloader};
use super::{RetainedListeners, RunningBroker};
use crate::broker::NodeError;
use crate::broker::embed::HostSettings;
use crate::broker::error::BrokerError;
use crate::broker::host::{directories, notify, signals};
use crate::config::BrokerConfig;

/// Pause before a failed restart is tried again.
const RESTART_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Prints `text` to standard output unless that would block. The broker keeps serving if its output is not read.
pub(crate) fn announce(text: &str) {
    if crate::logging::is_writable(&std::io::stdout()) {
        let _ = std::io::stdout().write_all(text.as_bytes());
    }
}

/// Runs a broker until SIGTERM or SIGINT. A replicated broker is restarted whenever it must become a follower.
///
/// SIGHUP reloads the policy, the certificates, and the configuration that `load_config` returns.
///
/// # Errors
/// Fails if the broker cannot start, loses its data root or an essential thread, or cannot stop gracefully.
pub(crate) fn serve(config: &BrokerConfig, load_config: ConfigLoader) -> Result<(), BrokerError> {
    directories::restrict_umask();
    // Without a policy, every user of this host can read the rows through the broker anyway.
    if config.auth.is_enabled() {
        directories::warn_if_world_readable(&config.root);
    }
    let is_serving = Arc::new(AtomicBool::new(false));
    let received = signals::listen(&is_serving).map_err(BrokerError::ThreadSpawn)?;
    let mut signals = SignalHandler { received, is_reload_due: false, reloading: None };
    let (mut config, load_config) = (config.clone(), Arc::new(load_config));
    let mut broker = start(&config, None)?;
    is_serving.store(true, SeqCst);
    let scheme = if broker.certificates.is_some() { "https" } else { "http" };
    let lines = broker.addresses.iter().map(|address| format!("streamcast-uring listens on {scheme}://{address}\n"));
    let control = broker.control_address().map(|address| format!("control API on {scheme}://{address}\n"));
    announce(&lines.chain(control).collect::<String>());
    notify::notify(NotifyState::Ready);
    loop {
        let reloader = Reloader::new(&broker, &config, Arc::clone(&load_config));
        let wait = |timeout| signals.wait(timeout, Some(&reloader));
        let Some(restart) = broker.supervise(wait, || notify::notify(NotifyState::Stopping))? else { return Ok(()) };
        drop(reloader);
        is_serving.store(false, SeqCst);
        config.streams = restart.streams;
        let (listeners, mut pause) = (Arc::new(restart.listeners), Duration::ZERO);
        broker = loop {
            if signals.wait(pause, None).is_break() {
                return Ok(());
            }
            match start(&config, Some(Arc::clone(&listeners))) {
                Err(error) if may_pass(&error) => {
                    tracing::warn!(error = %error.coded(), "cannot rejoin the group; retrying")
                }
                started => break started?,
            }
            pause = RESTART_RETRY_INTERVAL;
        };
        is_serving.store(true, SeqCst);
    }
}

fn start(config: &BrokerConfig, listeners: Option<Arc<RetainedListeners>>) -> Result<RunningBroker, BrokerError> {
    let host = HostSettings { is_dedicated_process: true, may_restart: true, listeners, ..HostSettings::default() };
    RunningBroker::start(config, host)
}

/// Whether a restart may have failed because of the network or another node.
fn may_pass(error: &BrokerError) -> bool {
    match error {
        BrokerError::Replication(error) => error.allows_rejoin() || matches!(error, NodeError::Failed(_)),
        BrokerError::Journal(error) => matches!(error, JournalError::Halted(_)),
        BrokerError::Lifecycle(_) | BrokerError::Lake(_) | BrokerError::Maintenance(_) => !error.is_disk_full(),
        _ => false,
    }
}

struct SignalHandler {
    received: mpsc::Receiver<&'static str>,
    is_reload_due: bool,
    reloading: Option<JoinHandle<()>>,
}

impl SignalHandler {
    /// Waits for a signal, and breaks if the broker must stop. Without `reloader`, a reload is postponed.
    fn wait(&mut self, timeout: Duration, reloader: Option<&Arc<Reloader>>) -> ControlFlow<()> {
        // A reload may be slow. Requests that arrive meanwhile are coalesced into one more reload, and shutdown waits
        // for none.
        if let Some(reloader) = reloader.filter(|_| self.is_reload_due)
            && self.reloading.as_ref().is_none_or(JoinHandle::is_finished)
        {
            (self.is_reload_due, self.reloading) = (false, reloader.spawn());
        }
        match self.received.recv_timeout(timeout) {
            Ok(signals::RELOAD) => self.is_reload_due = true,
            Ok(signal) => {
                tracing::info!(signal, "stopping");
                return ControlFlow::Break(());
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }
}
