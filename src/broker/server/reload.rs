//! The reload that SIGHUP starts: policy, keys and certificates, then the configuration file.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use miette::Diagnostic;
use streamcast_auth::Authenticator;
use streamcast_config::{BrokerConfig, ConfigError};
use streamcast_proto::{DiagnosticDisplayExt as _, TypeErasedDiagnostic};
use streamcast_session::ReloadableTlsConfig;
use streamcast_streams::{StreamManager, StreamService};
use streamcast_sys::{BackgroundNiceLevel, ProcessState, ThreadCpuAssignment};

use super::{RunningBroker, enter_background};
use crate::broker::security;
use crate::broker::upgrade::{UpgradeControl, UpgradeError};

/// Reads and checks the configuration again. Returns `None` if there is no file to read.
pub(crate) type ConfigLoader = Box<dyn Fn() -> Result<Option<BrokerConfig>, ConfigError> + Send + Sync>;

/// The settings that a reload ignores and an upgrade may change. The others affect sockets, access or stored data.
const KEYS_CHANGED_BY_UPGRADE: [&str; 17] = [
    "allow_origins",
    "busy_poll",
    "compression",
    "cores",
    "disk",
    "group_rows",
    "io",
    "keepalive",
    "lake",
    "log",
    "max_connections",
    "memory",
    "query",
    "quotas",
    "reader_threads",
    "stats",
    "stop_timeout",
];

/// Time that an upgrade waits for running admin operations before it is refused.
const UPGRADE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration file now describes another data root, whose streams must not be created in this one.
#[derive(Debug, thiserror::Error, Diagnostic)]
#[error("`root` has changed")]
#[diagnostic(code(reload_changes_root), help("Restart the broker to serve another data root."))]
struct RootChanged;

/// Everything that a reload reads or changes.
pub(super) struct Reloader {
    authenticator: Authenticator,
    certificates: Option<ReloadableTlsConfig>,
    streams: Arc<StreamManager>,
    service: Arc<StreamService>,
    process: Arc<ProcessState>,
    plan: ThreadCpuAssignment,
    /// The configuration at startup, without its streams.
    startup: BrokerConfig,
    load_config: Arc<ConfigLoader>,
}

impl Reloader {
    pub(super) fn new(broker: &RunningBroker, startup: &BrokerConfig, load_config: Arc<ConfigLoader>) -> Arc<Self> {
        Arc::new(Self {
            authenticator: broker.authenticator.clone(),
            certificates: broker.certificates.clone(),
            streams: Arc::clone(&broker.streams),
            service: Arc::clone(&broker.services.streams),
            process: Arc::clone(&broker.process),
            plan: broker.plan.clone(),
            startup: BrokerConfig { streams: Vec::new(), ..startup.clone() },
            load_config,
        })
    }

    /// Reloads on a new thread, so that a hung file system cannot block the caller. Reloads inline if no thread can be
    /// spawned.
    pub(super) fn spawn(self: &Arc<Self>) -> Option<JoinHandle<()>> {
        let reloader = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            enter_background(&reloader.plan, BackgroundNiceLevel::Maintenance);
            reloader.run();
        });
        spawned.inspect_err(|_| self.run()).ok()
    }

    /// Starts the check of a requested upgrade, if there is one. `has_file` is whether the broker read a configuration.
    pub(super) fn spawn_upgrade_check(self: &Arc<Self>, upgrades: &Arc<UpgradeControl>, has_file: bool) {
        let (reloader, streams) = (Arc::clone(self), Arc::clone(&self.streams));
        let commit = move || match streams.end_operations_if_idle(UPGRADE_IDLE_TIMEOUT) {
            true => Ok(()),
            false => Err(UpgradeError::Busy("an admin operation")),
        };
        upgrades.spawn_check(move || reloader.check_for_upgrade(has_file).map_err(UpgradeError::ConfigChanged), commit);
    }

    /// Checks that a start would read the configuration that is in force. `--check` does not open the journal, so it
    /// cannot determine whether changed streams would start.
    fn check_for_upgrade(&self, has_file: bool) -> Result<(), String> {
        if self.startup.auth.policy.as_ref().is_some_and(|policy| !policy.is_file()) {
            return Err("names a policy that cannot be read again".to_owned());
        }
        let config = match (self.load_config)().map_err(|error| format!("is invalid: {error}"))? {
            Some(config) => config,
            None if has_file => return Err("cannot be read again".to_owned()),
            None => return Ok(()),
        };
        let mut changed = self.startup.keys_needing_restart(&config);
        changed.retain(|key| !KEYS_CHANGED_BY_UPGRADE.contains(key));
        changed.extend((config.streams != self.streams.config().streams).then_some("stream"));
        changed.extend((config.views != self.streams.config().views).then_some("view"));
        if changed.is_empty() { Ok(()) } else { Err(format!("has changed: {}", changed.join(", "))) }
    }

    fn run(&self) {
        // Set the flag first, so that a reload that hangs shows in the metrics.
        self.process.is_reload_unfinished.store(true, Relaxed);
        // Credentials go first, so that nothing in the configuration can delay a revocation.
        security::reload(&self.authenticator, &self.certificates);
        let applied = self.reload_config();
        self.process.is_reload_unfinished.store(applied.is_err(), Relaxed);
        match applied {
            Ok(true) => tracing::info!(target: "audit", "configuration reloaded"),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot reload the configuration");
            }
        }
    }

    /// Applies the configuration file. Returns whether there is one.
    fn reload_config(&self) -> Result<bool, TypeErasedDiagnostic> {
        let erase = TypeErasedDiagnostic::new;
        let Some(config) = (self.load_config)().map_err(|error| erase(&error))? else { return Ok(false) };
        if config.root != self.startup.root {
            return Err(erase(&RootChanged));
        }
        self.streams.reload(&config).map_err(|error| erase(&error))?;
        self.service.declare_configured_views().map_err(|error| erase(&error))?;
        let ignored = self.startup.keys_needing_restart(&config);
        if !ignored.is_empty() {
            tracing::warn!("these changed settings need a restart: {}", ignored.join(", "));
        }
        Ok(true)
    }
}
