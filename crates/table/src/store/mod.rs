//! Object store access by absolute URI, for the local file system and S3 (docs/internals/storage-format.md, "Object
//! stores").

pub(crate) mod client;
pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod listing;
pub(crate) mod local;
pub(crate) mod mounts;
pub(crate) mod s3;
pub(crate) mod transfer;
pub(crate) mod uri;

pub use client::{AdvisoryFileLockGuard, ObjectMetadata, ObjectStoreClient, PutOutcome};
pub use config::{S3Config, S3Secret, StoreConfig};
pub use error::StoreError;
pub use listing::ObjectListing;
pub(crate) use local::strip_temp_suffix;
pub use local::{is_missing_path, put_file_if_absent};
pub use mounts::{check_mounted, is_same_directory};
pub use s3::preconditions::S3ConditionalWriteSupport;
pub use uri::local_uri;
