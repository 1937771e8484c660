//! Object store access by absolute URI, for the local file system and S3 (docs/internals/storage-format.md, "Object
//! stores").
//!
//! [`ObjectStoreClient`] is the entry point. Its methods are async and need a Tokio runtime.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod client;
mod config;
mod error;
mod listing;
mod local;
mod mounts;
mod s3;
mod transfer;
mod uri;

pub use client::{AdvisoryFileLockGuard, ObjectMetadata, ObjectStoreClient, PutOutcome};
pub use config::{S3Config, S3Secret, StoreConfig};
pub use error::StoreError;
pub use listing::ObjectListing;
pub use local::{is_missing_path, put_file_if_absent, strip_temp_suffix};
pub use mounts::{check_mounted, is_same_directory};
pub use s3::preconditions::S3ConditionalWriteSupport;
pub use uri::{join_uri, local_uri};
