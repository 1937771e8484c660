//! Bulk loads of files, which are atomic and idempotent (docs/guides/load-files.md).
//!
//! [`load_files`] reads the files where they are, and passes their rows to a [`LoadTarget`]: a data root, a broker in this
//! process, or the admin API of another. All three end in the operation in [`staging`].

mod files;
mod local;
mod messages;
mod staging;
mod uploads;

pub use files::{FileLoad, LoadFailure, LoadProgress, LoadReport, LoadTarget, load_files};
pub use local::LocalLoadTarget;
pub use messages::{LoadArgs, LoadChunk, LoadError, LoadInput, LoadPlan, LoadRowsArgs, LoadedRows};
pub(crate) use uploads::Uploads;
