//! Boxes futures before they are passed to a runtime, a timeout or a `select!`, to reduce compile time.
//!
//! rustc instantiates an `async fn`, with everything it awaits, in every codegen unit that polls it, and each generic
//! tokio wrapper has its own unit. A future boxed here is compiled once. Boxing is not needed for correctness.

use futures_util::future::{BoxFuture, LocalBoxFuture};

#[inline(never)]
pub(super) fn boxed<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    Box::pin(future)
}

/// Variant of [`boxed`] for futures that are not `Send`.
#[inline(never)]
pub(super) fn boxed_local<'a, F: Future + 'a>(future: F) -> LocalBoxFuture<'a, F::Output> {
    Box::pin(future)
}
