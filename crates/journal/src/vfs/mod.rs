pub(crate) mod emptied;
pub(crate) mod index;
pub(crate) mod layer;
mod log;

pub use index::{open_database, open_existing_database};
pub use log::{
    Unsynced, check_writable, checkpoint_within, hand_over_database, index_of, keep_log_at_close, log_of, sync_log,
    write_log_again,
};
