//! Tests of the engine through its public API, on real Parquet files.

mod dialect;
mod formats;
mod pruning;
mod sandbox;
mod support;
mod tables;
