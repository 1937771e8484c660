//! Starts, monitors and stops the servers under test.

mod agent;
mod metrics;
mod offline_command;
mod pause;
mod peer;
mod probe;
mod process;
mod table;
mod usage;

pub use agent::{AgentClient, AgentError, RemoteAgentErrorResponse};
pub(crate) use agent::{AgentRequest, RemoteServerStartResponse};
pub(crate) use metrics::{MetricsError, MetricsSnapshot};
pub use offline_command::OfflineCommandError;
pub(crate) use offline_command::{OfflineCommand, TempDataRoot};
pub(crate) use pause::PausedProcesses;
pub(crate) use peer::ServerLaunchSpec;
pub use peer::ServerSetupScriptError;
pub(crate) use process::remove_stale_roots;
pub use process::{ServerStartError, ServerStartRequest, ServerUnderTest};
pub(crate) use table::{DiskUsage, IcebergTableStats};
pub(crate) use usage::stolen_ns;
pub use usage::{CpuUsage, MemoryUsage, ThreadUsage};
