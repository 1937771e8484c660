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

pub(crate) use floor::{BaselineSenderArguments, run_sender};
pub(crate) use fsync::measure_fsync;
pub(crate) use interleaved::{ComparisonBenchmarkCase, MetricComparison};
pub(crate) use runner::{BenchmarkCaseRunner, BenchmarkRunnerOptions, CaseError};
