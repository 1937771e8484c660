//! Keeping the write-ahead log short without making commits wait.
//!
//! Moving pages from the log into the file takes long and is done by a thread of its own while commits go
//! on. It never catches up with a busy writer, and SQLite starts the log over only when every page has been
//! moved; so once little is left, the writer moves the rest between two commits. The file of the log keeps
//! its length: commits overwrite it, which costs the disk less than extending it.
//!
//! A sync of the main file that fails ends this for the life of the process: the system may have dropped
//! pages that count as moved. The log then keeps everything until the next start reads it from the beginning.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use rusqlite::{Connection, ffi};

use super::error::JournalError;
use super::settings::JournalSettings;
use super::thread::{CHECKPOINT_SLICE_NS, ask_for_slices, pin_to};
use super::{by_pieces, sql};
use crate::vfs::emptied::end_if_emptied;
use crate::vfs::{index, layer};

/// What the writer moves itself, at most, to finish what the thread began.
const FINISH_BYTES: u64 = 512 << 10;

/// Length of the log from which it is worth a warning that a reader keeps it from starting over.
const WARN_BYTES: u64 = 64 << 20;

/// By how much the log grows before something is tried again that a reader may have stood in the way of.
const RETRY_BYTES: u64 = 64 << 10;

/// Moves what it can without waiting for anyone. Returns the pages in the log and how many are moved.
pub(super) fn passive(connection: &Connection) -> rusqlite::Result<(u64, u64)> {
    // Beforehand, as the pass may write the header anew.
    layer::call_on_main_file(connection, |file, methods| {
        // SAFETY: the methods are those of this open file, which no other thread uses.
        unsafe { end_if_emptied(file, methods, || "journal.db".to_owned()) };
        Some(ffi::SQLITE_OK)
    })?;
    connection.prepare_cached("PRAGMA wal_checkpoint(PASSIVE)")?.query_row([], |row| {
        let pages = |index| Ok::<u64, rusqlite::Error>(row.get::<_, i64>(index)?.max(0) as u64);
        Ok((pages(1)?, pages(2)?))
    })
}

/// Pages that are in the file already, of the log with this number (it counts how often the log began anew).
#[derive(Clone, Copy)]
struct Moved {
    log: u32,
    pages: u32,
}

impl Moved {
    fn load(from: &AtomicU64) -> Self {
        let packed = from.load(Ordering::Acquire);
        Self { log: (packed >> 32) as u32, pages: packed as u32 }
    }

    fn store(self, to: &AtomicU64) {
        to.store(u64::from(self.log) << 32 | u64::from(self.pages), Ordering::Release);
    }
}

#[derive(Default)]
struct Shared {
    running: AtomicBool,
    /// Somebody waits for the pass that is under way.
    awaited: Arc<AtomicBool>,
    /// A sync failed: the log must not start over any more.
    broken: AtomicBool,
    /// A failed sync of the log was made good: passes go on with another descriptor, or the system tells them of it again.
    renewed: AtomicBool,
    /// The log has no name any more: what is not in the file when the writer ends is lost.
    nameless: AtomicBool,
    /// The last pass failed, and that was said.
    failing: AtomicBool,
    moved: AtomicU64,
    passes: AtomicU64,
}

/// Whether the file can be relied on, for threads besides the writer's.
pub(super) struct Condition(Arc<Shared>);

impl Condition {
    /// Whether a sync of the file has failed.
    pub(super) fn is_broken(&self) -> bool {
        self.0.broken.load(Ordering::Acquire)
    }

    /// The log was deleted, and no later process will find it.
    pub(super) fn has_lost_its_log(&self) {
        self.0.nameless.store(true, Ordering::Release);
    }
}

impl Shared {
    fn failed(&self, error: &rusqlite::Error) {
        if is_failed_sync(error) {
            self.broken.store(true, Ordering::Release);
            tracing::error!(
                %error,
                "the journal could not be synced, and what it had may be lost; nothing more is committed until a start moves the \
                 write-ahead log again"
            );
        } else if !self.failing.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "the write-ahead log cannot be moved into the journal and grows until it can");
        }
    }

    fn succeeded(&self) {
        if self.failing.swap(false, Ordering::Relaxed) {
            tracing::info!("the write-ahead log can be moved into the journal again");
        }
    }
}

/// What whoever wants to commit is told once a sync of the file has failed.
pub(super) const UNSYNCED: &str = "the journal could not be synced; the broker has to be started again";

/// Whether a sync failed, after which the system may have forgotten what was to be synced.
fn is_failed_sync(error: &rusqlite::Error) -> bool {
    error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_FSYNC)
}

/// The thread that moves the log into the file, and what the writer has to know of it.
pub(super) struct Checkpointer {
    shared: Arc<Shared>,
    request: Option<Sender<u32>>,
    done: Receiver<()>,
    thread: Option<JoinHandle<()>>,
    /// The number of the present log.
    log: u32,
    /// Pages in the log after the last commit.
    pages: u64,
    /// Bytes of a page in the log.
    page_bytes: u64,
    /// Pages in the log when a pass was last asked for or the rest last moved; nothing is tried again before
    /// the log has grown a little.
    tried_at_pages: u64,
    /// How often the writer moved the rest.
    finished: u64,
    /// Pages in the log when a reader was in the way the last time that the writer moved the rest; 0 if none was.
    held_at_pages: u64,
    /// Length of the log from which a reader in the way is worth a warning.
    warn_at_bytes: u64,
}

/// What the writer is to do for the log after a commit.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Duty {
    Nothing,
    /// Move the pages that are left.
    Finish,
}

impl Checkpointer {
    pub(super) fn start(path: &Path, cores: &[usize]) -> Result<Self, JournalError> {
        let fail =
            |source| JournalError::Sql { action: "open the file for checkpoints", path: path.to_owned(), source };
        let connection = sql::open_checkpointer(path).map_err(fail)?;
        let shared = Arc::new(Shared::default());
        let (request, requests) = bounded(1);
        let (finished, done) = bounded(1);
        let name = "sc-checkpoint".to_owned();
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn({
                let shared = Arc::clone(&shared);
                let (cores, path) = (cores.to_vec(), path.to_owned());
                move || {
                    pin_to(&cores);
                    ask_for_slices(CHECKPOINT_SLICE_NS);
                    by_pieces::take_breaks_unless(Arc::clone(&shared.awaited));
                    run(connection, &path, &requests, &finished, &shared);
                }
            })
            .map_err(|source| JournalError::Thread { name, source })?;
        Ok(Self {
            shared,
            request: Some(request),
            done,
            thread: Some(thread),
            log: 0,
            pages: 0,
            page_bytes: 0,
            tried_at_pages: 0,
            finished: 0,
            held_at_pages: 0,
            warn_at_bytes: WARN_BYTES,
        })
    }

    /// Decides what is due now that the log has `pages` pages of `page_bytes` bytes; asks the thread for a
    /// pass where one is.
    pub(super) fn after_commit(&mut self, pages: u64, page_bytes: u64, settings: &JournalSettings) -> Duty {
        // The writer ends with it, and the broker with the writer: the log would never be short again.
        assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished), "the thread that moves the log has ended");
        if pages < self.pages {
            self.log = self.log.wrapping_add(1);
            self.tried_at_pages = 0;
            self.held_at_pages = 0;
            self.warn_at_bytes = WARN_BYTES;
        }
        (self.pages, self.page_bytes) = (pages, page_bytes);
        let left = pages.saturating_sub(self.moved_pages());
        let long = pages * page_bytes >= settings.wal_checkpoint_bytes;
        // Every try costs the more the longer the log is, and one right after the other finds the same reader.
        let is_held = pages < self.held_at_pages + self.held_at_pages / 64;
        let overdue = pages * page_bytes >= settings.wal_limit_bytes && !is_held;
        if overdue {
            self.wait();
        } else if self.is_running() || pages * page_bytes < self.tried_at_pages * page_bytes + RETRY_BYTES {
            return Duty::Nothing;
        }
        // What the last pass found is known once it no longer runs.
        if self.is_broken() {
            return Duty::Nothing;
        }
        if overdue || (long && left * page_bytes <= FINISH_BYTES) {
            self.tried_at_pages = pages;
            return Duty::Finish;
        }
        if long || left * page_bytes >= settings.wal_step_bytes {
            self.tried_at_pages = pages;
            self.ask();
        }
        Duty::Nothing
    }

    /// What came of moving the rest: pages in the log and how many of them are moved.
    pub(super) fn finished(&mut self, outcome: rusqlite::Result<(u64, u64)>, settings: &JournalSettings) {
        self.finished += 1;
        match outcome {
            Ok((_, moved)) => {
                self.shared.succeeded();
                Moved { log: self.log, pages: moved as u32 }.store(&self.shared.moved);
                self.held_at_pages = if moved < self.pages { self.pages } else { 0 };
                let log_bytes = self.pages * self.page_bytes;
                if moved < self.pages && log_bytes >= self.warn_at_bytes {
                    self.warn_at_bytes = log_bytes.saturating_mul(2);
                    let (pages, limit_bytes) = (self.pages, settings.wal_limit_bytes);
                    tracing::warn!(pages, moved, limit_bytes, "a reader keeps the write-ahead log from starting over");
                }
            }
            Err(error) => self.shared.failed(&error),
        }
    }

    /// Whether the log was deleted.
    pub(super) fn is_nameless(&self) -> bool {
        self.shared.nameless.load(Ordering::Acquire)
    }

    /// What tells others whether the log must stay as it is.
    pub(super) fn condition(&self) -> Condition {
        Condition(Arc::clone(&self.shared))
    }

    /// Whether the log must stay as it is.
    pub(super) fn is_broken(&self) -> bool {
        self.shared.broken.load(Ordering::Acquire)
    }

    /// A commit that failed was made void, and what comes later is synced: only a new descriptor does not report it again.
    pub(super) fn made_good(&self) {
        self.shared.renewed.store(true, Ordering::Release);
    }

    /// Whether the log may begin anew now.
    pub(super) fn may_renew(&self) -> bool {
        // In this order: a pass says that it has failed before it ends.
        !self.is_running() && !self.is_broken()
    }

    /// Beginning the log anew failed.
    pub(super) fn renewal_failed(&self, error: &rusqlite::Error) {
        self.shared.failed(error);
    }

    /// Asks for a pass if anything is left to move.
    pub(super) fn when_idle(&mut self) {
        if self.pages > self.moved_pages() && !self.is_running() && !self.is_broken() {
            self.ask();
        }
    }

    /// Ends the thread and closes its connection.
    pub(super) fn close(&mut self) {
        self.request = None;
        self.shared.awaited.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic there has been printed already and there is nothing left to do.
            let _ = thread.join();
        }
    }

    /// Passes completed, by the thread and by the writer.
    pub(super) fn passes(&self) -> u64 {
        self.shared.passes.load(Ordering::Relaxed) + self.finished
    }

    fn ask(&self) {
        self.shared.running.store(true, Ordering::Release);
        let asked = self.request.as_ref().is_some_and(|request| request.try_send(self.log).is_ok());
        if !asked {
            self.shared.running.store(false, Ordering::Release);
        }
    }

    fn is_running(&self) -> bool {
        self.shared.running.load(Ordering::Acquire)
    }

    /// Waits until no pass is under way.
    pub(super) fn wait(&self) {
        self.shared.awaited.store(true, Ordering::Relaxed);
        while self.is_running() {
            // Only a hint: the thread may have said so for an earlier pass, or be gone.
            if let Err(RecvTimeoutError::Disconnected) = self.done.recv_timeout(Duration::from_millis(10)) {
                break;
            }
        }
        self.shared.awaited.store(false, Ordering::Relaxed);
    }

    fn moved_pages(&self) -> u64 {
        let moved = Moved::load(&self.shared.moved);
        if moved.log == self.log { u64::from(moved.pages) } else { 0 }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.close();
    }
}

fn run(mut connection: Connection, path: &Path, requests: &Receiver<u32>, finished: &Sender<()>, shared: &Shared) {
    for log in requests {
        let mut reopened = Ok(());
        if shared.renewed.swap(false, Ordering::AcqRel) {
            reopened = sql::open_checkpointer(path)
                .map(|opened| connection = opened)
                .inspect_err(|_| shared.renewed.store(true, Ordering::Release));
        }
        // SQLite syncs the file only in the pass that moves the last page, which is the writer's: what is
        // synced here does not wait for it there.
        let moved = reopened.and_then(|()| {
            let (_, moved) = passive(&connection)?;
            sync_file(&connection).map(|()| moved)
        });
        match moved {
            Ok(moved) => {
                Moved { log, pages: moved as u32 }.store(&shared.moved);
                shared.passes.fetch_add(1, Ordering::Relaxed);
                shared.succeeded();
            }
            Err(error) => {
                // On this connection a write may tell of it as well. First, for the process ends as soon as it knows.
                if is_failed_sync(&error) {
                    index::forget_moved(&connection);
                }
                shared.failed(&error);
            }
        }
        shared.running.store(false, Ordering::Release);
        let _ = finished.try_send(());
    }
}

/// Syncs the main file through SQLite's own descriptor (closing another one would drop SQLite's locks).
fn sync_file(connection: &Connection) -> rusqlite::Result<()> {
    // SAFETY: the method is that of this open file, which no other thread uses.
    layer::call_on_main_file(connection, |file, methods| unsafe {
        Some(methods.xSync?(file, ffi::SQLITE_SYNC_NORMAL | ffi::SQLITE_SYNC_DATAONLY))
    })
}

#[cfg(test)]
mod tests {
    use streamcast_faults::{Call, arm};

    use super::*;

    /// Has a `pass` fail to sync pages that count as moved, takes these from the file, and lets a reader be the last to close it.
    fn nothing_is_lost_by(open: fn(&Path) -> Connection, pass: fn(&Path, &Connection)) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let rows = |connection: &Connection| connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0));
        let writer = open(&path);
        let tables = "PRAGMA journal_mode = WAL; CREATE TABLE t (x); CREATE TABLE later (x); INSERT INTO t VALUES (1)";
        writer.execute_batch(tables).unwrap();
        let (mut on_disk, reader) = (std::fs::read(&path).unwrap(), Connection::open(&path).unwrap());
        reader.execute_batch("BEGIN").unwrap();
        assert_eq!(rows(&reader), Ok(1));
        // A pass ends before this, so that SQLite counts its pages as moved without a sync.
        writer.execute_batch("INSERT INTO later VALUES (1)").unwrap();
        passive(&writer).unwrap();
        reader.execute_batch("COMMIT").unwrap();
        let fault = arm(Call::Sync, &path, libc::EIO, 1);
        pass(&path, &writer);
        assert!(fault.has_struck());
        drop((fault, writer));
        on_disk.resize(std::fs::metadata(&path).unwrap().len() as usize, 0);
        std::fs::write(&path, on_disk).unwrap();
        drop(reader);
        assert_eq!(rows(&Connection::open(&path).unwrap()), Ok(1));
    }

    #[test]
    fn what_a_failed_sync_has_lost_is_moved_again_by_whoever_comes_next() {
        let journal = |path: &Path| sql::open_writer(path, &JournalSettings::default()).unwrap();
        nothing_is_lost_by(journal, |path, _| {
            let checkpointer = Checkpointer::start(path, &[]).unwrap();
            checkpointer.ask();
            checkpointer.wait();
        });
        nothing_is_lost_by(journal, |_, writer| drop(passive(writer)));
        nothing_is_lost_by(|path| index::open_database(path).unwrap(), |_, writer| drop(passive(writer)));
    }

    #[test]
    #[should_panic(expected = "the thread that moves the log has ended")]
    fn the_writer_does_not_go_on_without_the_thread() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        Connection::open(&path).unwrap().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let mut checkpointer = Checkpointer::start(&path, &[]).unwrap();
        assert_eq!(checkpointer.after_commit(1, 4096, &JournalSettings::default()), Duty::Nothing);
        // Without anybody who could ask for a pass it ends, as by a panic.
        checkpointer.request = None;
        while !checkpointer.thread.as_ref().unwrap().is_finished() {
            std::thread::yield_now();
        }
        checkpointer.after_commit(1, 4096, &JournalSettings::default());
    }
}
