//! Scenario files, which define benchmark cases, the servers to run them on, and performance targets.

mod case;
mod file;
mod lake;

pub use case::{
    BenchmarkCase, FanoutBenchmark, FilterSpec, FsyncBenchmark, IdleServerBenchmark, InterferenceBenchmark,
    MaxRateBenchmark, PublishBenchmark, ReplayBenchmark, SocketSendBenchmark,
};
pub(crate) use file::STREAM;
pub use file::{
    BenchmarkScenario, OverviewChart, PerformanceBaseline, PerformanceTarget, ScenarioError, StreamOptions,
};
pub use lake::{
    IngestBenchmark, MaintenanceBenchmark, MaintenanceOverrides, SourceFormat, SteadyStateBenchmark,
    TableStartupBenchmark,
};
