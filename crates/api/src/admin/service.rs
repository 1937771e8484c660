//! The interface through which the admin API reaches the broker.

use serde_json::Value;

use super::error::AdminError;
use super::request::AdminRequest;

/// The caller of a running admin operation.
#[derive(Clone, Copy)]
pub struct AdminCall<'a> {
    /// Whether the caller may see the stream with this name in a listing.
    pub is_visible: &'a dyn Fn(&str) -> bool,
    /// Reports the progress of long work. The caller receives the latest value, about once a second.
    pub progress: &'a (dyn Fn(Value) + Sync),
}

/// Executes admin operations. Implemented by the broker.
pub trait AdminService: Send + Sync {
    /// Runs an authorized operation and returns its result as a JSON object. Blocks on the disk, the object store and
    /// clients. It runs to its end even if the caller disconnects.
    ///
    /// # Errors
    /// The operation's error.
    fn execute(&self, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, AdminError>;

    /// Runs a request of the `upgrade` command, with the JSON `body`, for the local user `uid`. It names a program to
    /// execute, so it is not an [`AdminRequest`]: only this node's admin socket accepts it.
    ///
    /// # Errors
    /// The operation's error.
    fn upgrade(&self, body: &[u8], uid: u32) -> Result<Value, AdminError>;
}
