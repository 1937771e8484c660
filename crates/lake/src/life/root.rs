//! A data root that no broker serves, as the commands work on it: one step at a time, each waited for.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use streamcast_journal::{self, JOURNAL_FILE, Journal, JournalError, JournalSettings, LOCK_FILE, Lost, RowReader};
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::name::check_durable_name;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::Layout;

use super::error::LifeError;
use super::estate::Estate;
use super::ingest::{self, Load, LoadError, Loaded, Loading, Target};
use super::loss::{GivenUp, mend};
use super::migrate::{Migrated, migrate};
use super::moving::{LakeMoving, add};
use super::restore::{Restored, Wanted, restore};
use super::retain::{Passed, preview, retain, retention_pass};
use super::retire::{retire, revive};
use super::{finish, plan, reconcile};
use crate::catalog::CATALOG_FILE;
use crate::documents::{
    Current, Declared, Document, Documents, LiveLog, Retirement, check_same, default_prefix, ensure, first_document,
};
use crate::mover::{Lake, LakeSettings, MoverSettings};

/// What is in a published table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// Its rows.
    pub rows: u64,
    /// The offset after the last of them.
    pub end: i64,
}

/// What is chosen for a stream, as far as it is not recorded.
#[derive(Debug, Clone, Default)]
pub struct Chosen {
    /// Where its tables are to be, as in [`Declared::published`]. It counts for a stream that was made and never served.
    pub published: Option<String>,
    /// How its rows move.
    pub moving: MoverSettings,
}

/// What is to do so that a stream has the columns and the order that are declared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outstanding {
    /// It has them. What a crash may have left to do in its bucket is done when it is served.
    Nothing,
    /// It has them, and a crash may have cut off the migration that gave them to it.
    Completion,
    /// It has others.
    NewLog,
}

/// A data root, held for this process alone.
pub struct Root {
    pub(super) root: PathBuf,
    pub(super) lake: Arc<Lake>,
    moving: LakeMoving,
    /// Dropped after all that holds the lake: while that has a reader open, commits stay in the write-ahead log.
    pub(super) journal: Journal,
    streams: BTreeMap<String, Chosen>,
    others: MoverSettings,
}

impl std::fmt::Debug for Root {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Root {
    /// Takes the data root for this process, and does what a crash left to do.
    ///
    /// # Errors
    /// When a broker has it, or something in it cannot be read or written.
    pub fn open(root: &Path, settings: &LakeSettings) -> Result<Self, LifeError> {
        let mut opened = Self::over(streamcast_journal::open(root, JournalSettings::default())?, settings)?;
        reconcile::follow_files(&opened.root, opened.lake.catalog(), &mut opened.journal)?;
        Ok(opened)
    }

    /// Takes a data root whose journal may have lost commits, for [`Root::accept_loss`] and nothing else.
    ///
    /// # Errors
    /// As [`Root::open`], and when the journal is damaged besides.
    pub fn open_as_it_is(root: &Path, settings: &LakeSettings) -> Result<Self, LifeError> {
        let journal = streamcast_journal::open_as_it_is(root, JournalSettings::default())?;
        journal.check_whole()?;
        Self::over(journal, settings)
    }

    fn over(mut journal: Journal, settings: &LakeSettings) -> Result<Self, LifeError> {
        let root = journal.root().to_owned();
        reconcile::reconcile(&root, &mut journal)?;
        let lake = Arc::new(Lake::open(&root, journal.path(), settings)?);
        let moving = LakeMoving(Arc::clone(&lake));
        Ok(Self { root, lake, moving, journal, streams: BTreeMap::new(), others: MoverSettings::default() })
    }

    /// Goes on without what the journal has lost, one stream after the other, and tells of each. Doing it again changes nothing.
    ///
    /// # Errors
    /// When the catalog has lost commits, too, or something cannot be read or written.
    pub fn accept_loss(mut self, tell: &mut dyn FnMut(&GivenUp)) -> Result<(), LifeError> {
        for lost in self.lost()? {
            let (record, current) = self.find(&lost.name)?;
            let (holes, _) = RowReader::open(self.journal.path())?.holes(record.id)?;
            let (mended, given_up) =
                self.with(async |estate| mend(estate.grounds, (&record, &current), (&lost, holes)).await)?;
            self.journal.mend(record.id, &mended)?;
            tell(&given_up);
            if current.document.retirement.is_none()
                && let Err(error) = self.publish_through(&lost.name, given_up.next_offset)
            {
                tracing::warn!(%error, stream = lost.name, "rows are published when the stream is served");
            }
        }
        Ok(())
    }

    /// The streams of which the journal knows that it has lost commits, and those of which only files tell.
    fn lost(&self) -> Result<Vec<Lost>, LifeError> {
        let mut lost = self.journal.lost()?;
        for record in self.journal.streams() {
            let log = self.lake.catalog().find(&record.name, &record.log);
            if log.is_ok_and(|log| reconcile::is_of_later_journal(&log, &record))
                && lost.iter().all(|lost| lost.name != record.name)
            {
                lost.push(Lost {
                    stream: record.id,
                    name: record.name,
                    first: record.end_offset,
                    end: record.end_offset,
                });
            }
        }
        Ok(lost)
    }

    /// Publishes all rows of a stream, so that the hole behind them, up to `end`, is not counted as rows that wait.
    fn publish_through(&mut self, stream: &str, end: i64) -> Result<(), LifeError> {
        self.publish_all(stream)?;
        self.lake.catalog().leave_out(self.lake.view(stream)?.id, end)?;
        Ok(())
    }

    /// Its journal, to look at.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Its files and tables.
    #[must_use]
    pub fn lake(&self) -> &Lake {
        &self.lake
    }

    /// Says what is chosen for streams by name, and how the rows of all others move.
    #[must_use]
    pub fn choosing(mut self, streams: BTreeMap<String, Chosen>, others: MoverSettings) -> Self {
        (self.streams, self.others) = (streams, others);
        self
    }

    /// As [`migrate`].
    ///
    /// # Errors
    /// As there.
    pub fn migrate(
        &mut self,
        stream: &str,
        schema: &Schema,
        sort_by: Option<&[String]>,
    ) -> Result<Migrated, LifeError> {
        self.outstanding(stream, schema, sort_by)?;
        self.change(stream, |root| root.with(async |estate| migrate(estate, stream, schema, sort_by).await))
    }

    /// What [`Root::migrate`] has to do for a stream before that is served.
    ///
    /// # Errors
    /// As there, but for what a bucket may refuse.
    pub fn outstanding(
        &self,
        stream: &str,
        schema: &Schema,
        sort_by: Option<&[String]>,
    ) -> Result<Outstanding, LifeError> {
        let (record, document) = self.look(stream)?;
        if plan::migration(&document, schema, sort_by, record.end_offset)?.is_some() {
            Layout::of_new_log(schema)?;
            return Ok(Outstanding::NewLog);
        }
        let is_complete = document.has_copy(&self.root) || self.document(stream)?.is_none();
        Ok(if is_complete { Outstanding::Nothing } else { Outstanding::Completion })
    }

    /// As [`retire`].
    ///
    /// # Errors
    /// As there.
    pub fn retire(&mut self, stream: &str) -> Result<Retirement, LifeError> {
        self.change(stream, |root| {
            let retirement = root.with(async |estate| retire(estate, stream).await)?;
            // The table has everything, and replays read it from there.
            root.lake.evict(stream)?;
            Ok(retirement)
        })
    }

    /// As [`revive`].
    ///
    /// # Errors
    /// As there.
    pub fn revive(&mut self, stream: &str) -> Result<LiveLog, LifeError> {
        if self.untouched(stream)?.is_some() {
            return Err(LifeError::NotRetired { stream: stream.to_owned() });
        }
        self.change(stream, |root| root.with(async |estate| revive(estate, stream).await))
    }

    /// As [`restore`].
    ///
    /// # Errors
    /// As there, for a name or a data root that no durable stream may have, and while a stream of that name is being deleted.
    pub fn restore(&mut self, wanted: &Wanted<'_>) -> Result<Restored, LifeError> {
        // The journal and the next start would tell, when the tables have been taken from their owner.
        check_durable_name(wanted.stream).map_err(JournalError::from)?;
        default_prefix(&self.root, wanted.stream, wanted.stream)?;
        let deleted = self.journal.recorded()?.deleted;
        if deleted.iter().any(|deleted| deleted.name == wanted.stream && deleted.purged_us.is_none()) {
            return Err(LifeError::Deleting { stream: wanted.stream.to_owned() });
        }
        self.with(async |estate| restore(estate, wanted).await)
    }

    /// Deletes a data root again that was made for something that failed. One with anything in it stays, and so does what
    /// cannot be deleted: it is an empty data root.
    pub fn unmake(self) {
        let Self { root, lake, journal, moving, .. } = self;
        // Their files are closed; the journal's lock is held until all of them are gone.
        drop((lake, moving));
        let ours = |name: &OsStr| {
            let is_of = |file: &str| name.to_str().and_then(|name| name.strip_prefix(file));
            let database = is_of(JOURNAL_FILE).or_else(|| is_of(CATALOG_FILE));
            name == LOCK_FILE || database.is_some_and(|rest| matches!(rest, "" | "-wal" | "-shm"))
        };
        let Ok(entries) = fs::read_dir(&root).and_then(Iterator::collect::<io::Result<Vec<_>>>) else { return };
        if journal.streams().is_empty() && entries.iter().all(|entry| ours(&entry.file_name())) {
            let deleted = entries.iter().try_for_each(|entry| fs::remove_file(entry.path()));
            if let Err(error) = deleted.and_then(|()| fs::remove_dir(&root)) {
                tracing::debug!(%error, root = %root.display(), "an empty data root stays");
            }
        }
    }

    /// As [`retain`].
    ///
    /// # Errors
    /// As there.
    pub fn retain(&mut self, stream: &str, window_us: Option<i64>) -> Result<(), LifeError> {
        self.change(stream, |root| {
            root.with(async |estate| retain(&estate.grounds.documents(stream), stream, window_us).await)
        })
    }

    /// What a retention pass would do now, under `window_us` or what is set.
    ///
    /// # Errors
    /// As [`retention_pass`], and when there is no such stream.
    pub fn preview_retention(&mut self, stream: &str, window_us: Option<Option<i64>>) -> Result<Passed, LifeError> {
        if self.untouched(stream)?.is_some() {
            return Ok(Passed::Nothing);
        }
        self.with(async |estate| preview(estate.grounds, stream, window_us, now_us()).await)
    }

    /// One retention pass over a stream; see [`retention_pass`].
    ///
    /// # Errors
    /// As there.
    pub fn retention_pass(&mut self, stream: &str) -> Result<Passed, LifeError> {
        self.with(async |estate| retention_pass(estate.grounds, stream, now_us()).await)
    }

    /// Moves every row of a stream into its published table; with `evict` nothing of them stays anywhere else.
    ///
    /// # Errors
    /// When the stream is not there, is retired, which has moved its rows, or rows cannot be moved.
    pub fn flush(&mut self, stream: &str, evict: bool) -> Result<Published, LifeError> {
        self.publish_all(stream)?;
        // Whoever asks for this is about to read the table, also of a log without rows.
        self.lake.make_table(stream)?;
        if evict {
            self.lake.evict(stream)?;
        }
        let log = self.lake.view(stream)?;
        Ok(Published { rows: log.rows(), end: log.published_end })
    }

    /// Publishes what the table of a stream lacks.
    fn publish_all(&mut self, stream: &str) -> Result<(), LifeError> {
        let (record, current) = self.add(stream)?;
        if current.document.retirement.is_some() {
            return Err(LifeError::NothingToFlush { stream: stream.to_owned() });
        }
        self.lake.recall(stream)?;
        self.empty_journal(&record)
    }

    /// Moves what the journal has of a stream into its table, and completes the documents beside that.
    fn empty_journal(&mut self, record: &StreamRecord) -> Result<(), LifeError> {
        let flushed = self.lake.flush(&record.name)?;
        self.journal.evict(record.id, flushed.sealed_end)?;
        Ok(self.lake.complete_documents(&record.name)?)
    }

    /// Loads files into a stream; their rows follow those that are there. `progress` is told now and then.
    ///
    /// # Errors
    /// When the stream is not there or retired, a source does not fit, or something cannot be read or written; the
    /// error says what is loaded nevertheless.
    pub fn ingest(&mut self, load: &Load<'_>, progress: &mut dyn FnMut(Loading)) -> Result<Loaded, LoadError> {
        let (_, document) = self.look(load.stream)?;
        if document.retirement.is_some() {
            return Err(LifeError::Retired { stream: load.stream.to_owned() }.into());
        }
        let layout = finish::layout(load.stream, &document.live_log)?;
        let bytes_total = ingest::check(load, &layout)?;
        let (record, current) = self.add(load.stream)?;
        let live = &current.document.live_log;
        // Files follow each other in offsets, so what is in the journal goes first.
        self.empty_journal(&record)?;
        let log = self.lake.view(load.stream)?;
        let target = Target {
            root: &self.root,
            catalog: self.lake.catalog(),
            store: self.lake.store(),
            log: &log,
            live,
            layout: &layout,
            max_row_group_bytes: self.lake.max_row_group_bytes(),
            file_bytes: self.mover_settings(load.stream).target_compact_bytes,
            end: record.end_offset,
            last_ts_us: self.journal.last_ts_us(record.id).unwrap_or(0),
        };
        let journal = &mut self.journal;
        let mut committed = |end, ts_us| Ok(journal.advance(record.id, end, ts_us).map(|_| ())?);
        let loaded = ingest::run(&target, load, bytes_total, &mut committed, progress)?;
        // Anew, with the end as it is now: the table records what is given out.
        let published = self.add(load.stream).and_then(|_| Ok(self.lake.publish(load.stream)?));
        published.map_err(|error| LoadError { loaded: Some(loaded), cause: Box::new(error) })?;
        Ok(loaded)
    }

    /// A stream's record and document. A stream that was made and never served gets its first document now.
    pub(super) fn find(&self, stream: &str) -> Result<(StreamRecord, Current), LifeError> {
        let missing = || LifeError::NoStream { stream: stream.to_owned() };
        let record = self.journal.record(stream).cloned().ok_or_else(missing)?;
        let mut current = self.document(stream)?;
        if current.is_none() {
            ensure(&self.root, &record, &self.declared(&record))?;
            current = self.document(stream)?;
        }
        let current = current.ok_or_else(missing)?;
        check_same(&current, &record)?;
        Ok((record, current))
    }

    /// The same of a stream that has neither a row nor a document yet, without writing one: that would settle where its tables are.
    pub(super) fn untouched(&self, stream: &str) -> Result<Option<(StreamRecord, Document)>, LifeError> {
        match self.journal.record(stream).filter(|record| record.end_offset == record.first_offset) {
            Some(record) if self.document(stream)?.is_none() => {
                Ok(Some((record.clone(), first_document(&self.root, record, &self.declared(record))?)))
            }
            _ => Ok(None),
        }
    }

    /// One or the other, for what may still be refused.
    fn look(&self, stream: &str) -> Result<(StreamRecord, Document), LifeError> {
        self.untouched(stream)?
            .map_or_else(|| self.find(stream).map(|(record, current)| (record, current.document)), Ok)
    }

    fn declared(&self, record: &StreamRecord) -> Declared<'_> {
        Declared {
            published: self.streams.get(&record.name).and_then(|chosen| chosen.published.as_deref()),
            table: self.lake.table_of(record),
            first_ts_us: self.lake.first_ts_us(record),
            misses_files: self.lake.misses_files(record),
            bucket: Some(Arc::new(self.lake.store().clone())),
        }
    }

    /// The document of a stream, if it has one.
    pub(super) fn document(&self, stream: &str) -> Result<Option<Current>, LifeError> {
        Ok(Documents::read_home(&self.root, stream)?)
    }

    /// Takes a stream into the lake, so that its rows can be moved.
    pub(super) fn add(&self, stream: &str) -> Result<(StreamRecord, Current), LifeError> {
        let (record, current) = self.find(stream)?;
        add(&self.lake, &record, &current.document.live_log, self.mover_settings(stream), false)?;
        Ok((record, current))
    }

    fn mover_settings(&self, stream: &str) -> &MoverSettings {
        self.streams.get(stream).map_or(&self.others, |chosen| &chosen.moving)
    }

    /// Has `work` change a stream's document, which replaces the copy beside its tables. An error says so if the change holds.
    fn change<T>(
        &mut self,
        stream: &str,
        work: impl FnOnce(&mut Self) -> Result<T, LifeError>,
    ) -> Result<T, LifeError> {
        let (_, before) = self.add(stream)?;
        self.lake.check_copy(stream)?;
        let state = |Current { document, .. }| (document.live_log.name, document.retirement, document.retention);
        work(self).map_err(|cause| match self.document(stream) {
            Ok(Some(now)) if state(now.clone()) != state(before) => {
                LifeError::Incomplete { stream: stream.to_owned(), cause: Box::new(cause) }
            }
            _ => cause,
        })
    }

    fn with<T>(&mut self, work: impl AsyncFnOnce(&mut Estate<'_>) -> Result<T, LifeError>) -> Result<T, LifeError> {
        let mut estate = Estate { grounds: self.lake.grounds(), ledger: &mut self.journal, moving: &self.moving };
        self.lake.block_on(work(&mut estate))
    }
}
