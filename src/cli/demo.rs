//! `demo`: a broker with two streams that never stand still.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::common::{CoreArgs, Form, Signals, runtime, start_logging};
use super::exit::Exit;
use crate::broker::Broker;
use crate::config::{self, Config, Log, LogLevel};
use crate::demo::{self, DEFAULT_RATE_ROWS_PER_S, DemoError, DemoOptions, Root, Serving};

/// How often it looks whether it is to end.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Run a broker with live data in it: a made-up market (trades) and this machine's own telemetry (host)
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data root, new or that of an earlier demo, kept at the end [default: a temporary folder, removed at the end]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Address to listen on, ADDRESS:PORT; port 0 takes a free one
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8765", value_parser = config::parse_listen)]
    listen: SocketAddr,
    /// Trades a second on average, 1 to 100000
    #[arg(long, value_name = "ROWS/S", default_value_t = DEFAULT_RATE_ROWS_PER_S)]
    rate: f64,
    /// Seed of the market: the same seed makes the same market [default: a new one every time]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    #[command(flatten)]
    cores: CoreArgs,
    /// Serve an address other than loopback although nobody is asked for a password
    #[arg(long)]
    insecure: bool,
    /// Least severe event that is logged: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "warn", value_parser = config::parse_level)]
    log: LogLevel,
    /// Form of a log line [default: text at a terminal, json anywhere else]
    #[arg(long, value_name = "FORM")]
    log_format: Option<Form>,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let log = Log { level: args.log, json: args.log_format.map(|form| form == Form::Json) };
    let mut options = DemoOptions {
        root: args.root,
        listen: args.listen,
        rate_rows_per_s: args.rate,
        seed: args.seed,
        insecure: args.insecure,
        log,
        ..DemoOptions::default()
    };
    args.cores.apply(&mut options.cores);
    if !options.listen.ip().to_canonical().is_loopback() && !options.insecure {
        return Exit::Usage.because(format_args!(
            "not listening on {}: the demo asks nobody for a password; listen on 127.0.0.1, or accept that with --insecure",
            options.listen
        ));
    }
    if let Err(error) = start_logging(log) {
        return Exit::Usage.because(error);
    }
    // Before there is a folder that a signal would leave behind. The broker's runtime hands over what comes meanwhile.
    let signals = match runtime() {
        Ok(early) => early.block_on(async { Signals::listen().with_hangup() }),
        Err(error) => return Exit::Failed.because(error),
    };
    let serve = |config: Config, root: Arc<Root>, ready: Box<dyn FnOnce(Serving) + Send>| {
        let mut broker = Broker::start(&config)?;
        let runtime = broker.runtime().clone();
        ready(Serving { address: broker.address(), runtime: runtime.clone() });
        let asked = runtime.spawn(asked_to_stop(signals, root));
        while !asked.is_finished() && broker.dead_part().is_none() {
            std::thread::sleep(LOOK_EVERY);
            broker = broker.while_on_its_disk()?;
        }
        broker.stop()
    };
    match demo::run(&options, serve) {
        Ok(()) => Exit::Done,
        Err(error @ (DemoError::Rate(_) | DemoError::Foreign(_))) => Exit::Usage.because(error),
        Err(error @ DemoError::Root(_)) => Exit::File.because(error),
        Err(DemoError::Broker(error)) => Exit::broker(&error, None),
    }
}

/// Waits for SIGTERM, SIGINT or SIGHUP. From then on another one ends the process at once.
async fn asked_to_stop(mut signals: Signals, root: Arc<Root>) {
    signals.next().await;
    tokio::spawn(async move {
        signals.next().await;
        root.remove();
        std::process::exit(Exit::Interrupted.code().into());
    });
}
