//! Implementations of the benchmark case kinds.

mod disturb;
mod fanout;
mod floor;
mod fsync;
mod idle;
mod ingest;
mod interleaved;
mod ladder;
mod maintenance;
mod open;
mod publish;
mod replay;
mod runner;
mod steady;
mod window;
mod window_pairs;

pub(crate) use floor::{SocketBenchmarkSenderArgs, run_sender};
pub(crate) use fsync::measure_fsync;
pub(crate) use interleaved::{MetricComparison, TwoServerBenchmarkCase};
pub(crate) use runner::{BenchmarkCaseError, BenchmarkCaseRunner, BenchmarkRunnerOptions};
