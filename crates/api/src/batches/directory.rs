//! What the batch API asks of the broker about its streams.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use serde_json::Value;
use streamcast_journal::Deleted;
use streamcast_proto::schema::Predicate;
use streamcast_session::{Catalog, ServedStream};

use super::error::ApiError;
use super::retention::Retention;

/// The validator that a stream is created with.
pub struct FirstValidator {
    /// The expression, which compiles.
    pub source: String,
    /// Is told the stream's number once both are recorded, before the stream can be found. Its version is the first, 1.
    pub recorded: Box<dyn FnOnce(u32) + Send>,
}

/// What came of a creation that has changed something.
pub enum Created {
    /// The stream is in service.
    Served(Arc<ServedStream>),
    /// It is recorded and could not be served, for this reason. The same request or [`Directory::serve_again`] completes it.
    Half(ApiError),
}

/// The streams of a broker, as the batch API needs them.
pub trait Directory: Send + Sync {
    /// Whether only this host can reach the broker and no policy says who may do what.
    fn open_to_this_host(&self) -> bool;

    /// The streams in service.
    fn catalog(&self) -> Arc<Catalog>;

    /// Creates a stream and takes it into service, where its validator is the first thing that anybody meets; of any objects if
    /// it has no schema. Waits for the disk.
    ///
    /// # Errors
    /// 409 if the name is taken, 422 if the schema is none.
    fn create(
        &self,
        name: &str,
        schema: Option<&Value>,
        validator: Option<FirstValidator>,
    ) -> Result<Created, ApiError>;

    /// Takes a stream out of service for ever, and calls `recorded` as soon as nothing can bring it back. Then waits for what
    /// still works on its files, and frees its name.
    ///
    /// # Errors
    /// 404 if it is deleted already, 503 if it is out of service, 409 if others than the batch API decide about it.
    fn delete(&self, stream: &ServedStream, recorded: Box<dyn FnOnce(&Deleted) + Send>) -> Result<Deleted, ApiError>;

    /// Checks that the configuration does not guard a stream's whole history.
    ///
    /// # Errors
    /// 409 `history_is_guarded`.
    fn check_unguarded(&self, name: &str) -> Result<(), ApiError>;

    /// Takes a recorded stream into service that a creation, a deletion or a start has left out of it.
    ///
    /// # Errors
    /// When the disk refuses.
    fn serve_again(&self, name: &str) -> Result<(), ApiError>;

    /// The offsets of matching rows of a stream that no replay gives, because they are in logs that are over or only in
    /// the table; no more than `most` of them. Waits for the disk, and for the table's store.
    ///
    /// # Errors
    /// 503 when they cannot be read.
    fn find_unreplayed(&self, stream: u32, filter: Arc<Predicate>, most: usize) -> Result<Vec<i64>, ApiError>;

    /// Waits until the rows of a stream below `end` are in its published table, `until` at the latest; `None` if nobody here
    /// publishes them.
    ///
    /// # Errors
    /// 503 if they are not there after a while: they stay in the log.
    fn published(&self, stream: u32, end: i64, until: Instant) -> Option<BoxFuture<'static, Result<(), ApiError>>>;

    /// Rows of a stream were erased: its files and its table are to be purged of them.
    fn purge_soon(&self, stream: u32);

    /// The latest erasure of a stream of whose rows, and of those of all erasures before it, no file has any.
    fn purged_through(&self, stream: u32) -> Option<i64>;

    /// How long the rows of a stream with a log are kept. Waits for the disk.
    ///
    /// # Errors
    /// 503 when its documents cannot be read.
    fn retention(&self, stream: &ServedStream) -> Result<Retention, ApiError>;

    /// Sets how long they are kept, in microseconds; for ever with `None`. Waits for the disk.
    ///
    /// # Errors
    /// 409 for a stream whose whole history is guarded, 503 when its documents cannot be written.
    fn retain(&self, stream: &ServedStream, max_age_us: Option<i64>) -> Result<(), ApiError>;

    /// Takes away what a deleted stream has left outside of the journal. Waits for the disk.
    ///
    /// # Errors
    /// When the disk refuses; to be tried again.
    fn clear(&self, deleted: &Deleted) -> Result<(), ApiError>;
}
