//! An open-loop load generator for streamcast and comparable servers (Redis, NATS JetStream, Nchan).
//!
//! One pinned thread publishes rows on a fixed schedule and reads thousands of subscriber connections. Latency is
//! measured from each row's scheduled send time, which avoids coordinated omission. `perf/README.md` describes the
//! command line, the scenario files and the peer scripts.
//!
//! The library exports:
//!
//! - [`run_cli`], the entry point of the `streamcast-perf` binary;
//! - [`BenchmarkScenario`] and its case types, which define the keys of a scenario file;
//! - [`BenchmarkRunResult`] and its parts, which define the result file format;
//! - [`ServerUnderTest`] and [`AgentClient`], which start and monitor a server on another machine.
//!
//! ```
//! use streamcast_perf::BenchmarkScenario;
//!
//! let text = r#"
//!     name = "example"
//!     title = "Ten subscribers"
//!     peers = ["streamcast-uring"]
//!
//!     [[case]]
//!     kind = "fanout"
//!     name = "small"
//!     subscribers = 10
//!     rate = 100.0
//! "#;
//! let scenario = BenchmarkScenario::parse(text, "example.toml".into())?;
//! assert_eq!(scenario.cases[0].name(), "small");
//! # Ok::<(), streamcast_perf::ScenarioError>(())
//! ```

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a development tool")]
#![warn(missing_docs, unreachable_pub)]

mod affinity;
mod agent;
mod cases;
mod cli;
mod clock;
mod host;
mod latency;
mod load;
mod net;
mod report;
mod results;
mod row;
mod run;
mod scenario;
mod schedule;
mod server;
mod wire;

pub use cli::run_cli;
pub use host::HostInfo;
pub use latency::LatencyDistribution;
pub use net::http::HttpError;
pub use net::tls::TlsError;
pub use net::websocket::WebSocketFrameError;
pub use results::{
    BenchmarkCaseResult, BenchmarkRunResult, BenchmarkRunSettings, RateStepMeasurement, ResultFileError,
    SkippedBenchmarkCase,
};
pub use row::{ColumnSpecError, GeneratedColumnSpec};
pub use scenario::{
    BenchmarkCase, BenchmarkScenario, BenchmarkStreamSettings, FanoutBenchmark, FsyncBenchmark, IdleServerBenchmark,
    IngestBenchmark, IngestFileFormat, InterferenceBenchmark, MaintenanceBenchmark, MaintenanceConfigOverrides,
    MaxRateBenchmark, OverviewChart, PerformanceBaseline, PerformanceTarget, PublishBenchmark, ReplayBenchmark,
    ScenarioError, SocketSendBenchmark, SteadyStateBenchmark, SubscriberFilterSpec, TableStartupBenchmark,
};
pub use server::{
    AgentClient, AgentError, CpuUsage, MemoryUsage, OfflineCommandError, RemoteAgentErrorResponse,
    ServerSetupScriptError, ServerStartError, ServerStartRequest, ServerUnderTest, ThreadUsage,
};
pub use wire::ClientConnectionError;
