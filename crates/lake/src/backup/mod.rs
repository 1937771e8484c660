//! Backups of a data root: writing, verifying and restoring them (docs/internals/storage-format.md#backups).
//!
//! A backup holds each stream as Parquet files plus JSON state, without SQLite databases, Iceberg metadata or absolute
//! paths. It can therefore be restored anywhere, and shares nothing with the original.

mod error;
mod format;
mod manifest;
mod restore;
mod stream_copy;
mod verify;
mod write;

pub use error::BackupError;
pub use format::{BackupProgress, BackupStreamSummary, BackupSummary, OmittedStream};
pub use restore::{BackupRestore, IncompleteRestoreMarker, RestoredBackupStream};
pub use verify::verify_backup;
pub use write::write_backup;
