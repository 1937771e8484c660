//! Tests of the Parquet codec and bulk loading.

mod compatibility;
mod corruption;
mod ingest;
mod manifest;
mod merge;
mod round_trip;
mod statistics;
mod support;
mod wide;
