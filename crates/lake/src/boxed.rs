//! Work of the lake behind a pointer, for handing it to a runtime, a timeout or a `select!`.
//!
//! rustc compiles an `async fn`, with all that it awaits, once in every codegen unit that polls it, and each of tokio's generic
//! wrappers lies in a unit of its own. What passes through here is compiled in this module's unit alone. Leaving it out
//! costs time to build and nothing else (docs/performance-notes.md, "What a run of all tests takes").

use futures_util::future::{BoxFuture, LocalBoxFuture};

#[inline(never)]
pub(super) fn boxed<'a, F: Future + Send + 'a>(work: F) -> BoxFuture<'a, F::Output> {
    Box::pin(work)
}

/// For work that stays on its thread.
#[inline(never)]
pub(super) fn boxed_local<'a, F: Future + 'a>(work: F) -> LocalBoxFuture<'a, F::Output> {
    Box::pin(work)
}
