pub(crate) mod checkpoint_buffer;
pub(crate) mod checkpoint_io;
pub(crate) mod read_ahead;
pub(crate) mod shim;
pub(crate) mod truncation_guard;
pub(crate) mod wal_coalescing;
pub(crate) mod wal_index;

pub use wal_index::{open_existing_sqlite_database, open_sqlite_database};
