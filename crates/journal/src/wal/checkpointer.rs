//! Background WAL checkpointing, which bounds the size of the WAL without blocking commits.
//!
//! A dedicated thread copies WAL pages into the main file while commits continue. That thread never catches up with a
//! busy writer, and SQLite resets the WAL only once every page is checkpointed. So when few pages remain, the writer
//! checkpoints them inline between two commits. The WAL file is not truncated, because overwriting is cheaper than
//! extending.
//!
//! A failed sync of the main file disables checkpoints until the process exits: the kernel may have dropped pages that
//! SQLite considers checkpointed. The WAL is then kept for recovery at the next start.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use rusqlite::{Connection, ffi};
use streamcast_sys::{request_time_slice, try_pin_current_thread};

use crate::error::JournalError;
use crate::settings::JournalSettings;
use crate::storage::database;
use crate::thread::CHECKPOINT_SLICE_NS;
use crate::vfs::truncation_guard::abort_if_truncated;
use crate::vfs::{checkpoint_io, shim, wal_index};

/// The writer finishes a checkpoint on its own thread only if at most this many bytes of the WAL remain to be copied,
/// or if the WAL has exceeded its size limit.
const MAX_INLINE_BYTES: u64 = 512 << 10;

/// WAL size at which a reader that blocks the WAL reset is first logged.
const BLOCKED_WARN_BYTES: u64 = 64 << 20;

/// WAL growth required before a checkpoint that a reader may have blocked is retried.
const RETRY_GROWTH_BYTES: u64 = 64 << 10;

/// Runs a non-blocking (`PASSIVE`) checkpoint. Returns the number of pages in the WAL and how many of them are
/// checkpointed.
pub(crate) fn checkpoint_passive(connection: &Connection) -> rusqlite::Result<(u64, u64)> {
    // Check whether the database file was truncated externally before checkpointing, because the checkpoint may rewrite
    // the file header and hide the damage.
    shim::call_on_main_file(connection, |file, methods| {
        // SAFETY: `methods` belongs to this open file, which no other thread uses.
        unsafe { abort_if_truncated(file, methods, || connection.path().unwrap_or_default().to_owned()) };
        Some(ffi::SQLITE_OK)
    })?;
    connection.prepare_cached("PRAGMA wal_checkpoint(PASSIVE)")?.query_row([], |row| {
        let pages = |index| Ok::<u64, rusqlite::Error>(row.get::<_, i64>(index)?.max(0) as u64);
        Ok((pages(1)?, pages(2)?))
    })
}

/// Number of checkpointed pages in one generation of the WAL. The generation counts WAL resets.
#[derive(Clone, Copy)]
struct CheckpointProgress {
    wal_generation: u32,
    pages: u32,
}

impl CheckpointProgress {
    fn load(from: &AtomicU64) -> Self {
        let packed = from.load(Ordering::Acquire);
        Self { wal_generation: (packed >> 32) as u32, pages: packed as u32 }
    }

    fn store(self, to: &AtomicU64) {
        to.store(u64::from(self.wal_generation) << 32 | u64::from(self.pages), Ordering::Release);
    }
}

/// Flags and counters shared by the writer and the checkpoint thread.
#[derive(Default)]
struct CheckpointThreadStatus {
    running: AtomicBool,
    /// Set while a thread waits for the running checkpoint.
    is_awaited: Arc<AtomicBool>,
    /// A sync of the main file failed, so the WAL must never be reset again.
    sync_failed: AtomicBool,
    /// Set after the writer has recovered from a failed WAL sync, to make the checkpoint thread reopen its connection.
    /// Its old file descriptor would report the same error again.
    needs_reopen: AtomicBool,
    /// Set if the WAL file was deleted while open. Commits that are not checkpointed before shutdown are then lost.
    wal_deleted: AtomicBool,
    /// Set once a checkpoint failure has been logged, until a checkpoint succeeds again.
    failing: AtomicBool,
    checkpointed: AtomicU64,
    checkpoint_count: AtomicU64,
}

/// Handle to the checkpointer's failure flags for threads other than the writer.
pub(crate) struct CheckpointerHealth(Arc<CheckpointThreadStatus>);

impl CheckpointerHealth {
    /// Whether a sync of the main database file has failed.
    pub(crate) fn has_sync_failed(&self) -> bool {
        self.0.sync_failed.load(Ordering::Acquire)
    }

    /// Records that the WAL file was unlinked and cannot be recovered by a later process.
    pub(crate) fn set_wal_deleted(&self) {
        self.0.wal_deleted.store(true, Ordering::Release);
    }
}

impl CheckpointThreadStatus {
    fn record_failure(&self, error: &rusqlite::Error) {
        if is_failed_sync(error) {
            self.sync_failed.store(true, Ordering::Release);
            tracing::error!(
                %error,
                "the journal could not be synced; commits are disabled until a restart recovers from the WAL"
            );
        } else if !self.failing.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "WAL checkpoint failed; the WAL grows until a checkpoint succeeds");
        }
    }

    fn record_success(&self) {
        if self.failing.swap(false, Ordering::Relaxed) {
            tracing::info!("WAL checkpoints have recovered");
        }
    }
}

/// Error text for every commit attempted after a sync of the main file has failed.
pub(crate) const SYNC_FAILED_MESSAGE: &str = "the journal could not be synced; the broker must be restarted";

/// Whether `error` is a failed sync, after which the kernel may have discarded the dirty pages.
fn is_failed_sync(error: &rusqlite::Error) -> bool {
    error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_FSYNC)
}

/// The writer's handle to the checkpoint thread, with the state that decides when to checkpoint.
pub(crate) struct WalCheckpointer {
    shared: Arc<CheckpointThreadStatus>,
    request: Option<Sender<u32>>,
    done: Receiver<()>,
    thread: Option<JoinHandle<()>>,
    /// Number of WAL resets observed so far.
    wal_generation: u32,
    /// Pages in the WAL after the last commit.
    pages: u64,
    /// Size of one WAL frame, header included.
    page_bytes: u64,
    /// WAL size in pages at the last checkpoint attempt. The next attempt waits for [`RETRY_GROWTH_BYTES`] of growth.
    tried_at_pages: u64,
    /// Number of checkpoints that the writer ran inline.
    inline_count: u64,
    /// WAL size in pages when a reader blocked the last inline checkpoint; 0 if it was not blocked.
    blocked_at_pages: u64,
    /// WAL size at which to log the next warning that a reader is preventing the WAL reset.
    warn_at_bytes: u64,
}

/// The checkpoint work that the writer must do after a commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CheckpointAction {
    Continue,
    /// The writer must checkpoint the remaining WAL pages on its own thread before the next commit.
    FinishInline,
}

impl WalCheckpointer {
    pub(crate) fn start(path: &Path, cores: &[usize]) -> Result<Self, JournalError> {
        let fail = |source| JournalError::sql("open the file for checkpoints", path, source);
        let connection = database::open_checkpointer(path).map_err(fail)?;
        let shared = Arc::new(CheckpointThreadStatus::default());
        let (request, requests) = bounded(1);
        let (finished, done) = bounded(1);
        let name = "sc-checkpoint".to_owned();
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn({
                let shared = Arc::clone(&shared);
                let (cores, path) = (cores.to_vec(), path.to_owned());
                move || {
                    try_pin_current_thread(&cores);
                    request_time_slice(CHECKPOINT_SLICE_NS);
                    checkpoint_io::throttle_unless(Arc::clone(&shared.is_awaited));
                    run(connection, &path, &requests, &finished, &shared);
                }
            })
            .map_err(|source| JournalError::ThreadSpawn { name, source })?;
        Ok(Self {
            shared,
            request: Some(request),
            done,
            thread: Some(thread),
            wal_generation: 0,
            pages: 0,
            page_bytes: 0,
            tried_at_pages: 0,
            inline_count: 0,
            blocked_at_pages: 0,
            warn_at_bytes: BLOCKED_WARN_BYTES,
        })
    }

    /// Applies the checkpoint policy to a WAL of `pages` frames of `page_bytes` each, and starts a background
    /// checkpoint if one is due.
    pub(crate) fn after_commit(&mut self, pages: u64, page_bytes: u64, settings: &JournalSettings) -> CheckpointAction {
        // Without the checkpoint thread the WAL would grow without bound. The panic stops the writer, and with it the
        // broker.
        assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished), "the checkpoint thread has exited");
        if pages < self.pages {
            self.wal_generation = self.wal_generation.wrapping_add(1);
            self.tried_at_pages = 0;
            self.blocked_at_pages = 0;
            self.warn_at_bytes = BLOCKED_WARN_BYTES;
        }
        (self.pages, self.page_bytes) = (pages, page_bytes);
        let remaining = pages.saturating_sub(self.checkpointed_pages());
        let is_long = pages * page_bytes >= settings.wal_checkpoint_bytes;
        // After a reader has blocked a checkpoint, let the WAL grow by 1/64 before blocking commits for another
        // attempt. Attempts get more expensive as the WAL grows, and an immediate retry would be blocked by the same
        // reader.
        let is_blocked = pages < self.blocked_at_pages + self.blocked_at_pages / 64;
        let is_over_limit = pages * page_bytes >= settings.wal_limit_bytes && !is_blocked;
        if is_over_limit {
            self.wait();
        } else if self.is_running() || pages * page_bytes < self.tried_at_pages * page_bytes + RETRY_GROWTH_BYTES {
            return CheckpointAction::Continue;
        }
        // Do not checkpoint after a failed fsync of the database file. Test for that only here, because the result of a
        // background checkpoint is known only once it has ended.
        if self.has_sync_failed() {
            return CheckpointAction::Continue;
        }
        if is_over_limit || (is_long && remaining * page_bytes <= MAX_INLINE_BYTES) {
            self.tried_at_pages = pages;
            return CheckpointAction::FinishInline;
        }
        if is_long || remaining * page_bytes >= settings.wal_step_bytes {
            self.tried_at_pages = pages;
            self.request_checkpoint();
        }
        CheckpointAction::Continue
    }

    /// Records the result of an inline checkpoint: pages in the WAL and pages checkpointed.
    pub(crate) fn record_inline_checkpoint(
        &mut self,
        outcome: rusqlite::Result<(u64, u64)>,
        settings: &JournalSettings,
    ) {
        self.inline_count += 1;
        match outcome {
            Ok((_, checkpointed)) => {
                self.shared.record_success();
                CheckpointProgress { wal_generation: self.wal_generation, pages: checkpointed as u32 }
                    .store(&self.shared.checkpointed);
                self.blocked_at_pages = if checkpointed < self.pages { self.pages } else { 0 };
                let log_bytes = self.pages * self.page_bytes;
                if checkpointed < self.pages && log_bytes >= self.warn_at_bytes {
                    self.warn_at_bytes = log_bytes.saturating_mul(2);
                    let (pages, limit_bytes) = (self.pages, settings.wal_limit_bytes);
                    tracing::warn!(pages, checkpointed, limit_bytes, "a long-running reader is blocking the WAL reset");
                }
            }
            Err(error) => self.shared.record_failure(&error),
        }
    }

    /// Whether the WAL file was unlinked while the journal was open.
    pub(crate) fn is_wal_deleted(&self) -> bool {
        self.shared.wal_deleted.load(Ordering::Acquire)
    }

    /// Returns a handle to the checkpointer's failure flags.
    pub(crate) fn health(&self) -> CheckpointerHealth {
        CheckpointerHealth(Arc::clone(&self.shared))
    }

    /// Whether a sync of the main file has failed, which forbids resetting the WAL.
    pub(crate) fn has_sync_failed(&self) -> bool {
        self.shared.sync_failed.load(Ordering::Acquire)
    }

    /// Makes the checkpoint thread reopen its SQLite connection after the writer has recovered from a failed commit.
    /// The old file descriptor would report the same fsync error again.
    pub(crate) fn request_reopen(&self) {
        self.shared.needs_reopen.store(true, Ordering::Release);
    }

    /// Whether the WAL may be reset now: no checkpoint is running and no sync has failed.
    pub(crate) fn can_reset_wal(&self) -> bool {
        // Read `running` before `sync_failed`. The checkpoint thread sets `sync_failed` before it clears `running`, so
        // this order cannot miss a failure.
        !self.is_running() && !self.has_sync_failed()
    }

    /// Records the error of a failed WAL reset.
    pub(crate) fn record_reset_failure(&self, error: &rusqlite::Error) {
        self.shared.record_failure(error);
    }

    /// Starts a background checkpoint if the WAL has pages that are not checkpointed yet.
    pub(crate) fn on_idle(&mut self) {
        if self.pages > self.checkpointed_pages() && !self.is_running() && !self.has_sync_failed() {
            self.request_checkpoint();
        }
    }

    /// Stops the checkpoint thread and closes its connection.
    pub(crate) fn close(&mut self) {
        self.request = None;
        self.shared.is_awaited.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // Ignore the join error: if the checkpoint thread panicked, the panic message was already printed.
            let _ = thread.join();
        }
    }

    /// Number of checkpoints so far, background and inline.
    pub(crate) fn checkpoint_count(&self) -> u64 {
        self.shared.checkpoint_count.load(Ordering::Relaxed) + self.inline_count
    }

    fn request_checkpoint(&self) {
        self.shared.running.store(true, Ordering::Release);
        let requested = self.request.as_ref().is_some_and(|request| request.try_send(self.wal_generation).is_ok());
        if !requested {
            self.shared.running.store(false, Ordering::Release);
        }
    }

    fn is_running(&self) -> bool {
        self.shared.running.load(Ordering::Acquire)
    }

    /// Blocks until no background checkpoint is running.
    pub(crate) fn wait(&self) {
        self.shared.is_awaited.store(true, Ordering::Relaxed);
        while self.is_running() {
            // Use the `done` channel only as a wake-up and check the running flag again: a message may belong to an
            // earlier checkpoint, and the checkpoint thread may have exited.
            if let Err(RecvTimeoutError::Disconnected) = self.done.recv_timeout(Duration::from_millis(10)) {
                break;
            }
        }
        self.shared.is_awaited.store(false, Ordering::Relaxed);
    }

    fn checkpointed_pages(&self) -> u64 {
        let checkpointed = CheckpointProgress::load(&self.shared.checkpointed);
        if checkpointed.wal_generation == self.wal_generation { u64::from(checkpointed.pages) } else { 0 }
    }
}

impl Drop for WalCheckpointer {
    fn drop(&mut self) {
        self.close();
    }
}

fn run(
    mut connection: Connection,
    path: &Path,
    requests: &Receiver<u32>,
    finished: &Sender<()>,
    shared: &CheckpointThreadStatus,
) {
    for wal_generation in requests {
        let mut reopened = Ok(());
        if shared.needs_reopen.swap(false, Ordering::AcqRel) {
            reopened = database::open_checkpointer(path)
                .map(|opened| connection = opened)
                .inspect_err(|_| shared.needs_reopen.store(true, Ordering::Release));
        }
        // Sync the database file on this background thread. SQLite itself syncs it only in the checkpoint that copies
        // the last WAL page; that one runs on the writer thread, where a long sync would delay commits.
        let checkpointed = reopened.and_then(|()| {
            let (_, checkpointed) = checkpoint_passive(&connection)?;
            sync_file(&connection).map(|()| checkpointed)
        });
        match checkpointed {
            Ok(checkpointed) => {
                CheckpointProgress { wal_generation, pages: checkpointed as u32 }.store(&shared.checkpointed);
                shared.checkpoint_count.fetch_add(1, Ordering::Relaxed);
                shared.record_success();
            }
            Err(error) => {
                // After a failed fsync, the copied pages may not be on disk, so reset SQLite's count of checkpointed
                // frames to have them copied again. Do so before recording the failure, which makes the process exit.
                if is_failed_sync(&error) {
                    wal_index::reset_backfill_count(&connection);
                }
                shared.record_failure(&error);
            }
        }
        shared.running.store(false, Ordering::Release);
        let _ = finished.try_send(());
    }
}

/// Syncs the main file through SQLite's own descriptor. Closing a second descriptor would release SQLite's POSIX locks.
fn sync_file(connection: &Connection) -> rusqlite::Result<()> {
    // SAFETY: the method belongs to this open file, which no other thread uses.
    shim::call_on_main_file(connection, |file, methods| unsafe {
        Some(methods.xSync?(file, ffi::SQLITE_SYNC_NORMAL | ffi::SQLITE_SYNC_DATAONLY))
    })
}

#[cfg(test)]
mod tests {
    use streamcast_faults::{FaultyCall, inject_fault};

    use super::*;

    /// Makes the sync in `checkpoint` fail, reverts the unsynced pages in the main file, lets a reader close the
    /// database last, and checks that the row survives.
    fn assert_survives_failed_sync(open: fn(&Path) -> Connection, checkpoint: fn(&Path, &Connection)) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let rows = |connection: &Connection| connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0));
        let writer = open(&path);
        let tables = "PRAGMA journal_mode = WAL; CREATE TABLE t (x); CREATE TABLE later (x); INSERT INTO t VALUES (1)";
        writer.execute_batch(tables).unwrap();
        let (mut on_disk, reader) = (std::fs::read(&path).unwrap(), Connection::open(&path).unwrap());
        reader.execute_batch("BEGIN").unwrap();
        assert_eq!(rows(&reader), Ok(1));
        // The reader stops the checkpoint before this commit, so SQLite counts the earlier pages as checkpointed
        // without a sync.
        writer.execute_batch("INSERT INTO later VALUES (1)").unwrap();
        checkpoint_passive(&writer).unwrap();
        reader.execute_batch("COMMIT").unwrap();
        let fault = inject_fault(FaultyCall::Sync, &path, libc::EIO, 1);
        checkpoint(&path, &writer);
        assert!(fault.is_exhausted());
        drop((fault, writer));
        on_disk.resize(std::fs::metadata(&path).unwrap().len() as usize, 0);
        std::fs::write(&path, on_disk).unwrap();
        drop(reader);
        assert_eq!(rows(&Connection::open(&path).unwrap()), Ok(1));
    }

    #[test]
    fn pages_dropped_by_a_failed_sync_are_checkpointed_again() {
        let journal = |path: &Path| database::open_writer(path, &JournalSettings::default()).unwrap();
        assert_survives_failed_sync(journal, |path, _| {
            let checkpointer = WalCheckpointer::start(path, &[]).unwrap();
            checkpointer.request_checkpoint();
            checkpointer.wait();
        });
        assert_survives_failed_sync(journal, |_, writer| drop(checkpoint_passive(writer)));
        assert_survives_failed_sync(
            |path| wal_index::open_sqlite_database(path).unwrap(),
            |_, writer| drop(checkpoint_passive(writer)),
        );
    }

    #[test]
    #[should_panic(expected = "the checkpoint thread has exited")]
    fn writer_panics_if_the_checkpointer_thread_exited() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        Connection::open(&path).unwrap().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let mut checkpointer = WalCheckpointer::start(&path, &[]).unwrap();
        assert_eq!(checkpointer.after_commit(1, 4096, &JournalSettings::default()), CheckpointAction::Continue);
        // Dropping the request channel ends the checkpoint thread, as a panic would.
        checkpointer.request = None;
        while !checkpointer.thread.as_ref().unwrap().is_finished() {
            std::thread::yield_now();
        }
        checkpointer.after_commit(1, 4096, &JournalSettings::default());
    }
}
