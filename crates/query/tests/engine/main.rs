//! Tests of the engine through its public API, on real Parquet files.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod arithmetic;
mod dialect;
mod formats;
mod functions;
mod logic;
mod pruning;
mod repetition;
mod sandbox;
mod support;
mod tables;
