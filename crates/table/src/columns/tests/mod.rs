//! Tests of the Parquet codec and bulk loading.

mod foreign;
mod hostile;
mod ingest;
mod manifest;
mod merge;
mod round_trip;
mod statistics;
mod support;
mod wide;
