//! Object store access by absolute URI, for the local file system and S3 (docs/internals/storage-format.md, "Object
//! stores").

mod ambient;
mod config;
mod digest;
mod error;
mod if_match;
mod listing;
mod local;
mod mounts;
mod objects;
mod reason;
mod s3;
mod transfer;
mod trust;
mod turns;
mod uri;

pub use config::{S3Config, S3Secret, StoreConfig};
pub use error::StoreError;
pub use listing::ObjectListing;
pub use local::{is_missing_path, put_file_if_absent, strip_temp_suffix};
pub use mounts::{check_mounted, is_same_directory};
pub use objects::{ObjectInfo, ObjectStoreClient, PutOutcome, StoreLock};
pub use s3::conditions::PreconditionSupport;
pub use uri::local_uri;
