//! Tests of the broker as a library.

#[cfg(feature = "sql")]
#[path = "../../examples/feed_handler.rs"]
#[expect(dead_code, reason = "the test replaces the example's `main`")]
mod example;
mod faults;
#[cfg(feature = "sql")]
mod feed_handler;
mod hosting;
mod lifecycle;
mod rows;
mod support;
#[cfg(feature = "sql")]
mod views;
