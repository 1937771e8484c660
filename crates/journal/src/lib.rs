//! The journal: one SQLite database per data root, written by one thread with one sync per group of frames.
//!
//! - [`open`] takes the data root and recovers; [`Journal::declare`] records streams; [`Journal::start`]
//!   hands everything to the writer thread.
//! - The writer takes the frames that are queued, up to a bound, commits them in one transaction over all streams, and only
//!   then encodes and delivers them ([`CommitSink`]).
//! - [`reader`] reads rows back for replays, on threads and connections of its own.
//!
//! The journal knows rows as lines of bytes; it does not look into them.

mod adopt;
mod ahead;
mod archive;
mod awake;
mod by_pieces;
mod change;
mod checkpoint;
mod checksum;
mod encode;
mod ends;
mod erase;
mod error;
mod evict;
mod forget;
mod gather;
mod group;
mod holes;
mod insert;
mod job;
mod lock;
mod loss;
mod office;
mod page;
mod pass;
mod plan;
mod purge;
pub mod reader;
mod receipts;
mod recent;
mod records;
mod registry;
mod reserve;
mod rows;
mod scan;
mod sender;
mod settings;
mod sql;
mod stamps;
mod store;
mod succession;
mod thread;
mod together;
mod transaction;
mod turns;
pub mod vfs;
mod waiting;
mod writer;

pub use adopt::Adopted;
pub use archive::{Archive, NoArchive};
pub use change::Deleted;
pub use ends::{ENDS_FILE, Lost, may_be_copied, note_original, note_original_in_service};
pub use erase::{Erased, Marker};
pub use error::JournalError;
pub use evict::BURST;
pub use insert::Insert;
pub use job::{Append, ClaimRef, CommitSink, GroupCommit, Job, Outcome};
pub use lock::{LOCK_FILE, RootLock, is_locked};
pub use loss::Mended;
pub use office::{Errand, Office};
pub use purge::{PurgeAt, Renewal};
pub use receipts::{Keyed, Operation, Receipt};
pub use registry::{Journal, Recorded, open, open_as_it_is};
pub use reserve::keep_room_for_log;
pub use rows::RowReader;
pub use sender::JobSender;
pub use settings::JournalSettings;
pub use sql::JOURNAL_FILE;
pub use streamcast_proto::stream::record::{StreamRecord, StreamSpec};
pub use writer::Writer;

#[cfg(test)]
mod tests;
