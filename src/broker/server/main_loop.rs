//! The main loop of the `serve` command: waits for signals, starts reloads and upgrades, and monitors the broker's health.

use std::io::Write as _;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;
use streamcast_config::BrokerConfig;
use streamcast_journal::{JournalError, JournalFormat};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_streams::ServiceError;
use streamcast_sys::failpoint;

use super::relay::RunningRelay;
use super::reload::{ConfigLoader, Reloader};
use super::stand_in::StandIn;
use super::upgrade::PreparedUpgrade;
use super::{RetainedListeners, RunningBroker};
use crate::broker::NodeError;
use crate::broker::embed::HostSettings;
use crate::broker::error::BrokerError;
use crate::broker::host::{directories, notify, signals};
use crate::broker::upgrade::{ConnectionCloser, Executable, Handover, UpgradeControl, UpgradeOutcome};

/// Pause before a failed restart is tried again.
const RESTART_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which an upgraded node tries to rejoin its group, before it returns to the previous program.
const UPGRADE_RETRY_LIMIT: Duration = Duration::from_secs(30);

/// Wakes the main loop because an upgrade was requested or checked.
const UPGRADE_EVENT: &str = "upgrade";

/// Prints `text` to standard output unless that would block. The broker keeps serving if its output is not read.
pub(crate) fn announce(text: &str) {
    if crate::logging::is_writable(&std::io::stdout()) {
        let _ = std::io::stdout().write_all(text.as_bytes());
    }
}

/// Runs a broker until SIGTERM or SIGINT. A replicated broker is restarted whenever it must become a follower. An
/// upgrade in place replaces the program, which then continues here.
///
/// SIGHUP reloads the policy, the certificates, and the configuration that `load_config` returns. `has_config_file` is
/// whether `config` came from a file or a pipe.
///
/// # Errors
/// Fails if the broker cannot start, loses its data root or an essential thread, or cannot stop gracefully.
pub(crate) fn serve(
    config: &BrokerConfig,
    load_config: ConfigLoader,
    has_config_file: bool,
) -> Result<(), BrokerError> {
    if config.is_relay() {
        return serve_relay(config);
    }
    let mut handover = Handover::inherit()?;
    directories::restrict_umask();
    // Without a policy, every user of this host can read the rows through the broker anyway.
    if config.auth.is_enabled() {
        directories::warn_if_world_readable(&config.root);
    }
    let mut events = MainLoopEvents::start(has_config_file)?;
    let (mut config, load_config) = (config.clone(), Arc::new(load_config));
    let mut listeners = handover.as_ref().map(|handover| Arc::clone(&handover.listeners));
    handover.iter().for_each(|handover| events.upgrades.set_running(handover.summary.id.clone()));
    let (mut closer, mut is_announced) = (ConnectionCloser::default(), false);
    loop {
        let may_go_back = handover.as_ref().is_some_and(|handover| handover.previous.is_some());
        // A journal that cannot be read is not migrated either.
        let format = may_go_back.then(|| JournalFormat::read(&config.root).ok()).flatten();
        let start = || events.start_broker(&config, listeners.take(), handover.as_ref());
        let broker = match catch_unwind(AssertUnwindSafe(start)) {
            Ok(Ok(Some(broker))) => broker,
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(error)) => {
                events.roll_back(handover, format, &error.coded().to_string());
                return Err(error);
            }
            Err(panic) => {
                events.roll_back(handover, format, "it panicked");
                resume_unwind(panic);
            }
        };
        if let Some(handover) = handover.take() {
            let outcome;
            (outcome, closer) = broker.resume(handover);
            let UpgradeOutcome { version, resumed, closed, dropped, pause_ms, .. } = &outcome;
            tracing::info!(version, resumed, closed, dropped, pause_ms, "resumed the connections");
            events.upgrades.finish(outcome);
        }
        events.is_serving.store(true, SeqCst);
        if !std::mem::replace(&mut is_announced, true) {
            announce_ready(&broker);
        }
        let reloader = Reloader::new(&broker, &config, Arc::clone(&load_config));
        let wait = |timeout| events.wait(timeout, Some(&reloader));
        let Some(restart) = broker.supervise(wait, || notify::notify(NotifyState::Stopping))? else { return Ok(()) };
        drop(reloader);
        events.is_serving.store(false, SeqCst);
        config.streams = restart.streams;
        let retained = Arc::clone(listeners.insert(restart.listeners));
        if let Some(PreparedUpgrade { binary, summary, root, mut connections }) = restart.upgrade {
            failpoint("upgrade: broker stopped");
            connections.extend(closer.take_remaining());
            let previous = Executable::current();
            let handover = handover.insert(Handover { summary, listeners: retained, root, previous, connections });
            let error = events.execute(handover, &binary);
            tracing::error!(%error, "cannot execute the new program; continuing with this one");
            (handover.previous, handover.summary.error) = (None, Some(format!("cannot execute the binary: {error}")));
            events.listen()?;
        }
    }
}

fn announce_ready(broker: &RunningBroker) {
    let scheme = if broker.certificates.is_some() { "https" } else { "http" };
    let lines = broker.addresses.iter().map(|address| format!("streamcast-uring listens on {scheme}://{address}\n"));
    let control = broker.control_address().map(|address| format!("control API on {scheme}://{address}\n"));
    let postgres = broker.handle.postgres_address().map(|address| format!("PostgreSQL protocol on {address}\n"));
    announce(&lines.chain(control).chain(postgres).collect::<String>());
    notify::notify(NotifyState::Ready);
}

/// Runs a relay until SIGTERM or SIGINT. SIGHUP reloads the policy and the certificates.
fn serve_relay(config: &BrokerConfig) -> Result<(), BrokerError> {
    let mut events = MainLoopEvents::start(false)?;
    let relay = RunningRelay::start(config)?;
    events.is_serving.store(true, SeqCst);
    announce(&relay.urls.iter().map(|url| format!("streamcast-uring listens on {url}\n")).collect::<String>());
    notify::notify(NotifyState::Ready);
    relay.supervise(|timeout| {
        if std::mem::take(&mut events.is_reload_due) {
            relay.reload();
        }
        events.wait(timeout, None)
    });
    notify::notify(NotifyState::Stopping);
    relay.stop()
}

/// Whether a restart may have failed because of the network or another node.
fn may_pass(error: &BrokerError) -> bool {
    match error {
        BrokerError::Replication(error) => error.allows_rejoin() || matches!(error, NodeError::Failed(_)),
        BrokerError::Streams(ServiceError::Journal(error)) => matches!(error, JournalError::Halted(_)),
        BrokerError::Streams(
            error @ (ServiceError::Lifecycle(_) | ServiceError::Lake(_) | ServiceError::Maintenance(_)),
        ) => !error.is_disk_full(),
        _ => false,
    }
}

/// The signals and upgrade requests that the main loop waits for.
struct MainLoopEvents {
    sender: mpsc::Sender<&'static str>,
    received: mpsc::Receiver<&'static str>,
    signal_thread: Option<signals::SignalThread>,
    is_serving: Arc<AtomicBool>,
    is_reload_due: bool,
    reloading: Option<JoinHandle<()>>,
    upgrades: Arc<UpgradeControl>,
    has_config_file: bool,
}

impl MainLoopEvents {
    fn start(has_config_file: bool) -> Result<Self, BrokerError> {
        let (sender, received) = mpsc::channel();
        let waker = sender.clone();
        let mut events = Self {
            sender,
            received,
            signal_thread: None,
            is_serving: Arc::default(),
            is_reload_due: false,
            reloading: None,
            upgrades: UpgradeControl::new(move || waker.send(UPGRADE_EVENT).unwrap_or_default()),
            has_config_file,
        };
        events.listen().map(|()| events)
    }

    fn listen(&mut self) -> Result<(), BrokerError> {
        let thread = signals::listen(&self.is_serving, self.sender.clone()).map_err(BrokerError::ThreadSpawn)?;
        self.signal_thread = Some(thread);
        Ok(())
    }

    /// Starts a broker. A node that returns to its group retries, and gives `None` if it is stopped meanwhile.
    fn start_broker(
        &mut self,
        config: &BrokerConfig,
        listeners: Option<Arc<RetainedListeners>>,
        handover: Option<&Handover>,
    ) -> Result<Option<RunningBroker>, BrokerError> {
        let (rejoins, mut pause) = (listeners.is_some() && config.replication.is_some(), Duration::ZERO);
        let may_go_back = handover.is_some_and(|handover| handover.previous.is_some());
        let began = Instant::now();
        let mut stand_in = None;
        while !rejoins || self.wait(pause, None).is_continue() {
            if let Some(listeners) = listeners.as_ref().filter(|_| rejoins && stand_in.is_none()) {
                stand_in = StandIn::spawn(config, Arc::clone(listeners), handover.map(|handover| &handover.summary));
            }
            // Clients need not wait for an attempt that follows a failed one.
            stand_in.iter().filter(|_| !pause.is_zero()).for_each(StandIn::serve_now);
            let host = HostSettings {
                is_dedicated_process: true,
                may_restart: true,
                listeners: listeners.clone(),
                upgrades: Some(Arc::clone(&self.upgrades)),
                is_upgrading: handover.is_some(),
                served_streams: handover.iter().flat_map(|handover| handover.summary.streams.keys().cloned()).collect(),
                ..HostSettings::default()
            };
            match RunningBroker::start_after(config, host, || stand_in = None) {
                Err(error)
                    if rejoins && may_pass(&error) && !(may_go_back && began.elapsed() >= UPGRADE_RETRY_LIMIT) =>
                {
                    tracing::warn!(error = %error.coded(), "cannot rejoin the group; retrying")
                }
                started => {
                    let mut broker = started?;
                    // These duplicates would keep the port open during a shutdown.
                    broker.host.listeners = None;
                    return Ok(Some(broker));
                }
            }
            pause = RESTART_RETRY_INTERVAL;
        }
        Ok(None)
    }

    /// Executes `program`, which gets the signals that this one has not handled. Returns only on failure; signals then
    /// wait for [`Self::listen`].
    fn execute(&mut self, handover: &Handover, program: &Executable) -> std::io::Error {
        self.signal_thread.take().into_iter().for_each(signals::SignalThread::stop);
        self.received.try_iter().for_each(signals::raise_again);
        handover.execute(program)
    }

    /// Returns to the program before an upgrade, because this one cannot start. Returns if that is impossible.
    fn roll_back(&mut self, handover: Option<Handover>, format: Option<JournalFormat>, cause: &str) {
        let Some(mut handover) = handover else { return };
        let Some(previous) = handover.previous.take() else { return };
        tracing::error!(error = cause, "cannot start; returning to the previous program");
        if let Some(Err(error)) = format.as_ref().map(JournalFormat::restore) {
            return tracing::error!(error = %error.coded(), "the previous program could not open the journal");
        }
        handover.summary.error = Some(format!("the binary cannot start: {cause}"));
        let error = self.execute(&handover, &previous);
        tracing::error!(%error, "cannot execute the previous program");
    }

    /// Waits for a signal, and breaks if the broker must stop. Without `reloader`, a reload is postponed.
    fn wait(&mut self, timeout: Duration, reloader: Option<&Arc<Reloader>>) -> ControlFlow<()> {
        // A reload may be slow. Requests that arrive meanwhile are coalesced into one more reload, and shutdown waits
        // for none.
        if let Some(reloader) = reloader.filter(|_| self.is_reload_due)
            && self.reloading.as_ref().is_none_or(JoinHandle::is_finished)
        {
            (self.is_reload_due, self.reloading) = (false, reloader.spawn());
        }
        if let Some(reloader) = reloader {
            reloader.spawn_upgrade_check(&self.upgrades, self.has_config_file);
        }
        match self.received.recv_timeout(timeout) {
            Ok(UPGRADE_EVENT) => {}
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
