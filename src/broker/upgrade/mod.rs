//! Upgrade in place: the broker replaces its program by `execve`, and keeps its process id, its lock on the data root,
//! its listeners and its plain WebSocket connections.
//!
//! 1. `control` takes the request from the admin socket, and `binary` checks the new program. A failure changes nothing.
//! 2. `server/upgrade.rs` answers all frames that were read, detaches the connections and stops the broker.
//! 3. `handover` writes their state as a `list` into an in-memory file, and executes the program.
//! 4. The new program starts a broker and resumes the sessions. `closer` ends the other connections over time.
//!
//! If `execve` fails, this program does step 4 itself. If the new one cannot start, it executes the previous one. No step
//! writes anything to disk that a stop or a start does not, so a crash between two steps is an ordinary crash.

mod binary;
mod closer;
mod control;
mod error;
mod handover;
mod list;

pub(super) use binary::Executable;
pub(crate) use binary::{answer_upgrade_check, is_upgrade_check};
pub(super) use closer::ConnectionCloser;
pub(super) use control::AcceptedUpgrade;
pub(crate) use control::{UpgradeControl, UpgradeOutcome, UpgradeRequest, UpgradeStatus};
pub use error::UpgradeError;
pub(super) use handover::Handover;
pub(super) use list::UpgradeSummary;
