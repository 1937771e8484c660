//! Runs the demo: prepares a data root, starts a broker and publishes the streams.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use streamcast_client::{ClientError, StreamAddress};
use streamcast_config::BrokerConfig;
use streamcast_proto::DiagnosticDisplayExt as _;
use tokio::runtime::Handle;

use super::banner::{banner, reachable};
use super::host::HostMetricsGenerator;
use super::market::{DemoMarketSimulator, DemoQuotes};
use super::options::{DemoOptions, MAX_RATE_ROWS_PER_S, MIN_RATE_ROWS_PER_S};
use super::publisher::{DemoClock, publish};
use super::root::DemoDataRoot;
use super::streams::{HOST, QUOTES, TRADES, config};

/// The address and runtime of the demo's broker, once it is serving.
pub(crate) struct DemoBrokerHandle {
    /// The broker's listen address.
    pub address: SocketAddr,
    /// The address for PostgreSQL clients.
    pub postgres_address: Option<SocketAddr>,
    /// The broker's background runtime, on which the demo's publishers run.
    pub runtime: Handle,
}

/// An error from running the demo; `E` is the broker's error type.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(crate) enum DemoError<E: miette::Diagnostic + 'static> {
    /// Error: the demo's requested rate of simulated trades is outside the allowed range.
    #[error("rate {0} is not between {MIN_RATE_ROWS_PER_S} and {MAX_RATE_ROWS_PER_S} rows per second")]
    #[diagnostic(code(demo_invalid_rate))]
    InvalidRate(f64),
    /// Error: the demo's temporary data root could not be created.
    #[error("cannot create a temporary directory: {0}")]
    #[diagnostic(code(demo_temp_dir), help("Name a directory with --root."))]
    TempDir(#[source] std::io::Error),
    /// Error: the demo refuses a `--root` directory that is not empty and was not created by an earlier demo.
    #[error("{} is not empty and was not created by a demo of this version", .0.display())]
    #[diagnostic(
        code(demo_root_in_use),
        help("Name a new directory with --root, so that no real stream gets demo rows.")
    )]
    RootInUse(PathBuf),
    /// Error: the broker that the demo runs has failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Broker(E),
}

/// Runs the demo until the broker stops.
///
/// `serve` must run a broker, call its last argument once the broker listens, and return when it has stopped. If
/// `serve` exits the process instead, it must remove the data root itself.
///
/// # Errors
/// Fails if the options are invalid or `serve` fails.
pub(crate) fn run<E, S>(options: &DemoOptions, serve: S) -> Result<(), DemoError<E>>
where
    E: miette::Diagnostic + 'static,
    S: FnOnce(BrokerConfig, Arc<DemoDataRoot>, Box<dyn FnOnce(DemoBrokerHandle) + Send>) -> Result<(), E>,
{
    if !(MIN_RATE_ROWS_PER_S..=MAX_RATE_ROWS_PER_S).contains(&options.rate_rows_per_s) {
        return Err(DemoError::InvalidRate(options.rate_rows_per_s));
    }
    let root = Arc::new(DemoDataRoot::new(options.root.clone()).map_err(DemoError::TempDir)?);
    if !root.is_empty_or_demo() {
        return Err(DemoError::RootInUse(root.path().to_owned()));
    }
    let config = config(options, root.path().to_owned());
    let demo_options = options.clone();
    let used = Arc::clone(&root);
    let ready = move |serving: DemoBrokerHandle| {
        // Write the marker file that lets later demos reuse this directory only once the broker is serving. After a
        // failed start, the directory may later be used for real data.
        used.mark();
        crate::broker::announce(&banner(&demo_options, serving.address, serving.postgres_address, &used));
        if let Err(error) = start_publishers(&demo_options, &serving) {
            tracing::error!(error = %error.coded(), "cannot start the demo's publishers");
        }
    };
    let served = serve(config, Arc::clone(&root), Box::new(ready));
    root.remove();
    served.map_err(DemoError::Broker)
}

fn start_publishers(options: &DemoOptions, serving: &DemoBrokerHandle) -> Result<(), ClientError> {
    let address = |stream: &str| StreamAddress::parse(&format!("ws://{}/{stream}", reachable(serving.address)));
    let clock = DemoClock::start();
    let seed = options.seed.unwrap_or_else(|| fastrand::u64(..));
    let start_us = clock.now_us();
    let market = || DemoMarketSimulator::new(seed, start_us, options.rate_rows_per_s);
    serving.runtime.spawn(publish(address(QUOTES)?, DemoQuotes::new(market()), clock));
    serving.runtime.spawn(publish(address(TRADES)?, market(), clock));
    serving.runtime.spawn(publish(address(HOST)?, HostMetricsGenerator::new(clock.now_us()), clock));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error, miette::Diagnostic)]
    #[error("injected broker failure")]
    struct NoBroker;

    #[test]
    fn invalid_rate_is_rejected_before_serving() {
        for rate_rows_per_s in [0.0, 0.99, 100_001.0, -1.0, f64::NAN, f64::INFINITY] {
            let options = DemoOptions { rate_rows_per_s, ..DemoOptions::default() };
            let outcome = run(&options, |_, _, _| -> Result<(), NoBroker> { panic!("served") });
            assert!(matches!(outcome, Err(DemoError::InvalidRate(_))), "{rate_rows_per_s}");
        }
    }

    #[test]
    fn non_demo_data_root_is_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = DemoOptions { root: Some(directory.path().to_owned()), ..DemoOptions::default() };
        let outcome = || run(&options, |_, _, _| Err(NoBroker));
        assert!(matches!(outcome(), Err(DemoError::Broker(NoBroker))));
        std::fs::write(directory.path().join("journal.db"), "rows").expect("written");
        assert!(matches!(outcome(), Err(DemoError::RootInUse(_))));
        DemoDataRoot::new(options.root.clone()).expect("given").mark();
        assert!(matches!(outcome(), Err(DemoError::Broker(NoBroker))));
    }

    #[test]
    fn temporary_root_is_removed_on_success_and_failure() {
        for fails in [false, true] {
            let mut seen = PathBuf::new();
            let outcome = run(&DemoOptions::default(), |config, _, _| {
                assert!(config.root.is_dir());
                seen = config.root;
                if fails { Err(NoBroker) } else { Ok(()) }
            });
            assert_eq!(matches!(outcome, Err(DemoError::Broker(NoBroker))), fails);
            assert!(!seen.as_os_str().is_empty() && !seen.exists());
        }
    }
}
