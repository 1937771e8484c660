//! The `demo` command: a broker with streams of generated rows.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use streamcast_config::{self, BrokerConfig, LogLevel, LoggingConfig};

use crate::broker::BrokerBuilder;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::options::{CpuCoreArgs, LogFormatArg, start_logging};
use crate::cli::runtime::{ShutdownSignals, client_runtime};
use crate::demo::{self, DEFAULT_RATE_ROWS_PER_S, DemoBrokerHandle, DemoDataRoot, DemoError, DemoOptions};

/// Interval at which the demo checks for a shutdown signal or a failed broker thread.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The port for PostgreSQL clients. It leaves 5432 to a PostgreSQL server on the same machine.
const POSTGRES_PORT: u16 = 8432;

/// Run a broker with sample data
///
/// Serves `trades` and `quotes`, a simulated market, and `host`, this machine's telemetry. The views `bars_1s` and
/// `top_of_book` follow the market.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["demo", "demo --rate 5000 --root demo-data"]))]
pub(crate) struct DemoCommandArgs {
    /// Data root to keep; must be new or from an earlier demo [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Listen address; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8765", value_parser = streamcast_config::parse_listen)]
    listen: SocketAddr,
    /// Listen address for PostgreSQL clients [default: 127.0.0.1:8432, or a free port if --listen has another port]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = streamcast_config::parse_listen)]
    postgres_listen: Option<SocketAddr>,
    /// Average trades per second, 1 to 100000
    #[arg(long, value_name = "ROWS/S", default_value_t = DEFAULT_RATE_ROWS_PER_S)]
    rate: f64,
    /// Random seed of the simulated market [default: random]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    cores: CpuCoreArgs,
    /// Allow a non-loopback address without authentication
    #[arg(long)]
    insecure: bool,
    /// Web origin whose pages may use the broker, such as `http://localhost:5173`; repeatable [default: none]
    #[arg(long, value_name = "ORIGIN", value_parser = streamcast_config::parse_origin)]
    allow_origin: Vec<String>,
    /// Log level: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "warn", value_parser = streamcast_config::parse_level)]
    log: LogLevel,
    /// Log format [default: text on a terminal, otherwise json]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<LogFormatArg>,
}

/// Runs `demo` until a shutdown signal arrives.
pub(crate) fn run(args: DemoCommandArgs) -> CliResult {
    let log = LoggingConfig { level: args.log, json: args.log_format.map(|format| format == LogFormatArg::Json) };
    let postgres_port = if args.listen.port() == DemoOptions::default().listen.port() { POSTGRES_PORT } else { 0 };
    let default_postgres = cfg!(feature = "sql").then(|| SocketAddr::from(([127, 0, 0, 1], postgres_port)));
    let mut options = DemoOptions {
        root: args.root,
        listen: args.listen,
        postgres_listen: args.postgres_listen.or(default_postgres),
        rate_rows_per_s: args.rate,
        seed: args.seed,
        insecure: args.insecure,
        allow_origins: args.allow_origin,
        log,
        ..DemoOptions::default()
    };
    args.cores.apply(&mut options.cores);
    let mut addresses = [options.listen].into_iter().chain(options.postgres_listen);
    if !options.insecure
        && let Some(exposed) = addresses.find(|address| !address.ip().to_canonical().is_loopback())
    {
        return Err(CliExitCode::Usage.report(&CliError::InsecureDemo(exposed)));
    }
    start_logging(log)?;
    // Install the signal handlers before the temporary data root exists, so that a signal cannot leave it behind. The
    // broker's runtime delivers signals that arrive in between.
    let signals = client_runtime()?.block_on(async { ShutdownSignals::listen().with_hangup() });
    let serve = |config: BrokerConfig, root: Arc<DemoDataRoot>, ready: Box<dyn FnOnce(DemoBrokerHandle) + Send>| {
        let broker = BrokerBuilder::from_config(config).dedicated_process(true).start_blocking()?;
        let runtime = broker.runtime().clone();
        ready(DemoBrokerHandle {
            address: broker.address(),
            postgres_address: broker.postgres_address(),
            runtime: runtime.clone(),
        });
        let shutdown = runtime.spawn(wait_for_shutdown(signals, root));
        while !shutdown.is_finished() && !broker.has_stopped() {
            std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
        }
        broker.shutdown_blocking()
    };
    demo::run(&options, serve).map_err(|error| match &error {
        DemoError::InvalidRate(_) | DemoError::RootInUse(_) => CliExitCode::Usage.report(&error),
        DemoError::TempDir(_) => CliExitCode::File.report(&error),
        DemoError::Broker(error) => CliExitCode::broker(error, None),
    })
}

/// Waits for SIGTERM, SIGINT or SIGHUP. A second signal removes the temporary data root and exits immediately.
async fn wait_for_shutdown(mut signals: ShutdownSignals, root: Arc<DemoDataRoot>) {
    signals.next().await;
    tokio::spawn(async move {
        signals.next().await;
        root.remove();
        std::process::exit(CliExitCode::Interrupted.code().into());
    });
}
