//! Options that several commands share.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use streamcast_client::{ConnectionOptions, TrustStore};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::CliExit;
use crate::broker::BrokerError;
use crate::config::{self, BrokerConfig, LogLevel, LoggingConfig};
use crate::logging::{self, LogFormat, LoggingError};

/// Options that assign the broker's threads to CPU cores.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct CpuCoreArgs {
    /// Cores for the shards and the writer, such as 0-3,6 or all; the writer takes the last [default: up to 8 allowed
    /// cores]
    #[arg(long, value_name = "LIST", value_parser = config::parse_cores)]
    pub cores: Option<String>,
    /// Core for the writer; every core of --cores then runs a shard [default: the last of --cores]
    #[arg(long, value_name = "CORE", value_parser = parse_core_number)]
    pub writer_core: Option<usize>,
    /// Cores for HTTP, replays and maintenance [default: those not in --cores, else the writer's]
    #[arg(long, value_name = "LIST", value_parser = config::parse_cores)]
    pub background_cores: Option<String>,
}

/// The `--sort-by` option of the two `migrate` commands.
#[derive(Debug, clap::Args)]
pub(crate) struct SortOrderArgs {
    /// Comma-separated sort columns of the new table; empty for none [default: unchanged]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Option<Vec<String>>,
}

impl SortOrderArgs {
    /// The new sort columns, or `None` to keep the current sort order.
    pub(crate) fn columns(self) -> Option<Vec<String>> {
        self.sort_by.map(|columns| columns.into_iter().filter(|column| !column.is_empty()).collect())
    }
}

/// Options that set the log level and format.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct LoggingArgs {
    /// Log level: error, warn, info, debug or trace [default: info for serve, otherwise warn]
    #[arg(long, value_name = "LEVEL", value_parser = config::parse_level)]
    pub log: Option<LogLevel>,
    /// Log format [default: json for serve when not on a terminal, otherwise text]
    #[arg(long, value_name = "FORM")]
    pub log_format: Option<LogFormatArg>,
}

/// Value of `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormatArg {
    Text,
    Json,
}

/// Options of `serve` that override keys of the configuration file.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ConfigOverrideArgs {
    #[command(flatten)]
    pub cores: CpuCoreArgs,
    /// Data root, the directory that holds the journal [default: data]
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
    /// Listen address; port 0 picks a free port [default: 127.0.0.1:8765]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = config::parse_listen)]
    pub listen: Option<SocketAddr>,
    /// Second listen address, which alone serves the control API [default: none]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = config::parse_listen)]
    pub control_listen: Option<SocketAddr>,
    /// Allow a non-loopback address without authentication
    #[arg(long)]
    pub insecure: bool,
    /// Policy file with principals and grants, reloaded on SIGHUP [default: none]
    #[arg(long, value_name = "FILE")]
    pub policy: Option<PathBuf>,
    /// API key file written by `keys`, reloaded on SIGHUP [default: none]
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// PEM certificate chain; enables TLS and is reloaded on SIGHUP [default: none]
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM private key of the certificate [default: none]
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    #[command(flatten)]
    pub log: LoggingArgs,
}

/// TLS options of the commands that connect to a broker.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ClientTlsArgs {
    /// PEM file of CA certificates to trust besides the system's [default: none]
    #[arg(long, value_name = "FILE", global = true)]
    pub ca: Option<PathBuf>,
}

impl ClientTlsArgs {
    /// The bearer token in `STREAMCAST_TOKEN`, unless the variable is unset or empty.
    pub(crate) fn token() -> Option<String> {
        std::env::var("STREAMCAST_TOKEN").ok().filter(|token| !token.is_empty())
    }

    /// Loads the trusted CA certificates. `secure` says whether the broker URL uses TLS.
    ///
    /// # Errors
    /// Prints the error and returns the exit code if `--ca` is given without TLS, or if its file is unreadable or
    /// invalid.
    pub(crate) fn trust(&self, secure: bool) -> Result<TrustStore, CliExit> {
        let Some(ca) = &self.ca else { return Ok(TrustStore::default()) };
        if !secure {
            return Err(CliExit::Usage.with_error("--ca is for addresses that begin with wss:// or https://"));
        }
        let trust = TrustStore::with_ca_file(ca);
        match trust.load() {
            Ok(()) => Ok(trust),
            Err(error) => Err(CliExit::File.with_error(error)),
        }
    }

    /// Connection options for `publish` and `subscribe`.
    ///
    /// # Errors
    /// Fails if the CA certificates cannot be loaded; see [`Self::trust`].
    pub(crate) fn options(&self, secure: bool) -> Result<ConnectionOptions, CliExit> {
        Ok(ConnectionOptions { trust: self.trust(secure)?, ..ConnectionOptions::default() })
    }
}

impl CpuCoreArgs {
    /// Overrides the configured cores with the options that were given.
    pub(crate) fn apply(self, request: &mut config::CoreOptions) {
        request.cores = self.cores.or(request.cores.take());
        request.writer_core = self.writer_core.or(request.writer_core);
        request.background_cores = self.background_cores.or(request.background_cores.take());
    }
}

impl LoggingArgs {
    /// Overrides the configured log level and format with the options that were given.
    pub(crate) fn apply(self, log: &mut LoggingConfig) {
        log.level = self.log.unwrap_or(log.level);
        log.json = self.log_format.map(|form| form == LogFormatArg::Json).or(log.json);
    }
}

impl ConfigOverrideArgs {
    /// Overrides `config` with the options that were given.
    pub(crate) fn apply(self, config: &mut BrokerConfig) {
        self.cores.apply(&mut config.cores);
        self.log.apply(&mut config.log);
        if let Some(root) = self.root {
            config.root = root;
        }
        config.listen = self.listen.unwrap_or(config.listen);
        config.control_listen = self.control_listen.or(config.control_listen);
        config.insecure |= self.insecure;
        config.auth.policy = self.policy.or(config.auth.policy.take());
        config.auth.keys = self.keys.or(config.auth.keys.take());
        config.tls.cert = self.tls_cert.or(config.tls.cert.take());
        config.tls.key = self.tls_key.or(config.tls.key.take());
    }
}

/// Installs the global log subscriber.
///
/// # Errors
/// Returns the error of [`logging::init`].
pub(crate) fn start_logging(log: LoggingConfig) -> Result<(), LoggingError> {
    let form = match log.json {
        None => LogFormat::Auto,
        Some(false) => LogFormat::Text,
        Some(true) => LogFormat::Json,
    };
    logging::init_logging(log.level.as_str(), form)
}

/// Builds the single-threaded Tokio runtime that client commands use.
///
/// # Errors
/// Fails if the I/O driver cannot be created.
pub(crate) fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs `work`, then shuts the runtime down without waiting. Dropping the runtime would block on an abandoned DNS
/// lookup.
pub(crate) fn block_on_and_shut_down<T>(runtime: tokio::runtime::Runtime, work: impl Future<Output = T>) -> T {
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

/// Parses a duration in seconds, such as `5` or `0.5`.
///
/// # Errors
/// Returns a message for clap unless the text is a number from 0 to 1e9.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(value) if (0.0..=1e9).contains(&value) => Ok(Duration::from_secs_f64(value)),
        _ => Err("write a number of seconds, such as 5 or 0.5".to_owned()),
    }
}

/// Signals within this interval count as one, because `timeout` and some shells signal both the process and its group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(250);

/// Debounced listener for the signals that request a graceful shutdown: SIGINT and SIGTERM.
pub(crate) struct ShutdownSignals {
    signals: Vec<Signal>,
    last: Option<Instant>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. A signal whose handler cannot be installed keeps its default action.
    pub(crate) fn listen() -> Self {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        Self { signals: kinds.into_iter().filter_map(Self::register).collect(), last: None }
    }

    fn register(kind: SignalKind) -> Option<Signal> {
        let taken = signal(kind).ok()?;
        // The runtime's thread may be blocked on a full pipe, so the handler itself sets the shutdown flag.
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        let _ = unsafe { signal_hook_registry::register(kind.as_raw_value(), super::print::request_shutdown) };
        Some(taken)
    }

    /// Also treats SIGHUP as a shutdown request, unless SIGHUP is ignored (`nohup`).
    #[must_use]
    pub(crate) fn with_hangup(mut self) -> Self {
        if !crate::broker::is_sighup_ignored() {
            self.signals.extend(Self::register(SignalKind::hangup()));
        }
        self
    }

    /// Waits for the next shutdown signal.
    pub(crate) async fn next(&mut self) {
        loop {
            let waiting = self.signals.iter_mut().map(|signal| Box::pin(signal.recv()));
            if waiting.len() == 0 {
                std::future::pending::<()>().await;
            }
            futures_util::future::select_all(waiting).await;
            if self.last.is_none_or(|last| last.elapsed() >= SIGNAL_DEBOUNCE) {
                self.last = Some(Instant::now());
                return;
            }
        }
    }
}

/// Makes SIGINT and SIGTERM terminate the process when it is PID 1 of a container, where the kernel drops signals that
/// have no handler.
pub(crate) fn exit_on_signals_as_pid_1() {
    if std::process::id() == 1 {
        for signal in [libc::SIGINT, libc::SIGTERM] {
            // SAFETY: the handler only calls `_exit`, which is async-signal-safe.
            let _ = unsafe { signal_hook_registry::register(signal, move || libc::_exit(128 + signal)) };
        }
    }
}

/// Turns Tokio's panic at the thread limit into an error message and exit code 1. The broker does not use this hook,
/// because it keeps running.
pub(crate) fn exit_on_thread_spawn_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        match panic.payload_as_str().and_then(|text| text.strip_prefix("OS can't spawn worker thread: ")) {
            Some(cause) => {
                let exit = CliExit::Failed.with_error(BrokerError::ThreadSpawn(io::Error::other(cause)));
                std::process::exit(exit.code().into());
            }
            None => default_hook(panic),
        }
    }));
}

fn parse_core_number(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|core| *core <= config::MAX_CORE).ok_or_else(|| "write the number of one core".to_owned())
}
