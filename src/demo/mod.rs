//! `streamcast-uring demo`: a broker with two continuously fed streams. `trades` is a simulated market and `host` is
//! this machine's telemetry. Both are published over WebSockets, like any client's rows.

pub(crate) mod banner;
pub(crate) mod host;
pub(crate) mod market;
pub(crate) mod options;
pub(crate) mod publisher;
pub(crate) mod root;
pub(crate) mod run;
pub(crate) mod streams;

pub use market::{MarketSimulator, SimulatedTrade};
pub use options::{DEFAULT_RATE_ROWS_PER_S, DemoOptions, MAX_RATE_ROWS_PER_S, MIN_RATE_ROWS_PER_S};
pub use root::DemoRoot;
pub use run::{DemoError, RunningBrokerInfo, run};
