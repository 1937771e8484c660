//! Options that several commands share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use streamcast_client::{ConnectionOptions, TlsTrustStore};
use streamcast_config::{self, BrokerConfig, IoBackend, LogLevel, LoggingConfig};
use streamcast_proto::json;

use super::error::CliError;
use super::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::logging::{LogFormat, init_logging};

/// Options that assign the broker's threads to CPU cores.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct CpuCoreArgs {
    /// Cores for the shards and the writer, such as 0-3,6 or all; the writer takes the last [default: up to 8 allowed
    /// cores]
    #[arg(long, value_name = "LIST", value_parser = streamcast_config::parse_cores)]
    pub cores: Option<String>,
    /// Core for the writer; every core of --cores then runs a shard [default: the last of --cores]
    #[arg(long, value_name = "CORE", value_parser = parse_core_number)]
    pub writer_core: Option<usize>,
    /// Cores for HTTP, replays and maintenance [default: allowed cores outside --cores; else, from four cores on, the
    /// second to last of --cores; else the writer's]
    #[arg(long, value_name = "LIST", value_parser = streamcast_config::parse_cores)]
    pub background_cores: Option<String>,
}

/// Options that set the log level and format.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct LoggingArgs {
    /// Log level: error, warn, info, debug or trace [default: info for serve, otherwise warn]
    #[arg(long, value_name = "LEVEL", value_parser = streamcast_config::parse_level)]
    pub log: Option<LogLevel>,
    /// Log format [default: json for serve when not on a terminal, otherwise text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormatArg>,
}

/// Value of `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormatArg {
    Text,
    Json,
}

/// Value of `--io`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum IoBackendArg {
    Auto,
    Uring,
    Epoll,
}

/// Options of `serve` that override keys of the configuration file.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ConfigOverrideCliArgs {
    #[command(flatten)]
    pub cores: CpuCoreArgs,
    /// I/O backend of the shards; auto warns and uses epoll if io_uring is unusable [default: auto]
    #[arg(long, value_name = "BACKEND")]
    pub io: Option<IoBackendArg>,
    /// Let shards and the writer spin instead of sleeping; keeps their cores fully busy
    #[arg(long)]
    pub busy_poll: bool,
    /// Data root, the directory that holds the journal [default: data]
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
    /// Listen address; port 0 picks a free port [default: 127.0.0.1:8765]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = streamcast_config::parse_listen)]
    pub listen: Option<SocketAddr>,
    /// Second listen address, which alone serves the control API [default: none]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = streamcast_config::parse_listen)]
    pub control_listen: Option<SocketAddr>,
    /// Listen address for PostgreSQL clients [default: none]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = streamcast_config::parse_listen)]
    pub postgres_listen: Option<SocketAddr>,
    /// Unix socket that serves the same as --listen, without TLS [default: none]
    #[arg(long, value_name = "PATH")]
    pub unix_socket: Option<PathBuf>,
    /// Allow a non-loopback address without authentication
    #[arg(long)]
    pub insecure: bool,
    /// Web origin whose pages may use the broker, such as `http://localhost:5173`; repeatable [default: none]
    #[arg(long, value_name = "ORIGIN", value_parser = streamcast_config::parse_origin)]
    pub allow_origin: Vec<String>,
    /// Policy file with principals and grants, reloaded when it changes [default: none]
    #[arg(long, value_name = "FILE")]
    pub policy: Option<PathBuf>,
    /// API key file written by `keys`, reloaded when it changes [default: none]
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// PEM certificate chain; enables TLS and is reloaded when it changes [default: none]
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
    ///
    /// # Errors
    /// Prints the error, without the token, and returns the exit code if the token cannot be sent in an HTTP header.
    pub(crate) fn token() -> CliResult<Option<String>> {
        let token = std::env::var("STREAMCAST_TOKEN").ok().filter(|token| !token.is_empty());
        if token.as_ref().is_some_and(|token| token.contains(char::is_control)) {
            return Err(CliExitCode::Usage.report(&CliError::InvalidToken));
        }
        Ok(token)
    }

    /// Loads the trusted CA certificates. `secure` says whether the broker URL uses TLS.
    ///
    /// # Errors
    /// Prints the error and returns the exit code if `--ca` is given without TLS, or if its file is unreadable or
    /// invalid.
    pub(crate) fn trust(&self, secure: bool) -> CliResult<TlsTrustStore> {
        let Some(ca) = &self.ca else { return Ok(TlsTrustStore::default()) };
        if !secure {
            return Err(CliExitCode::Usage.report(&CliError::CaWithoutTls));
        }
        let trust = TlsTrustStore::with_ca_file(ca);
        trust.load().or_exit(CliExitCode::File)?;
        Ok(trust)
    }

    /// Connection options for `publish` and `subscribe`.
    ///
    /// # Errors
    /// Fails if the CA certificates cannot be loaded; see [`Self::trust`].
    pub(crate) fn options(&self, secure: bool) -> CliResult<ConnectionOptions> {
        Ok(ConnectionOptions { trust: self.trust(secure)?, ..ConnectionOptions::default() })
    }
}

impl CpuCoreArgs {
    /// Overrides the configured CPU core assignment with the command-line options that were given.
    pub(crate) fn apply(self, cores: &mut streamcast_config::CpuAffinityOptions) {
        cores.cores = self.cores.or(cores.cores.take());
        cores.writer_core = self.writer_core.or(cores.writer_core);
        cores.background_cores = self.background_cores.or(cores.background_cores.take());
    }
}

impl LoggingArgs {
    /// Starts logging for a command other than `serve`: warnings as text, unless the options say otherwise.
    pub(crate) fn start_for_command(&self) -> CliResult {
        let mut log = LoggingConfig { level: LogLevel::Warn, json: Some(false) };
        self.clone().apply(&mut log);
        start_logging(log)
    }

    /// Overrides the configured log level and format with the options that were given.
    pub(crate) fn apply(self, log: &mut LoggingConfig) {
        log.level = self.log.unwrap_or(log.level);
        log.json = self.log_format.map(|format| format == LogFormatArg::Json).or(log.json);
    }
}

impl ConfigOverrideCliArgs {
    /// Overrides `config` with the options that were given.
    pub(crate) fn apply(self, config: &mut BrokerConfig) {
        self.cores.apply(&mut config.cores);
        self.log.apply(&mut config.log);
        if let Some(root) = self.root {
            config.root = root;
        }
        config.io = self.io.map_or(config.io, |io| match io {
            IoBackendArg::Auto => IoBackend::Auto,
            IoBackendArg::Uring => IoBackend::Uring,
            IoBackendArg::Epoll => IoBackend::Epoll,
        });
        config.listen = self.listen.unwrap_or(config.listen);
        config.control_listen = self.control_listen.or(config.control_listen);
        config.postgres_listen = self.postgres_listen.or(config.postgres_listen);
        config.unix_socket = self.unix_socket.or(config.unix_socket.take());
        config.busy_poll |= self.busy_poll;
        config.insecure |= self.insecure;
        config.allow_origins.extend(self.allow_origin);
        config.auth.policy = self.policy.or(config.auth.policy.take());
        config.auth.keys = self.keys.or(config.auth.keys.take());
        config.tls.cert = self.tls_cert.or(config.tls.cert.take());
        config.tls.key = self.tls_key.or(config.tls.key.take());
    }
}

/// Installs the global log subscriber.
/// Fails with exit code 2 if `STREAMCAST_LOG` is invalid.
pub(crate) fn start_logging(log: LoggingConfig) -> CliResult {
    let format = match log.json {
        None => LogFormat::Auto,
        Some(false) => LogFormat::Text,
        Some(true) => LogFormat::Json,
    };
    init_logging(log.level.as_str(), format).or_exit(CliExitCode::Usage)
}

/// Parses a duration in seconds, such as `5` or `0.5`.
///
/// # Errors
/// Returns a message for clap unless the text is a number from 0 to 1e9.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(value) if (0.0..=1e9).contains(&value) => Ok(Duration::from_secs_f64(value)),
        _ => Err("expected a number of seconds, such as 5 or 0.5".to_owned()),
    }
}

/// Checks that the value of `--where` is a JSON object, and returns its text.
///
/// # Errors
/// Returns a message for clap.
pub(crate) fn parse_filter(text: &str) -> Result<String, String> {
    // Validate the `--filter` value with the broker's own JSON parser, which accepts integers of any size, so that no
    // valid filter is rejected here.
    match json::parse(text.as_bytes()) {
        Ok(json::JsonValue::Object(_)) => Ok(text.to_owned()),
        Ok(_) => Err("a filter must be a JSON object, such as {\"symbol\": \"ES\"}".to_owned()),
        Err(error) => Err(format!("{error}; quote it for the shell, such as '{{\"symbol\": \"ES\"}}'")),
    }
}

fn parse_core_number(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|core| *core <= streamcast_config::MAX_CORE)
        .ok_or_else(|| "expected one core number".to_owned())
}
