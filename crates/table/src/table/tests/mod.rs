//! Tests of Iceberg tables on a local disk.

mod changes;
mod damage;
mod expiry;
mod fixture;
mod model;
