//! The admin operations that concern the process instead of its streams.

use serde_json::Value;
use streamcast_streams::AdminError;

/// Executes the operations on a node, and returns their results as JSON objects. Implemented by the broker.
pub trait NodeAdmin: Send + Sync {
    /// Reports the node's version, address and part in its replication group.
    fn status(&self) -> Value;

    /// Makes the leader step down, in favour of the node `successor` or of any.
    ///
    /// # Errors
    /// Fails unless this node leads a group that can have followers.
    fn hand_over(&self, successor: Option<String>) -> Result<Value, AdminError>;

    /// Runs a request of the `upgrade` command, with the JSON `body`, for the local user `uid`. It names a program to
    /// execute, so it is not an [`AdminRequest`](streamcast_streams::AdminRequest): only this node's admin socket
    /// accepts it.
    ///
    /// # Errors
    /// The operation's error.
    fn upgrade(&self, body: &[u8], uid: u32) -> Result<Value, AdminError>;
}
