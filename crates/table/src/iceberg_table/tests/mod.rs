//! Tests of Iceberg tables on a local disk.

mod commits;
mod corruption;
mod expiry;
mod fixture;
mod model;
