//! Tests of the Parquet codec.

pub(crate) mod compatibility;
mod corruption;
mod manifest;
mod merge;
mod names;
mod round_trip;
mod sorted;
mod statistics;
pub(crate) mod support;
mod wide;
