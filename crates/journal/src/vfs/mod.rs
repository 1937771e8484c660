pub(crate) mod emptied;
pub(crate) mod index;
pub(crate) mod layer;
mod log;

pub use index::{open_existing_sqlite_database, open_sqlite_database};
pub use log::{
    WalSyncError, check_database_writable, checkpoint_with_timeout, chown_database_to_parent, keep_wal_on_close,
    rewrite_wal, sync_wal, wal_index_path, wal_path,
};
