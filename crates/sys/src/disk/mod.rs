//! File system helpers shared by the journal, the lake and the registry: ownership, durable directory changes and error
//! classification.

mod enospc;
mod files;

pub use enospc::enospc_hint;
pub use files::{
    chown_to_parent_owner, create_dir_durable, create_dir_durable_below, ignore_not_found, is_absent_or_inaccessible,
    is_empty_directory, is_missing_or_empty, may_exist, nofollow_options, remove_durable, sync_directory,
};
