//! The blocking interface to a journal, whether or not its writer runs.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use streamcast_proto::{
    DurableStreamSpec, EmptyOffsetRange, JournalStreamMetadata, RowErasureRecord, ViewDefinition, check_durable_name,
};

use super::command::{Command, CommandOutcome};
use super::context::AdminJob;
use super::deletion::DeletedStream;
use super::erase;
use super::registry::{self, DeclarationRow, OperationRow, RegistryContents};
use super::view::{JournalView, StreamAdminMetadataSnapshot};
use crate::error::JournalError;
use crate::replication::apply::{self, AppliedChanges, LogRecord};
use crate::replication::state::{self, PublishedEnd, ReplicationState};
use crate::storage::publisher_state::PublisherMarkRecord;
use crate::storage::{database, holes, publisher_owners, stream_records, views};
use crate::writer::job::WriterJob;
use crate::writer::sender::JobSender;

/// Blocking access to a journal: directly through a [`Journal`](crate::Journal), or through the running writer with a
/// [`JournalHandle`]. Reads see every command that has returned.
///
/// # Errors
/// Every method fails if SQLite fails, and with [`JournalError::Unavailable`] if it needs a writer that has stopped.
#[expect(clippy::missing_errors_doc, reason = "the errors are documented once, on the trait")]
pub trait JournalAccess: Send {
    /// Path of the journal's database file.
    fn path(&self) -> &Path;

    /// Path of the data root.
    fn root(&self) -> &Path {
        self.path().parent().unwrap_or(self.path())
    }

    /// Validates a declaration without recording it: the name must be valid, and an existing stream must match.
    fn check(&self, spec: &DurableStreamSpec) -> Result<(), JournalError> {
        check_durable_name(&spec.name)?;
        self.record(&spec.name)?.map_or(Ok(()), |recorded| stream_records::check_declaration(spec, &recorded))
    }

    /// Runs one transaction of `command`. There is no timeout, because the command would still take effect.
    fn step(&mut self, command: Command) -> Result<CommandOutcome, JournalError>;

    /// Runs a short query between two transactions. On a running writer it delays every commit.
    fn with_view(&self, query: Box<dyn FnOnce(JournalView<'_>) + Send>) -> Result<(), JournalError>;

    /// Runs `work` while the writer, if there is one, holds back the appends of `stream`; see [`WriterJob::Hold`].
    fn while_held<T>(&mut self, _stream: u32, work: impl FnOnce(&mut Self) -> T) -> T
    where
        Self: Sized,
    {
        work(self)
    }

    /// Runs all steps of `command`. If one fails, the earlier steps stay committed.
    fn apply(&mut self, mut command: Command) -> Result<CommandOutcome, JournalError> {
        loop {
            match self.step(command)? {
                CommandOutcome::Continue(next) => command = *next,
                outcome => return Ok(outcome),
            }
        }
    }

    /// Applies consecutive records of the group's log. A running writer delivers their rows and erasures.
    ///
    /// Bodies that the journal already has are skipped. A malformed body, or one that does not continue the journal,
    /// fails with [`JournalError::InvalidLogBody`]; some earlier bodies may then be committed. Consecutive bodies with
    /// rows or erasures share one transaction, so the caller bounds its size.
    fn apply_log(&mut self, records: &[LogRecord]) -> Result<AppliedChanges, JournalError> {
        apply::apply_log(self, records)
    }

    /// Reads the replication state without waiting for the writer; `None` if the journal is not in a group.
    fn replication(&self) -> Result<Option<ReplicationState>, JournalError> {
        scan(self.path(), |view| view.replication())
    }

    /// Reads the ends stored by [`Command::RecordPublished`] in stream id order, without waiting for the writer.
    fn published_ends(&self) -> Result<Vec<PublishedEnd>, JournalError> {
        scan(self.path(), |view| state::published_ends(view.connection).map_err(view.sql_error("read published ends")))
    }

    /// Reads the journal ids of the streams that [`Command::SetStable`] has marked.
    fn stable_streams(&self) -> Result<HashSet<u32>, JournalError> {
        query(self, |view| state::stable_streams(view.connection).map_err(view.sql_error("read the stable streams")))
    }

    /// Reads the record of the stream `name`.
    fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, JournalError> {
        let name = name.to_owned();
        query(self, move |view| view.record(&name))
    }

    /// Timestamp of a stream's last row, in microseconds.
    fn last_ts_us(&self, stream: u32) -> Result<Option<i64>, JournalError> {
        query(self, move |view| Ok(view.require(stream)?.1))
    }

    /// Reads the marks and owners of a stream's first `limit` publisher ids that are not less than `from`.
    fn publishers(&self, stream: u32, from: &str, limit: u32) -> Result<Vec<PublisherMarkRecord>, JournalError> {
        let from = from.to_owned();
        query(self, move |view| {
            publisher_owners::list(view.connection, stream, &from, limit).map_err(view.sql_error("read marks"))
        })
    }

    /// Reads the expression of a stream's validator, if it has one.
    fn validator_source(&self, stream: u32) -> Result<Option<String>, JournalError> {
        query(self, move |view| Ok(view.validator(stream)?.source.map(|source| source.to_string())))
    }

    /// Reads the current version of a stream's validator.
    fn validator(&self, stream: u32) -> Result<crate::StoredValidator, JournalError> {
        query(self, move |view| view.validator(stream))
    }

    /// Reads the name and the definition of each view that reads the stream with the UUID `stream_id`.
    fn views_of(&self, stream_id: &str) -> Result<Vec<(String, ViewDefinition)>, JournalError> {
        let id = stream_id.to_owned();
        let views =
            query(self, move |view| views::involving(view.connection, &id).map_err(view.sql_error("read views")))?;
        Ok(views.into_iter().filter(|(_, _, view)| view.reads(stream_id)).map(|(_, name, view)| (name, view)).collect())
    }

    /// Reads the tombstones of all deleted streams that had this name.
    fn deletions_of(&self, name: &str) -> Result<Vec<DeletedStream>, JournalError> {
        let name = name.to_owned();
        query(self, move |view| view.deletions_of(&name))
    }

    /// Offset after the stream's last row, ignoring trailing holes.
    fn rows_end(&self, record: &JournalStreamMetadata) -> Result<i64, JournalError> {
        let (stream, end) = (record.id, record.end_offset);
        query(self, move |view| {
            let rows_end = holes::TrailingOffsetHoleCache::default().rows_end(view.connection, stream, end);
            rows_end.map_err(view.sql_error("find the last row"))
        })
    }

    /// Reads the control API declaration of the stream `name`.
    fn declaration(&self, name: &str) -> Result<Option<DeclarationRow>, JournalError> {
        let name = name.to_owned();
        query(self, move |view| {
            registry::declaration(view.connection, &name).map_err(view.sql_error("read a declaration"))
        })
    }

    /// Reads the control operation `id`.
    fn operation(&self, id: &str) -> Result<Option<OperationRow>, JournalError> {
        let id = id.to_owned();
        query(self, move |view| registry::operation(view.connection, &id).map_err(view.sql_error("read an operation")))
    }

    /// Reads the control operation that `principal` requested with the idempotency key `key`.
    fn operation_by_key(&self, principal: &str, key: &str) -> Result<Option<OperationRow>, JournalError> {
        let (principal, key) = (principal.to_owned(), key.to_owned());
        query(self, move |view| {
            registry::operation_by_key(view.connection, &principal, &key).map_err(view.sql_error("read an operation"))
        })
    }

    /// Reads the control API's registry with its pending operations; `None` if it was never created.
    fn registry(&self) -> Result<Option<RegistryContents>, JournalError> {
        scan(self.path(), |view| registry::read(view.connection, true).map_err(view.sql_error("read the registry")))
    }

    /// Reads the records of all streams in id order.
    fn streams(&self) -> Result<Vec<JournalStreamMetadata>, JournalError> {
        let all = scan(self.path(), |view| stream_records::all(view.connection, view.path))?;
        Ok(all.into_iter().map(|(record, _)| record).collect())
    }

    /// Reads the validators, hole counts, unpurged erasures and tombstones of all streams.
    fn recorded(&self) -> Result<StreamAdminMetadataSnapshot, JournalError> {
        scan(self.path(), |view| view.recorded())
    }

    /// Reads all holes and erasures of a stream, in order.
    fn holes(&self, stream: u32) -> Result<(Vec<EmptyOffsetRange>, Vec<RowErasureRecord>), JournalError> {
        scan(self.path(), |view| {
            let read = || Ok((holes::all(view.connection, stream)?, erase::all(view.connection, stream)?));
            read().map_err(view.sql_error("read holes"))
        })
    }
}

/// Runs `work` through [`JournalAccess::with_view`] and returns its result.
pub(crate) fn query<T: Send + 'static>(
    journal: &(impl JournalAccess + ?Sized),
    work: impl FnOnce(JournalView<'_>) -> Result<T, JournalError> + Send + 'static,
) -> Result<T, JournalError> {
    let (reply, result) = mpsc::sync_channel(1);
    journal.with_view(Box::new(move |view| drop(reply.send(work(view)))))?;
    result.recv().map_err(|_| JournalError::Unavailable)?
}

/// Runs a query of unbounded size on a snapshot, with its own connection so that it delays no commit.
fn scan<T>(path: &Path, work: impl FnOnce(JournalView<'_>) -> Result<T, JournalError>) -> Result<T, JournalError> {
    let fail = |source| JournalError::sql("open a reader", path, source);
    let mut connection = database::open_reader(path).map_err(fail)?;
    let snapshot = connection.transaction().map_err(fail)?;
    work(JournalView { connection: &snapshot, path })
}

/// Cloneable [`JournalAccess`] to a running writer. It blocks, so it must not be used on a shard or on the writer.
#[derive(Debug, Clone)]
pub struct JournalHandle {
    jobs: JobSender,
    path: PathBuf,
}

impl JournalHandle {
    /// Creates a handle to the writer behind `jobs`, whose database file is `path`.
    #[must_use]
    pub fn new(jobs: JobSender, path: PathBuf) -> Self {
        Self { jobs, path }
    }

    fn send(&self, job: AdminJob) -> Result<(), JournalError> {
        self.jobs.send(WriterJob::Admin(job)).map_err(|_| JournalError::Unavailable)
    }
}

impl JournalAccess for JournalHandle {
    fn path(&self) -> &Path {
        &self.path
    }

    fn step(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        let (reply, outcome) = mpsc::sync_channel(1);
        self.send(AdminJob::command(command, move |outcome| drop(reply.send(outcome))))?;
        outcome.recv().map_err(|_| JournalError::Unavailable)?
    }

    fn while_held<T>(&mut self, stream: u32, work: impl FnOnce(&mut Self) -> T) -> T {
        /// Resumes the stream even if `work` panics.
        struct Hold(JobSender, u32);
        impl Drop for Hold {
            fn drop(&mut self) {
                // A writer that has stopped holds nothing.
                let _ = self.0.send(WriterJob::Resume { stream: self.1 });
            }
        }
        let _hold = self.jobs.send(WriterJob::Hold { stream }).is_ok().then(|| Hold(self.jobs.clone(), stream));
        work(self)
    }

    fn with_view(&self, query: Box<dyn FnOnce(JournalView<'_>) + Send>) -> Result<(), JournalError> {
        let (reply, done) = mpsc::sync_channel(1);
        self.send(AdminJob::task(move |writer| {
            query(**writer);
            reply.send(()).unwrap_or_default();
        }))?;
        done.recv().map_err(|_| JournalError::Unavailable)
    }
}
