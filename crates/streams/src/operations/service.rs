//! The caller of an operation.

use serde_json::Value;

/// The caller of a running admin operation.
#[derive(Clone, Copy)]
pub struct AdminCall<'a> {
    /// Whether the caller may see the stream with this name in a listing.
    pub is_visible: &'a dyn Fn(&str) -> bool,
    /// Reports the progress of long work. The caller receives the latest value, about once a second.
    pub progress: &'a (dyn Fn(Value) + Sync),
}
