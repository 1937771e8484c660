//! Scenario files, which define benchmark cases, peers and performance targets.

mod case;
mod file;
mod lake;

pub use case::{
    BenchmarkCase, DisturbanceCase, FanoutCase, FilterSpec, FsyncCase, IdleCase, PublishCase, RateLadderCase,
    ReplayCase, SendBaselineCase,
};
pub(crate) use file::STREAM;
pub use file::{OverviewChart, PerformanceTarget, Scenario, ScenarioError, StreamOptions, TargetBaseline};
pub use lake::{IngestCase, LakeOptions, MaintenanceCase, OpenTableCase, SourceFormat, SteadyStateCase};
