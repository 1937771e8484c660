//! The lake of a data root: opened with the broker, which then has its rows moved in the background, or by a command on
//! a root that nobody serves.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{Archive, JobSender, RowReader, StreamRecord};
use streamcast_proto::schema::Predicate;
use streamcast_sys::telemetry::Telemetry;
use streamcast_table::UNKNOWN_STAMPS;
use streamcast_table::store::Store;
use streamcast_table::table::{Swept, Table};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::error::MoverError;
use super::repair::Asks;
use super::replay::LakeArchive;
use super::settings::LakeSettings;
use super::shared::Shared;
use super::stop::{self, TASK_GRACE, Unfinished};
use super::stream::{LakeStream, Moved};
use super::{
    acknowledge, background, clean, compact, evict, find, holes, in_step, publish, purge, recall, remains, repair,
    seal, tasks,
};
use crate::boxed::{boxed, boxed_local};
use crate::catalog::{Catalog, LogView};
use crate::life::Grounds;

/// How long the step that is under way may take when the work on a stream ends.
const STEP_PATIENCE: Duration = Duration::from_secs(10);

/// The lake of a data root. Its calls wait, so they belong on threads that may; none may come from its own tasks.
pub struct Lake {
    shared: Arc<Shared>,
    runtime: Option<Runtime>,
    stop: watch::Sender<bool>,
    /// The tasks of each stream, by its number in the journal.
    tasks: Mutex<Vec<(u32, Vec<JoinHandle<()>>)>>,
}

impl std::fmt::Debug for Lake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lake").field("root", &self.shared.root).finish_non_exhaustive()
    }
}

/// What [`Lake::flush`] came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flushed {
    /// Everything before this offset is in files.
    pub sealed_end: i64,
    /// Everything before this offset is in the table.
    pub published_end: i64,
    /// Rows that were sealed now.
    pub rows: u64,
}

impl Lake {
    /// Opens the catalog below the data root `root`, an absolute path whose lock the caller holds, beside the journal
    /// `journal`. Nothing moves yet.
    ///
    /// # Errors
    /// When the catalog cannot be opened or a thread cannot start.
    pub fn open(root: &Path, journal: &Path, settings: &LakeSettings) -> Result<Self, MoverError> {
        let shared = Arc::new(Shared::open(root, journal, settings)?);
        let runtime = background::start(&settings.cores, settings.shares_cores).map_err(|source| MoverError::Io {
            action: "start the threads of the lake below",
            path: root.to_owned(),
            source,
        })?;
        let (stop, _) = watch::channel(false);
        Ok(Self { shared, runtime: Some(runtime), stop, tasks: Mutex::default() })
    }

    /// Takes a stream into the lake, or takes it in anew when its log or its settings have changed. Files that a crash
    /// left of it are deleted, unless they can only be judged by a table that cannot be read: they wait. Where tasks
    /// follow, a bucket is left to them, so that nobody waits for it to be served. With [`Lake::start`] done, its rows begin
    /// to move.
    ///
    /// # Errors
    /// When the catalog or the journal refuses, or its columns have no form as a table.
    pub fn add(&self, stream: &LakeStream<'_>) -> Result<(), MoverError> {
        self.remove(stream.record.id);
        let moved = Arc::new(Moved::new(&self.shared, stream)?);
        let view = moved.view(&self.shared.catalog)?;
        in_step::check_catalog(&self.shared, &moved, stream.record)?;
        moved.counters.lake.saw(&seal::view_numbers(&view));
        seal::measure(&self.shared, &moved)?;
        self.block_on(async {
            in_step::check_table_first(&self.shared, &moved, stream.record).await?;
            // Those of a table on disk are compared together with it.
            if !moved.is_local() {
                in_step::check_left_over(&self.shared, &moved, stream.record.end_offset)?;
            }
            clean::sweep_here(&self.shared, &moved, Duration::ZERO, false).await?;
            let asks = if moved.has_tasks() && !moved.is_local() { Asks::Nobody } else { Asks::Table };
            // Neither a damaged table nor a full disk keeps a stream from being served: the task that merges tries again.
            // Nor does such a table refuse a command, unless a merge may have to be completed.
            let no_merge =
                || repair::left(&self.shared, &moved).is_ok_and(|left| left.iter().all(|it| it.file.is_none()));
            let may_wait = |error: &MoverError| match error {
                MoverError::Table(_) => moved.has_tasks() || no_merge(),
                _ => moved.has_tasks() && error.is_out_of_room(),
            };
            match repair::repair(&self.shared, &moved, asks).await {
                Err(error) if error.is_transient() || may_wait(&error) => {
                    tracing::warn!(stream = moved.name, %error, "what a crash left cannot be settled yet");
                    Ok(())
                }
                outcome => outcome.map(drop),
            }
        })?;
        in_step::tell_missing(&self.shared, &moved, &*moved.view(&self.shared.catalog)?);
        publish::look_at_lag(&self.shared, &moved)?;
        self.shared.streams.write().unwrap_or_else(PoisonError::into_inner).insert(moved.id, Arc::clone(&moved));
        if self.shared.jobs.get().is_some() {
            self.start_tasks(&moved);
        }
        Ok(())
    }

    /// Ends the work on a stream, when its current step is done. What is sealed and published stays as it is.
    pub fn remove(&self, stream: u32) {
        self.remove_by(stream, Instant::now() + STEP_PATIENCE);
    }

    fn remove_by(&self, stream: u32, deadline: Instant) {
        let moved = self.shared.streams.write().unwrap_or_else(PoisonError::into_inner).remove(&stream);
        let mut ending = Vec::new();
        if let Some(moved) = &moved {
            moved.stopped.store(true, SeqCst);
            moved.left.notify_waiters();
            ending.extend(moved.acknowledger.lock().unwrap_or_else(PoisonError::into_inner).take());
        }
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        ending.extend(tasks.extract_if(.., |(id, _)| *id == stream).flat_map(|(_, tasks)| tasks));
        drop(tasks);
        if !ending.is_empty() {
            self.block_on(stop::end(ending, deadline));
        }
        if let Some(moved) = moved.filter(|moved| moved.rewriting.try_lock().is_err()) {
            // The search of an erasure is no task. It lets go as soon as it sees that the stream has left.
            drop(self.block_on(async { tokio::time::timeout_at(deadline.into(), moved.rewriting.lock()).await }));
        }
        self.shared.cursors.close(stream);
    }

    /// As [`Lake::remove`], for a stream that may stay away for long: it is [flushed](Lake::flush) first, if its rows move by
    /// themselves, and what was erased is purged, for `patience` at most.
    ///
    /// # Errors
    /// As [`Lake::flush`], and [`MoverError::Silent`]. The work on it has ended nevertheless.
    pub fn leave(&self, stream: u32, patience: Duration) -> Result<(), MoverError> {
        let Some(moved) = self.shared.stream(stream) else { return Ok(()) };
        let flushed = match moved.settings.maintain {
            true => self.block_on(stop::unless_silent(&self.shared, &moved, self.flushing(&moved))).map(drop),
            false => Ok(()),
        };
        let is_silent = matches!(flushed, Err(MoverError::Silent { .. }));
        let within = |time| Instant::now() + if is_silent { Duration::ZERO } else { time };
        let purged_by = within(patience);
        // First, for no log is purged by two at once.
        self.remove_by(stream, within(STEP_PATIENCE));
        if moved.settings.purge {
            self.block_on(stop::finish_purging(&self.shared, &moved, purged_by));
        }
        match flushed {
            // It has only waited behind other work.
            Err(_) if is_silent && stop::is_finished(&self.shared, &moved)? => Ok(()),
            flushed => flushed,
        }
    }

    /// A change of a stream's document has failed, perhaps after it reached the bucket: that gets the data root's again.
    pub fn documents_may_differ(&self, stream: u32) {
        if let Some(moved) = self.shared.stream(stream) {
            moved.documents_may_differ();
        }
    }

    /// Has rows that are kept no longer cut off soon and not within the hour, after what is kept has changed.
    pub fn retain_soon(&self, stream: u32) {
        if let Some(moved) = self.shared.stream(stream) {
            moved.retain_due.store(true, Relaxed);
        }
    }

    /// Whether the directory of a stream is missing from the data root, with files whose rows are nowhere else.
    #[must_use]
    pub fn misses_files(&self, record: &StreamRecord) -> bool {
        let home = self.root().join(&record.name);
        let is_at_home = |path: &Path| path.starts_with(&home);
        !home.exists()
            && self.shared.catalog.logs_of(&record.name, &record.stream_id).any(|log| {
                log.files
                    .iter()
                    .any(|file| (!file.published || file.is_shared()) && file.path.as_deref().is_some_and(is_at_home))
            })
    }

    /// Where the table of a stream's current log was when that was last in the lake.
    #[must_use]
    pub fn table_of(&self, record: &StreamRecord) -> Option<String> {
        let view = self.shared.catalog.find(&record.name, &record.log).ok()?;
        view.is_of(&record.stream_id).then(|| view.location.clone())
    }

    /// The stamp of the first row of a stream's current log, in microseconds, as far as it can be told.
    #[must_use]
    pub fn first_ts_us(&self, record: &StreamRecord) -> Option<i64> {
        let view = self.shared.catalog.find(&record.name, &record.log).ok();
        let own = view.as_ref().filter(|view| view.is_of(&record.stream_id));
        if let Some(first) = own.and_then(|view| view.files.first()) {
            return (first.ts_us != UNKNOWN_STAMPS).then_some(first.ts_us.0);
        }
        let from = record.floor.unwrap_or(record.first_offset);
        if from >= record.end_offset {
            // After each new stream a reader would go through the definitions of all.
            return None;
        }
        let read = |reader: &RowReader| {
            let mut first = None;
            reader.rows(record.id, from, i64::MAX, |offset, ts_us, _| {
                first = Some((offset, ts_us));
                false
            })?;
            let Some((offset, ts_us)) = first else { return Ok(None) };
            // Earlier rows may be in files that an older catalog does not know, and the document keeps the stamp for good.
            Ok((reader.skipped_between(record.id, from, offset)? == offset.abs_diff(from)).then_some(ts_us))
        };
        self.shared.read(read).ok().flatten()
    }

    /// Begins to move rows of the streams whose settings say so. The writer is told what it may delete.
    pub fn start(&self, jobs: JobSender, telemetry: Arc<Telemetry>) {
        // A second start changes nothing.
        let _ = self.shared.telemetry.set(telemetry);
        let _ = self.shared.jobs.set(jobs);
        self.shared.tidy();
        for stream in self.shared.all() {
            self.start_tasks(&stream);
        }
    }

    /// What has left the journal, for the threads that read for replays.
    #[must_use]
    pub fn archive(&self) -> Arc<dyn Archive> {
        let handle = self.runtime.as_ref().map(|runtime| runtime.handle().clone());
        Arc::new(LakeArchive::new(Arc::clone(&self.shared), handle))
    }

    /// The catalog of files.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.shared.catalog
    }

    /// The stores of tables.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.shared.store
    }

    /// Bytes as Arrow that a row group may have, whatever is usual.
    #[must_use]
    pub fn max_row_group_bytes(&self) -> u64 {
        self.shared.max_row_group_bytes
    }

    /// Where its documents, files and tables are.
    #[must_use]
    pub fn grounds(&self) -> Grounds<'_> {
        self.shared.grounds()
    }

    /// The data root.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.shared.root
    }

    /// The files of a stream's current log.
    ///
    /// # Errors
    /// When the stream is not in the lake.
    pub fn view(&self, stream: &str) -> Result<Arc<LogView>, MoverError> {
        self.shared.named(stream)?.view(&self.shared.catalog)
    }

    /// The table of a stream's current log; `None` if nothing was published yet.
    ///
    /// # Errors
    /// When the stream is not in the lake or the table cannot be read.
    pub fn table(&self, stream: &str) -> Result<Option<Table>, MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async { Ok(Table::look(&self.shared.store, &stream.location).await?) })
    }

    /// Seals everything that is in the journal now, and publishes everything that is sealed and the holes. Where no writer runs,
    /// the journal keeps the rows until the caller deletes those before [`Flushed::sealed_end`].
    ///
    /// # Errors
    /// When the stream is not in the lake, or something could not be done; what was done is complete in itself.
    pub fn flush(&self, stream: &str) -> Result<Flushed, MoverError> {
        self.block_on(self.flushing(&self.shared.named(stream)?))
    }

    async fn flushing(&self, stream: &Arc<Moved>) -> Result<Flushed, MoverError> {
        let rows = seal::seal_all(&self.shared, stream, i64::MAX, true).await?;
        publish::publish(&self.shared, stream).await?;
        holes::publish_holes(&self.shared, stream).await?;
        let view = stream.view(&self.shared.catalog)?;
        Ok(Flushed { sealed_end: view.sealed_end, published_end: view.published_end, rows })
    }

    /// Makes sure, before a stream's document is changed, that the place of its tables is of no later time than the data root.
    ///
    /// # Errors
    /// When it is, or cannot be asked.
    pub fn check_copy(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(in_step::check_copy(&self.shared, &stream))
    }

    /// Makes sure that what counts as published is in the table, or waits to be published again.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn recall(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async { recall::find(&self.shared, &stream, &mut *stream.table.lock().await).await })
    }

    /// Makes sure that a table in a bucket has every file that counts as published and is here, or is to get it again: the copies
    /// of a log that ends are let go of. And that the catalog counts no file that a purge has taken out of the table.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn confirm(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async {
            let _rewriting = stream.rewriting.lock().await;
            purge::forget_emptied(&self.shared, &stream).await?;
            recall::confirm(&self.shared, &stream, i64::MAX).await
        })
    }

    /// Publishes everything that is sealed.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn publish(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(publish::publish(&self.shared, &stream))
    }

    /// Makes the table of a stream's current log, if [`Lake::recall`] has found none and nothing was published since.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn make_table(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async {
            let mut slot = stream.table.lock().await;
            if slot.is_none() {
                in_step::check_place(&self.shared, &stream).await?;
                publish::open(&self.shared, &stream, &mut slot).await?;
            }
            Ok(())
        })
    }

    /// Merges files until nothing is left to merge.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn compact(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async {
            while compact::compact(&self.shared, &stream).await? {}
            Ok(())
        })
    }

    /// Takes everything that is published out of the local tier, whatever the settings keep: replays read it no longer,
    /// unless the stream is declared with `replay_published`. Returns how many files left.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn evict(&self, stream: &str) -> Result<usize, MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(evict::evict_all(&self.shared, &stream))
    }

    /// Deletes what is due: states of the table that are too old, and files that nobody names any more.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn clean(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async {
            evict::evict_by_policy(&self.shared, &stream).await?;
            loop {
                match clean::empty_trash(&self.shared).await? {
                    clean::Emptied { refusal: Some(refusal), .. } => return Err(refusal.into()),
                    emptied if !emptied.more => break,
                    _ => {}
                }
            }
            clean::expire(&self.shared, &stream).await?;
            remains::clear(&self.shared, &stream).await;
            Ok(())
        })
    }

    /// Writes what the bucket lacks of a stream's documents, as a broker does after its start.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn complete_documents(&self, stream: &str) -> Result<(), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(holes::complete_documents(&self.shared, &stream))
    }

    /// Purges files of erased rows as far as it can be done now, and publishes which offsets hold none. Returns whether
    /// files that may hold such rows still wait to be deleted.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn purge(&self, stream: &str) -> Result<bool, MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(async {
            holes::publish_holes(&self.shared, &stream).await?;
            purge::purge(&self.shared, &stream, purge::Waiting::Look).await
        })
    }

    /// Waits until the rows of a stream below `end` are in its published table, `until` at the latest; `None` if the stream is not
    /// here. The rows have to be in the journal.
    pub fn published(
        &self,
        stream: u32,
        end: i64,
        until: Instant,
    ) -> Option<impl Future<Output = Result<(), MoverError>> + Send + 'static> {
        let moved = self.shared.stream(stream)?;
        let passing = self.runtime.as_ref()?.spawn(boxed(acknowledge::through(
            Arc::clone(&self.shared),
            moved,
            end,
            until.into(),
        )));
        Some(async { passing.await.unwrap_or_else(|error| Err(MoverError::Broken(error.to_string()))) })
    }

    /// Rows of a stream were erased: its files are purged soon. For a stream that is not here nothing happens.
    pub fn purge_soon(&self, stream: u32) {
        if let Some(stream) = self.shared.stream(stream) {
            stream.erased.notify_one();
        }
    }

    /// The latest erasure of a stream of whose rows, and of those of all erasures before it, nothing is left in files, as
    /// far as this process has found out.
    #[must_use]
    pub fn purged_through(&self, stream: u32) -> Option<i64> {
        let through = self.shared.stream(stream)?.purged_through.load(Relaxed);
        Some(through).filter(|through| *through != i64::MIN)
    }

    /// The offsets of matching rows of a stream that are not erased and that no replay gives, because they are in logs
    /// that are over or only in the table; ascending, and no more than `most` of them. Waits for the table's store.
    ///
    /// # Errors
    /// As [`Lake::flush`], and when a file is damaged.
    pub fn find_unreplayed(&self, stream: u32, filter: Arc<Predicate>, most: usize) -> Result<Vec<i64>, MoverError> {
        let stream = self.shared.stream(stream).ok_or_else(|| MoverError::Unknown(format!("number {stream}")))?;
        self.block_on(find::find(&self.shared, &stream, filter, most))
    }

    /// What all tasks share.
    #[cfg(test)]
    pub(super) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// A stream that is here.
    #[cfg(test)]
    pub(super) fn moved(&self, stream: &str) -> Arc<Moved> {
        self.shared.named(stream).expect("it is here")
    }

    /// Finds files that nothing refers to, in the table's store and here, and deletes them unless it is a dry run.
    ///
    /// # Errors
    /// As [`Lake::flush`].
    pub fn sweep(&self, stream: &str, dry_run: bool) -> Result<(Swept, Vec<PathBuf>), MoverError> {
        let stream = self.shared.named(stream)?;
        self.block_on(clean::sweep_all(&self.shared, &stream, dry_run))
    }

    /// The URIs of the files in the trash, of all streams, that would be deleted now.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub fn due_trash(&self) -> Result<Vec<String>, MoverError> {
        self.block_on(clean::due_trash(&self.shared))
    }

    /// Runs something on the lake's threads and waits for it.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        // Without a result the runtime's part is compiled once.
        let (future, mut outcome) = (boxed_local(future), None);
        self.runtime().block_on(boxed_local(async { outcome = Some(future.await) }));
        // panics: the runtime returns when the future is through.
        outcome.expect("a result")
    }

    fn runtime(&self) -> &Runtime {
        match &self.runtime {
            Some(runtime) => runtime,
            // panics: never, the runtime is only taken when the lake is dropped
            None => unreachable!("the lake is dropped"),
        }
    }

    /// Seals and publishes everything, purges what was erased, and ends all work, until `deadline` at the latest. The writer
    /// must have committed everything by now, and still run. Returns the streams whose rows are not in their tables.
    pub fn stop(&self, deadline: Instant) -> Vec<Unfinished> {
        for stream in self.shared.all() {
            stream.stopped.store(true, Relaxed);
        }
        self.stop.send_replace(true);
        let tasks = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        let unfinished = stop::finish_in_time(self.runtime().handle(), &self.shared, tasks, deadline);
        self.shared.close_readers();
        unfinished
    }

    fn start_tasks(&self, stream: &Arc<Moved>) {
        if !stream.has_tasks() {
            return;
        }
        if stream.documents_due.is_due() {
            // What the start has left to do in the bucket does not wait for the usual time.
            stream.erased.notify_one();
        }
        let Some(runtime) = &self.runtime else { return };
        let _entered = runtime.enter();
        let stop = self.stop.subscribe();
        let started = if stream.settings.maintain {
            tasks::start(&self.shared, stream, &stop)
        } else {
            vec![tasks::start_purging(&self.shared, stream, &stop)]
        };
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).push((stream.id, started));
    }
}

impl Drop for Lake {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        if let Some(runtime) = self.runtime.take() {
            // A merge may be under way; nobody waits for it, the next start deletes what it leaves.
            runtime.shutdown_timeout(TASK_GRACE);
        }
    }
}
