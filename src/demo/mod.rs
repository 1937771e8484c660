//! `streamcast-uring demo`: a broker with two continuously fed streams. `trades` is a simulated market and `host` is
//! this machine's telemetry. Both are published over WebSockets, like any client's rows.

mod banner;
mod host;
mod market;
mod options;
mod publisher;
mod root;
mod run;
mod streams;

pub(crate) use options::{DEFAULT_RATE_ROWS_PER_S, DemoOptions};
pub(crate) use root::DemoDataRoot;
pub(crate) use run::{DemoBrokerHandle, DemoError, run};
