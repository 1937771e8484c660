//! Stream metadata: its format, its commit protocol and its ownership checks
//! (docs/internals/storage-format.md#stream-metadata).
//!
//! The metadata lists a stream's logs. Committing a new version is the commit point of a migration, a retirement or a
//! retention floor; the journal and the tables are then updated, or repaired after a crash, to match.
//!
//! The primary lives in the data root. If the tables are outside the data root, a *metadata copy* lives next to them.

mod claim;
mod commit;
mod copy;
mod ensure;
mod files;
mod formats;
mod holes;
mod home;
mod model;
mod place;
mod remote;
mod remove;
mod tombstone;
mod uri;

pub use claim::may_own_directory_claim;
pub use commit::{CommitOrder, ManifestUpdate, MetadataStore, MetadataVersion};
pub use copy::{MetadataStaleness, ignore_corrupt_metadata};
pub use ensure::{
    MetadataInitOptions, TABLE_SUBDIRS, check_directory_unused, check_new_stream_location, check_published_prefix,
    default_table_prefix, ensure_metadata, join_uri, prepare_new_stream_location,
};
pub(crate) use ensure::{check_matches_journal, initial_metadata};
pub(crate) use files::block_on_local;
pub use holes::HolesFile;
pub use home::vacate_stream_directory;
pub(crate) use home::{find_conflicting_file, stale_marker_path};
pub(crate) use model::log_number;
pub use model::{DroppedLog, LiveLog, PendingDeletion, SealedLog, StreamMetadata, StreamRetirement, system_schema};
pub(crate) use place::{data_root_has_stream, has_table, is_inside, is_inside_log_dir};
pub use remote::MetadataBackend;
pub(crate) use uri::data_directory;
pub use uri::{file_uri_to_path, metadata_uris};
