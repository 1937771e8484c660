//! Consistent read snapshots of a stream across the journal, local files and the bucket, for SQL queries.

mod capture;
mod lease;
mod tail;

pub use capture::{LogReadSnapshot, StreamReadSnapshot};
pub use lease::ReadLease;
pub(crate) use lease::ReadLeases;
pub use tail::UnsealedRowReader;
