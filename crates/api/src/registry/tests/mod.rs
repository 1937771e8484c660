//! Tests of the registry against an in-memory stream runtime.

mod calls;
pub(crate) mod fleet;
mod judged;
mod model;
mod recovery;
mod stored;
