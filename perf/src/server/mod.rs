//! The servers that are measured: how they are started, watched and stopped.

mod agent;
mod metrics;
mod pause;
mod probe;
mod process;
mod script;
mod table;
mod task;
mod usage;

pub use agent::{Agent, AgentError, Question, Refusal, Started};
pub use metrics::{Metrics, MetricsError};
pub use pause::Paused;
pub use process::{Server, ServerError, StartRequest, clear_leftovers};
pub use script::{Peer, PeerError};
pub use table::{Disk, TableState};
pub use task::{Task, TaskError, TaskRoot, TaskUsage};
pub use usage::{Memory, Usage, stolen_ns};
