//! The life of a stream (docs/storage.md, "The life of a stream"): migrated, retired, revived, trimmed, restored.
//!
//! Each step has one moment at which it becomes true: the commit of the document, or, for a restore, the record in the
//! journal. What a crash leaves before that is as if nothing had happened, and what is left to do after it is done by
//! [`reconcile`] when the data root is opened, or by asking for the same step again.

mod again;
mod buffer;
mod delete;
mod error;
mod estate;
mod finish;
mod first_newer;
mod holes;
mod ingest;
mod ledger;
mod loss;
mod migrate;
mod moving;
mod origin;
mod plan;
mod read;
mod reconcile;
mod recount;
mod report;
mod restore;
mod retain;
mod retire;
mod returned;
mod root;
mod successors;
mod take_over;
mod time;

pub use delete::{Gone, check_deletable, check_own_directory, delete_published};
pub use error::LifeError;
pub use estate::{Estate, Grounds, Moving};
pub(crate) use finish::mark_finished;
pub use ingest::{Load, LoadError, Loaded, Loading};
pub use ledger::Ledger;
pub use loss::GivenUp;
pub use migrate::{Migrated, may_migrate, migrate};
pub use moving::{LakeMoving, add};
pub use reconcile::{catch_up, follow_files, is_behind, leave_finished, reconcile, reconcile_to_serve};
pub use recount::{count_anew, forget_count};
pub use report::{FilesReport, LogReport, StreamReport};
pub use restore::{FENCE, Restored, Shape, Wanted, restore};
pub use retain::{Passed, cutting_pass, deletion_pass, preview, retain, retention, retention_pass};
pub use retire::{retire, revive};
pub use root::{Chosen, Outstanding, Published, Root};

#[cfg(test)]
mod tests;
