//! File system helpers shared by the journal, the lake and the registry: ownership, durable directory changes, error
//! classification and the disk reserve.

mod enospc;
mod files;
mod reserve;

pub use enospc::enospc_hint;
pub use files::{
    chown_to_parent_owner, create_dir_durable, create_dir_durable_below, ignore_not_found, is_absent_or_inaccessible,
    is_empty_directory, is_missing_or_empty, may_exist, nofollow_options, remove_durable, sync_directory,
};
pub use reserve::{DISK_RESERVE_FILE, DiskSpace, DiskState, grow_disk_reserve, release_disk_reserve};
