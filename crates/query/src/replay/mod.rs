//! Merged replay: the rows of several streams in the order of their event times
//! (docs/reference/subscriptions.md#merged-replay).

mod input;
mod merge;
mod request;

pub(crate) use merge::MergedRows;
pub use request::MergedReplay;
