//! The reload that SIGHUP starts: policy, keys and certificates, then the configuration file.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use miette::Diagnostic;
use streamcast_auth::Authenticator;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::ReloadableTlsConfig;
use streamcast_sys::{BackgroundNiceLevel, BrokerTelemetry, ThreadCpuAssignment};

use super::{RunningBroker, enter_background};
use crate::broker::security;
use crate::broker::stream::manager::StreamManager;
use crate::config::{BrokerConfig, ConfigError};
use crate::error_report::TypeErasedDiagnostic;

/// Reads and checks the configuration again. Returns `None` if there is no file to read.
pub(crate) type ConfigLoader = Box<dyn Fn() -> Result<Option<BrokerConfig>, ConfigError> + Send + Sync>;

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
    telemetry: Arc<BrokerTelemetry>,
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
            telemetry: Arc::clone(&broker.telemetry),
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

    fn run(&self) {
        // Set the flag first, so that a reload that hangs shows in the metrics.
        self.telemetry.is_reload_unfinished.store(true, Relaxed);
        // Credentials go first, so that nothing in the configuration can delay a revocation.
        let is_policy_loaded = security::reload(&self.authenticator, &self.certificates);
        let applied = self.reload_config();
        self.telemetry.is_reload_unfinished.store(!is_policy_loaded || applied.is_err(), Relaxed);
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
        let ignored = self.startup.keys_needing_restart(&config);
        if !ignored.is_empty() {
            tracing::warn!("these changed settings need a restart: {}", ignored.join(", "));
        }
        Ok(true)
    }
}
