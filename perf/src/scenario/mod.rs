//! Scenario files, which define benchmark cases, the servers to run them on, and performance targets.

mod case;
mod file;
mod lake;

pub use case::{
    BenchmarkCase, FanoutBenchmark, FsyncBenchmark, IdleServerBenchmark, InterferenceBenchmark, MaxRateBenchmark,
    PublishBenchmark, ReplayBenchmark, SocketSendBenchmark, SubscriberFilterSpec,
};
pub(crate) use file::STREAM;
pub use file::{
    BenchmarkScenario, BenchmarkStreamSettings, OverviewChart, PerformanceBaseline, PerformanceTarget, ScenarioError,
};
pub use lake::{
    IngestBenchmark, IngestFileFormat, MaintenanceBenchmark, MaintenanceConfigOverrides, SteadyStateBenchmark,
    TableStartupBenchmark,
};
