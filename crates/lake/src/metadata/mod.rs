//! Stream metadata: its format and its commit protocol
//! (docs/internals/storage-format.md#stream-metadata).
//!
//! The metadata lists a stream's logs. Committing a new version is the commit point of a migration, a retirement or a
//! retention floor; the journal and the tables are then updated, or repaired after a crash, to match.
//!
//! The primary lives in the data root. If the tables are outside the data root, a *metadata copy* lives next to them.

pub(crate) mod backend;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod format_version;
pub(crate) mod holes_file;
pub(crate) mod init;
pub(crate) mod location;
pub(crate) mod publisher_files;
pub(crate) mod relocation;
pub(crate) mod remove;
pub(crate) mod staleness;
pub(crate) mod store;
pub(crate) mod stream_directory;
mod table_field_ids;
pub(crate) mod uri;

pub use backend::MetadataBackend;
pub use error::MetadataError;
pub(crate) use files::block_on_local;
pub use init::{
    MetadataInitOptions, TABLE_SUBDIRS, check_directory_unused, check_new_stream_location, check_published_prefix,
    default_table_prefix, ensure_metadata, prepare_new_stream_location,
};
pub(crate) use init::{check_matches_journal, initial_metadata};
pub(crate) use publisher_files::PublisherFiles;
pub use relocation::TableLocations;
pub(crate) use relocation::{data_root_has_stream, has_table, is_inside, is_inside_log_dir};
pub(crate) use staleness::{MetadataStaleness, ignore_corrupt_metadata};
pub(crate) use store::{MetadataCopyWriteOrder, StatisticsManifestUpdate};
pub use store::{MetadataStore, MetadataVersion};
pub(crate) use stream_directory::find_conflicting_file;
pub use stream_directory::vacate_stream_directory;
pub(crate) use uri::data_directory;
pub use uri::{file_uri_to_path, metadata_uris};
