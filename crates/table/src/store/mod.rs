//! Where tables are kept: the local file system and S3, by absolute URI (docs/storage.md, "Object stores").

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

pub use config::{S3Config, Secret, StoreConfig};
pub use error::StoreError;
pub use listing::Listing;
pub use local::{absent, put_if_absent as put_file_if_absent, without_temporary_ending};
pub use mounts::{check_mounted, is_same};
pub use objects::{Lock, Object, Placed, Store};
pub use s3::conditions::Conditions;
pub use uri::local_uri;
