//! Starts a broker on a thread that supervises and finally stops it.

use std::net::SocketAddr;
use std::ops::{ControlFlow, Deref};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;

use streamcast_api::axum::Router;
use streamcast_api::{Authorization, HostAuthorization, HostHttpSettings, is_reserved_path};
use streamcast_config::{BrokerConfig, ConfigError, ConfigErrorKind, ConfigKey, ConfigValueError, StreamConfig};
use streamcast_proto::{DiagnosticDisplayExt as _, is_internal_stream};
use streamcast_streams::ServiceError;
use tokio::sync::{oneshot, watch};

use super::blocking::block_on;
use super::handle::BrokerHandle;
use crate::broker::error::BrokerError;
use crate::broker::host::sockets::RetainedListeners;
use crate::broker::server::RunningBroker;
use crate::broker::upgrade::UpgradeControl;

/// Stack size of the thread that starts the broker: that of a main thread, on which the binary starts it.
const STACK_BYTES: usize = 8 << 20;

const THREAD_PANICKED: BrokerError = BrokerError::ComponentPanicked { component: "the broker thread" };

/// The settings that only a program can make.
#[derive(Default)]
pub(crate) struct HostSettings {
    /// See [`BrokerBuilder::dedicated_process`].
    pub is_dedicated_process: bool,
    /// Whether the caller restarts a replicated broker that must become a follower.
    pub may_restart: bool,
    /// The sockets of the broker that this one replaces.
    pub listeners: Option<Arc<RetainedListeners>>,
    /// Set if the caller can replace the process's program.
    pub upgrades: Option<Arc<UpgradeControl>>,
    /// Whether the shards accept nothing until the caller has resumed the connections of an upgrade.
    pub is_upgrading: bool,
    /// Names of the streams that were served until that upgrade.
    pub served_streams: Vec<String>,
    pub http: HostHttpSettings,
}

/// Configures and starts a [`Broker`].
///
/// # Examples
///
/// Serve the program's own routes, and the broker below `/streams`:
///
/// ```
/// use streamcast_uring::axum::{Router, routing::get};
/// use streamcast_uring::{Broker, StreamConfig};
///
/// # let directory = tempfile::tempdir()?;
/// let broker = Broker::builder(directory.path())
///     .listen("127.0.0.1:0".parse()?)
///     .stream(StreamConfig::live_only("quotes"))
///     .routes(Router::new().route("/", get(|| async { "hello" })))
///     .path_prefix("/streams")
///     .start_blocking()?;
/// println!("ws://{}/streams/quotes", broker.address());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub struct BrokerBuilder {
    config: BrokerConfig,
    host: HostSettings,
}

impl BrokerBuilder {
    /// Starts from a complete configuration. Its `log` section is ignored: the broker emits `tracing` events.
    pub fn from_config(config: BrokerConfig) -> Self {
        Self { config, host: HostSettings::default() }
    }

    /// Starts from a configuration file (docs/reference/configuration.md).
    ///
    /// # Errors
    /// The first problem in the file, with its line and column.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        BrokerConfig::load(path.as_ref()).map(Self::from_config)
    }

    /// Sets the listen address; port 0 picks a free port. The default is `127.0.0.1:8765`.
    pub fn listen(self, address: SocketAddr) -> Self {
        self.configure(|config| config.listen = address)
    }

    /// Declares a stream, which is served before the first client connects. Replaces a declaration of the same name.
    pub fn stream(self, stream: StreamConfig) -> Self {
        Self { config: self.config.with_stream(stream), ..self }
    }

    /// Changes any other setting.
    pub fn configure(mut self, change: impl FnOnce(&mut BrokerConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Serves the program's own routes on the broker's port, without the broker's authentication, and turns the web
    /// console off. Handlers run on the broker's HTTP thread and must not block.
    ///
    /// Without a [prefix](Self::path_prefix), the broker keeps its own paths and all WebSocket upgrades.
    pub fn routes(mut self, routes: Router) -> Self {
        self.host.http.routes = Some(routes);
        self
    }

    /// Serves the streams and all of the broker's HTTP paths below `prefix`, such as `/streams`, and turns the web
    /// console off. Segments consist of letters, digits and `-._~`.
    pub fn path_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.host.http.path_prefix = Some(prefix.into());
        self
    }

    /// Checks clients with the program's own rules. Cannot be combined with a policy or key file.
    pub fn authorization(mut self, rules: impl Authorization) -> Self {
        self.host.http.authorization = Some(HostAuthorization::new(rules));
        self
    }

    /// Declares that the process exists only to run the broker. The default is `false`.
    ///
    /// The broker then raises the soft limits on open files and locked memory, tunes glibc's allocator, and adopts
    /// sockets from systemd. A truncated journal or a failed checkpoint ends the process, and after any other fault
    /// the program must exit at once. Signals are left to the program in either case.
    pub fn dedicated_process(mut self, is_dedicated: bool) -> Self {
        self.host.is_dedicated_process = is_dedicated;
        self
    }

    /// Starts the broker, and returns once it accepts connections.
    ///
    /// # Errors
    /// If the configuration is invalid or conflicts with the data root, or the address or the data root is in use.
    ///
    /// # Cancel safety
    /// If the future is dropped, the broker finishes starting in the background and then stops.
    pub async fn start(self) -> Result<Broker, BrokerError> {
        let (started, start_result) = oneshot::channel();
        let (stop, stop_requested) = mpsc::channel::<()>();
        let (running, has_stopped) = watch::channel(());
        let run = move || {
            let _running = running;
            let broker = match self.check().and_then(Self::launch) {
                Ok(broker) => broker,
                Err(error) => return started.send(Err(error)).or(Ok(())),
            };
            // If the caller has gone, so has `stop`, and the broker stops at once.
            let _ = started.send(Ok(broker.handle()));
            let wait = |timeout| match stop_requested.recv_timeout(timeout) {
                Err(RecvTimeoutError::Timeout) => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            };
            broker.supervise(wait, || {}).map(drop)
        };
        let thread = std::thread::Builder::new().name("broker".to_owned()).stack_size(STACK_BYTES).spawn(run);
        let thread = thread.map_err(BrokerError::ThreadSpawn)?;
        let handle = start_result.await.map_err(|_| THREAD_PANICKED)??;
        Ok(Broker { handle, stop: Some(stop), has_stopped, thread: Some(thread) })
    }

    /// Blocking form of [`Self::start`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_blocking(self) -> Result<Broker, BrokerError> {
        block_on(self.start())
    }

    fn check(mut self) -> Result<Self, BrokerError> {
        let is_segment = |segment: &str| {
            !matches!(segment, "" | "." | "..")
                && segment.chars().all(|c| c.is_ascii_alphanumeric() || "-._~".contains(c))
        };
        if let Some(prefix) = &self.host.http.path_prefix
            && !prefix.strip_prefix('/').is_some_and(|path| path.split('/').all(is_segment))
        {
            return Err(BrokerError::InvalidOption(format!("path prefix {prefix:?} is not of the form /a/b")));
        }
        if self.host.http.authorization.is_some() {
            if self.config.auth.is_enabled() {
                return Err(BrokerError::InvalidOption("an Authorization excludes a policy or key file".to_owned()));
            }
            // The program's rules protect an address that is not loopback.
            self.config.insecure = true;
        }
        check_settings(&self.config)?;
        Ok(self)
    }

    /// Starts the broker on the calling thread, which must then supervise it.
    fn launch(self) -> Result<RunningBroker, BrokerError> {
        RunningBroker::start(&self.config, self.host)
    }
}

/// A broker that runs on threads of its own. It dereferences to its [`BrokerHandle`].
///
/// Dropping it performs a [shutdown](Self::shutdown), blocks until that has ended, and logs any error.
///
/// # Faults
/// The broker stops by itself if an essential thread exits or its data root is lost or damaged. [`Self::stopped`] then
/// resolves and [`Self::shutdown`] returns the cause. After a storage fault, a few idle threads and the lock on the data
/// root remain until the process exits, because closing the databases could damage them further.
#[derive(Debug)]
#[must_use = "dropping a broker stops it"]
pub struct Broker {
    handle: BrokerHandle,
    /// Dropped to request the shutdown.
    stop: Option<mpsc::Sender<()>>,
    /// Closed when the thread ends.
    has_stopped: watch::Receiver<()>,
    thread: Option<JoinHandle<Result<(), BrokerError>>>,
}

impl Broker {
    /// Returns a builder with default settings for the data root `root`, which is created if it is missing.
    pub fn builder(root: impl Into<PathBuf>) -> BrokerBuilder {
        BrokerBuilder::from_config(BrokerConfig { root: root.into(), ..BrokerConfig::default() })
    }

    /// Returns a handle for other tasks. It does not keep the broker running.
    #[must_use]
    pub fn handle(&self) -> BrokerHandle {
        self.handle.clone()
    }

    /// Whether the broker has stopped because of a fault.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        self.has_stopped.has_changed().is_err()
    }

    /// Resolves once the broker has stopped because of a fault. Cancel safe.
    pub async fn stopped(&self) {
        // No value is ever sent, so this waits until the channel closes.
        let _closed = self.has_stopped.clone().changed().await;
    }

    /// Stops accepting connections, answers pending publishes, closes the clients, publishes all rows to the tables and
    /// unlocks the data root, in that order. Takes at most `stop_timeout`, plus the last commit.
    ///
    /// # Errors
    /// The fault that stopped the broker earlier, or a failure to commit everything in time.
    ///
    /// # Cancel safety
    /// Dropping the future drops the broker, which blocks until the shutdown has ended.
    pub async fn shutdown(mut self) -> Result<(), BrokerError> {
        self.stop = None;
        self.stopped().await;
        self.join()
    }

    /// Blocking form of [`Self::shutdown`].
    ///
    /// # Errors
    /// As [`Self::shutdown`].
    pub fn shutdown_blocking(mut self) -> Result<(), BrokerError> {
        self.join()
    }

    fn join(&mut self) -> Result<(), BrokerError> {
        self.stop = None;
        self.thread.take().map_or(Ok(()), |thread| thread.join().unwrap_or(Err(THREAD_PANICKED)))
    }
}

impl Deref for Broker {
    type Target = BrokerHandle;

    fn deref(&self) -> &BrokerHandle {
        &self.handle
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if let Err(error) = self.join() {
            tracing::error!(error = %error.coded(), help = error.help_text(), "the broker stopped with an error");
        }
    }
}

/// Validates the merged configuration and the files that it names, without touching the data root.
pub(crate) fn check_settings(config: &BrokerConfig) -> Result<(), ConfigValueError> {
    config.check_files()?;
    config.check()?;
    if let Some(StreamConfig { name, .. }) = config.streams.iter().find(|stream| is_internal_stream(&stream.name)) {
        return Err(ConfigValueError::new(
            ConfigKey::stream(name, "name"),
            &ServiceError::ReservedName { name: name.clone() },
        ));
    }
    if let Some(path) = config.stats.path().filter(|path| is_reserved_path(path)) {
        return Err(ConfigValueError::new(ConfigKey::Stats, &ConfigErrorKind::StatsPathTaken(path.to_owned())));
    }
    Ok(())
}
