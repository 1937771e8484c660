//! Tests of the broker as a library.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[cfg(feature = "sql")]
#[path = "../examples/feed_handler.rs"]
#[expect(dead_code, reason = "the test replaces the example's `main`")]
mod example;
#[path = "embedded/faults.rs"]
mod faults;
#[cfg(feature = "sql")]
#[path = "embedded/feed_handler.rs"]
mod feed_handler;
#[path = "embedded/hosting.rs"]
mod hosting;
#[path = "embedded/lifecycle.rs"]
mod lifecycle;
#[path = "embedded/rows.rs"]
mod rows;
#[path = "embedded/support.rs"]
mod support;
