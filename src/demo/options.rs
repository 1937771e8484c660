//! Options of the demo.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use streamcast_config::{CpuAffinityOptions, LoggingConfig};

/// Lowest allowed trade rate, in rows per second.
pub(super) const MIN_RATE_ROWS_PER_S: f64 = 1.0;
/// Highest allowed trade rate, in rows per second.
pub(super) const MAX_RATE_ROWS_PER_S: f64 = 100_000.0;
/// Default trade rate, in rows per second. The log then grows by about 3 MB per minute.
pub(crate) const DEFAULT_RATE_ROWS_PER_S: f64 = 200.0;

/// Options of the `demo` command.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DemoOptions {
    /// Data root to use and keep. `None` uses a temporary directory that is removed on exit.
    pub root: Option<PathBuf>,
    /// Listen address; port 0 picks a free port.
    pub listen: SocketAddr,
    /// Listen address for PostgreSQL clients; `None` in a build without SQL.
    pub postgres_listen: Option<SocketAddr>,
    /// Mean trades per second, from 1 to 100,000.
    pub rate_rows_per_s: f64,
    /// Seed of the market simulation. `None` picks a new seed on every run.
    pub seed: Option<u64>,
    /// CPU cores of the broker.
    pub cores: CpuAffinityOptions,
    /// Allows listening on a non-loopback address without authentication.
    pub insecure: bool,
    /// Patterns of the browser origins that are allowed.
    pub allow_origins: Vec<String>,
    /// Level and format of the demo broker's diagnostic logging.
    pub log: LoggingConfig,
}

impl Default for DemoOptions {
    fn default() -> Self {
        Self {
            root: None,
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8765),
            postgres_listen: None,
            rate_rows_per_s: DEFAULT_RATE_ROWS_PER_S,
            seed: None,
            cores: CpuAffinityOptions::default(),
            insecure: false,
            allow_origins: Vec::new(),
            log: LoggingConfig::default(),
        }
    }
}
