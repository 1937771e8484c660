//! The catalog: changes in transactions, and the views that follow them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use rusqlite::{Connection, OptionalExtension as _, Params, Transaction, params};
use streamcast_sys::telemetry::now_us;
use streamcast_table::data_file::DataFile;
use streamcast_table::store::local_uri;

use super::database::Database;
use super::error::CatalogError;
use super::rows::{self, FILE_COLUMNS};
use super::sql::CATALOG_FILE;
use super::view::{LogId, LogView, Tier};

/// A file that comes into the catalog.
#[derive(Debug, Clone)]
pub struct NewFile {
    /// What is known of it; `uri` is where the table has it or will have it.
    pub file: DataFile,
    /// Where it is on this machine; `None` if only the table's store has it.
    pub path: Option<PathBuf>,
    /// Where it came from.
    pub tier: Tier,
    /// Whether replays read it as part of the local tier.
    pub local: bool,
    /// Whether the table has it.
    pub published: bool,
}

/// A file that was to be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// The log.
    pub log: LogId,
    /// Where its rows come from.
    pub tier: Tier,
    /// Where it is, if it is there.
    pub path: PathBuf,
    /// The offsets that it is for: those of the files that it is to replace.
    pub range: (i64, i64),
    /// What it holds, once it was complete and a table was about to be told of it.
    pub file: Option<DataFile>,
    /// When it was noted, in microseconds.
    pub created_us: i64,
    /// Whether an earlier process has noted it. The time does not tell: clocks are set back.
    pub is_inherited: bool,
}

/// All logs as they are now.
#[derive(Default)]
struct Views {
    by_id: HashMap<LogId, Arc<LogView>>,
    /// Their streams' names: a start asks for the logs of each of thousands.
    by_stream: BTreeSet<(String, LogId)>,
}

/// The open catalog. Shared by all tasks of a process; the data root's lock keeps other processes away.
pub struct Catalog {
    pub(super) root: PathBuf,
    database: Mutex<Database>,
    logs: RwLock<Views>,
    writer_epoch: u64,
    /// The files that were noted when it was opened.
    inherited: HashSet<PathBuf>,
}

impl std::fmt::Debug for Catalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalog").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Catalog {
    /// Opens the catalog below the data root `root`, an absolute path, and begins a new writer epoch.
    ///
    /// # Errors
    /// When SQLite refuses, or the file is of something else.
    pub fn open(root: &Path) -> Result<Self, CatalogError> {
        let mut database = Database::open(root.join(CATALOG_FILE))?;
        let action = "begin a writer epoch";
        let number = |connection: &Connection, sql| connection.query_row(sql, [now_us() / 1000], |row| row.get(0));
        let sql = "UPDATE meta SET writer_epoch = max(writer_epoch + 1, ?1) RETURNING writer_epoch";
        let epoch: i64 = match database.write(action, |transaction| number(transaction, sql)) {
            // What is there can be read nevertheless, and the clock sees to it that whoever comes next has a higher one.
            Err(error) if error.is_out_of_room() => {
                tracing::warn!(%error, "a writer epoch is not recorded");
                database.read(action, |connection| number(connection, "SELECT max(writer_epoch + 1, ?1) FROM meta"))?
            }
            epoch => epoch?,
        };
        let mut catalog = Self {
            root: root.to_owned(),
            database: Mutex::new(database),
            logs: RwLock::default(),
            writer_epoch: epoch.max(0) as u64,
            inherited: HashSet::new(),
        };
        catalog.load()?;
        catalog.inherited = catalog.intents()?.into_iter().map(|intent| intent.path).collect();
        Ok(catalog)
    }

    /// Grows with every opening, here or elsewhere, because it is the time of it in milliseconds if that is higher: tells
    /// commits of this process from those of one before.
    #[must_use]
    pub fn writer_epoch(&self) -> u64 {
        self.writer_epoch
    }

    /// A log as it is now.
    #[must_use]
    pub fn log(&self, id: LogId) -> Option<Arc<LogView>> {
        self.logs.read().unwrap_or_else(|poisoned| poisoned.into_inner()).by_id.get(&id).cloned()
    }

    /// The logs of a stream as they are now, oldest first.
    #[must_use]
    pub fn logs(&self, stream: &str) -> Vec<Arc<LogView>> {
        let logs = self.logs.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let ids = logs.by_stream.range((stream.to_owned(), LogId(i64::MIN))..).take_while(|(name, _)| name == stream);
        let mut found: Vec<_> = ids.filter_map(|(_, id)| logs.by_id.get(id)).cloned().collect();
        found.sort_by_key(|log| (log.start_offset, log.id));
        found
    }

    /// Those of them that the stream with this id has, and not another of its name.
    pub fn logs_of(&self, stream: &str, stream_id: &str) -> impl Iterator<Item = Arc<LogView>> {
        self.logs(stream).into_iter().filter(move |log| log.is_of(stream_id))
    }

    /// A log of a stream by name.
    ///
    /// # Errors
    /// When there is none.
    pub fn find(&self, stream: &str, log: &str) -> Result<Arc<LogView>, CatalogError> {
        let found = self.logs(stream).into_iter().find(|view| view.name == log);
        found.ok_or_else(|| CatalogError::NoLog { stream: stream.to_owned(), log: log.to_owned() })
    }

    /// Notes that a file is going to be written at `path`, so that it can be deleted if nothing comes of it.
    ///
    /// # Errors
    /// When SQLite refuses or the path is not UTF-8.
    pub fn intend(&self, log: LogId, tier: Tier, path: &Path, range: (i64, i64)) -> Result<(), CatalogError> {
        let relative = self.relative(path)?;
        let sql = "INSERT OR REPLACE INTO intents (path, log, tier, start_offset, end_offset, created_us)
                   VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        let values = params![relative, log.0, tier.as_str(), range.0, range.1, now_us()];
        self.execute("note a file", sql, values)
    }

    /// Notes what is in the file at `path` before a table is told to take it for those of its range.
    ///
    /// # Errors
    /// When SQLite refuses or the path is not UTF-8.
    pub fn describe_intent(&self, path: &Path, file: &DataFile) -> Result<(), CatalogError> {
        let relative = self.relative(path)?;
        let sql = "UPDATE intents SET description = ?2 WHERE path = ?1";
        let values = params![relative, rows::description(file)];
        self.execute("describe a file", sql, values)
    }

    /// Nothing came of the file at `path`, which is deleted.
    ///
    /// # Errors
    /// When SQLite refuses or the path is not UTF-8.
    pub fn forget_intent(&self, path: &Path) -> Result<(), CatalogError> {
        let relative = self.relative(path)?;
        self.execute("forget a file", "DELETE FROM intents WHERE path = ?1", [relative])
    }

    /// Files that were to be written, oldest first.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn intents(&self) -> Result<Vec<Intent>, CatalogError> {
        self.lock().read("read noted files", |connection| {
            let mut statement = connection.prepare_cached(
                "SELECT log, tier, path, description, created_us, start_offset, end_offset FROM intents
                          ORDER BY created_us",
            )?;
            let rows = statement.query_map([], |row| {
                let path = rows::absolute(&self.root, row.get_ref(2)?.as_str()?);
                let description: Option<String> = row.get(3)?;
                Ok(Intent {
                    log: LogId(row.get(0)?),
                    tier: Tier::parse(row.get_ref(1)?.as_str()?),
                    is_inherited: self.inherited.contains(&path),
                    path,
                    file: description.as_deref().and_then(rows::parse_description),
                    created_us: row.get(4)?,
                    range: (row.get(5)?, row.get(6)?),
                })
            })?;
            rows.collect()
        })
    }

    /// Adds files at the end of a log. Their notes are done with.
    ///
    /// # Errors
    /// When SQLite refuses, or a file begins before the end of what is sealed.
    pub fn append(&self, log: LogId, files: &[NewFile]) -> Result<Arc<LogView>, CatalogError> {
        let view = self.log(log);
        let mut end = view.as_ref().map_or(i64::MIN, |view| view.sealed_end);
        for NewFile { file, .. } in files {
            if file.start < end || file.end <= file.start {
                let name = view.as_ref().map_or_else(String::new, |view| view.name.clone());
                let why = format!("everything before {end} is sealed");
                return Err(CatalogError::Misfit { log: name, start: file.start, end: file.end, why });
            }
            end = file.end;
        }
        self.change(log, files.iter().map(|new| new.file.start), "record sealed files", |transaction| {
            for new in files {
                self.insert(transaction, log, new)?;
            }
            transaction
                .execute("UPDATE logs SET sealed_end = max(sealed_end, ?2) WHERE id = ?1", params![log.0, end])?;
            if let Some(published) = files.iter().filter(|new| new.published).map(|new| new.file.end).max() {
                raise_published(transaction, log, published)?;
            }
            Ok(())
        })
    }

    /// Puts `new`, which follow each other, in the place of the files within `range`. What these leave behind is
    /// deleted from `due_us` on, but for files that the table had: those go when the table lets go of them.
    ///
    /// # Errors
    /// When SQLite refuses, or files reach over the ends of the range.
    pub fn replace(
        &self,
        log: LogId,
        range: (i64, i64),
        new: &[NewFile],
        due_us: i64,
    ) -> Result<Arc<LogView>, CatalogError> {
        let Some(view) = self.log(log) else {
            return Err(CatalogError::NoLog { stream: String::new(), log: format!("{}", log.0) });
        };
        let (start, end) = range;
        let old: Vec<_> = view.files.iter().filter(|file| file.end > start && file.start < end).cloned().collect();
        let inside = |from: i64, until: i64| from >= start && until <= end;
        if old.is_empty()
            || !old.iter().all(|file| inside(file.start, file.end))
            || !new.iter().all(|new| inside(new.file.start, new.file.end))
        {
            let why = "it does not replace whole files".to_owned();
            return Err(CatalogError::Misfit { log: view.name.clone(), start, end, why });
        }
        self.change(log, [start, end], "replace files", |transaction| {
            for file in &old {
                if let Some(path) = file.path.as_deref().filter(|_| !(file.published && file.is_shared())) {
                    discard(transaction, log, &local_uri(path), due_us)?;
                }
                let sql = "DELETE FROM files WHERE log = ?1 AND start_offset = ?2";
                transaction.execute(sql, params![log.0, file.start])?;
            }
            new.iter().try_for_each(|new| self.insert(transaction, log, new))
        })
    }

    /// The table has the files that begin at `starts`, and everything before `published_end`.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn mark_published(&self, log: LogId, starts: &[i64], published_end: i64) -> Result<Arc<LogView>, CatalogError> {
        self.change(log, starts.iter().copied(), "mark files as published", |transaction| {
            let mut statement = transaction.prepare_cached(
                "UPDATE files SET published = 1, description = NULL WHERE log = ?1 AND start_offset = ?2",
            )?;
            for start in starts {
                statement.execute(params![log.0, start])?;
            }
            raise_published(transaction, log, published_end)
        })
    }

    /// No offset before `end` holds a row that is not in the table: what lies behind the last file was left out for ever.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn leave_out(&self, log: LogId, end: i64) -> Result<Arc<LogView>, CatalogError> {
        self.change(log, [], "record offsets that are left out", |transaction| {
            transaction
                .execute("UPDATE logs SET sealed_end = max(sealed_end, ?2) WHERE id = ?1", params![log.0, end])?;
            raise_published(transaction, log, end)
        })
    }

    /// The table does not have `files`, by their starts, which count as published: they wait for it again.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn recall(&self, log: LogId, files: &[(i64, DataFile)]) -> Result<Arc<LogView>, CatalogError> {
        self.change(log, files.iter().map(|(start, _)| *start), "mark files as waiting", |transaction| {
            let sql = "UPDATE files SET published = 0, description = ?3 WHERE log = ?1 AND start_offset = ?2";
            for (start, file) in files {
                transaction.execute(sql, params![log.0, start, rows::description(file)])?;
            }
            let end = files.iter().map(|(start, _)| *start).min().unwrap_or(i64::MAX);
            let sql = "UPDATE logs SET published_end = min(published_end, ?2) WHERE id = ?1";
            transaction.execute(sql, params![log.0, end]).map(|_| ())
        })
    }

    /// The files that begin at `starts`, all of them published, leave the local tier; copies that the table does not
    /// name are deleted from `due_us` on.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn leave_local(&self, log: LogId, starts: &[i64], due_us: i64) -> Result<Arc<LogView>, CatalogError> {
        let view = self.log(log);
        let files = view.iter().flat_map(|view| &view.files);
        let named: HashSet<_> = starts.iter().collect();
        let leaving: Vec<_> = files.filter(|file| file.published && named.contains(&file.start)).cloned().collect();
        self.change(log, starts.iter().copied(), "evict local files", |transaction| {
            for file in &leaving {
                let mut kept = file.path.as_deref();
                if let Some(path) = kept.filter(|_| !file.is_shared()) {
                    discard(transaction, log, &local_uri(path), due_us)?;
                    kept = None;
                }
                transaction.execute(
                    "UPDATE files SET local = 0, path = ?3 WHERE log = ?1 AND start_offset = ?2",
                    params![log.0, file.start, kept.and_then(|path| rows::relative(&self.root, path))],
                )?;
            }
            Ok(())
        })
    }

    /// Files of a log that have left the table, for good: those that begin at `starts`. Their notes go, too.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn remove_files(&self, log: LogId, starts: &[i64]) -> Result<Arc<LogView>, CatalogError> {
        self.change(log, starts.iter().copied(), "remove files", |transaction| {
            let sql = "DELETE FROM files WHERE log = ?1 AND start_offset = ?2";
            let mut statement = transaction.prepare_cached(sql)?;
            starts.iter().try_for_each(|start| statement.execute(params![log.0, start]).map(|_| ()))
        })
    }

    /// Everything about the files that begin at `starts` that a manifest needs, in that order. A file whose
    /// description was forgotten, because a manifest has it, is left out.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn data_files(&self, log: LogId, starts: &[i64]) -> Result<Vec<DataFile>, CatalogError> {
        self.lock().read("read files", |connection| {
            let sql = "SELECT description FROM files WHERE log = ?1 AND start_offset = ?2";
            let mut statement = connection.prepare_cached(sql)?;
            let mut files = Vec::with_capacity(starts.len());
            for start in starts {
                let text: Option<Option<String>> =
                    statement.query_row(params![log.0, start], |row| row.get(0)).optional()?;
                files.extend(text.flatten().as_deref().and_then(rows::parse_description));
            }
            Ok(files)
        })
    }

    /// The database. Views are exchanged while it is held, and so in the order of their changes.
    pub(super) fn lock(&self) -> MutexGuard<'_, Database> {
        self.database.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A change of one statement that no view shows.
    pub(super) fn execute(&self, action: &'static str, sql: &str, values: impl Params) -> Result<(), CatalogError> {
        self.lock().write(action, |transaction| transaction.execute(sql, values).map(drop))
    }

    /// A change of a log, and of no files but those that begin from the lowest to the highest of `starts`. Only these are read again:
    /// a log may have tens of thousands, and a dozen seals a second.
    fn change(
        &self,
        log: LogId,
        starts: impl IntoIterator<Item = i64>,
        action: &'static str,
        change: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<()>,
    ) -> Result<Arc<LogView>, CatalogError> {
        let mut database = self.lock();
        let (low, high) = starts.into_iter().fold((i64::MAX, i64::MIN), |(low, high), at| (at.min(low), at.max(high)));
        // Read before the commit: after it nothing may fail.
        let mut view = database.write(action, |transaction| {
            change(transaction).and_then(|()| self.view_within(transaction, log, (low, high)))
        })?;
        if let Some(old) = self.log(log) {
            let (before, rest) = old.files.split_at(old.files.partition_point(|file| file.start < low));
            view.files = [before, &view.files, &rest[rest.partition_point(|file| file.start <= high)..]].concat();
        }
        Ok(self.show(view))
    }

    fn insert(&self, transaction: &Transaction<'_>, log: LogId, new: &NewFile) -> rusqlite::Result<()> {
        let NewFile { file, path, tier, local, published } = new;
        if let Some(path) = path {
            // A restore that is repeated finds the copies of the one before, which may have been given up meanwhile.
            transaction.prepare_cached("DELETE FROM trash WHERE uri = ?1")?.execute([local_uri(path)])?;
        }
        let path = path.as_deref().and_then(|path| rows::relative(&self.root, path));
        transaction
            .prepare_cached(
                "INSERT INTO files (log, start_offset, end_offset, row_count, size_bytes, min_ts_us, max_ts_us, uri,
                                    path, local, published, tier, created_us, description)
                 VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14)",
            )?
            .execute(params![
                log.0,
                file.start,
                file.end,
                file.rows as i64,
                file.size_bytes as i64,
                file.ts_us.0,
                file.ts_us.1,
                file.uri,
                path,
                local,
                published,
                tier.as_str(),
                now_us(),
                (!published).then(|| rows::description(file)),
            ])?;
        transaction.execute("DELETE FROM intents WHERE path = ?1", [path])?;
        Ok(())
    }

    fn relative<'a>(&self, path: &'a Path) -> Result<&'a str, CatalogError> {
        rows::relative(&self.root, path).ok_or_else(|| CatalogError::NotUtf8(path.to_owned()))
    }

    fn load(&self) -> Result<(), CatalogError> {
        self.lock().read("read the logs", |connection| {
            let mut statement = connection.prepare("SELECT id FROM logs")?;
            for id in statement.query_map([], |row| row.get(0))? {
                self.show(self.view(connection, LogId(id?))?);
            }
            Ok(())
        })
    }

    /// A log that is recorded no more is not found from here on.
    pub(super) fn forget_view(&self, log: LogId) {
        let mut logs = self.logs.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(view) = logs.by_id.remove(&log) {
            logs.by_stream.remove(&(view.stream.clone(), log));
        }
    }

    /// Puts a view in the place of the one before.
    pub(super) fn show(&self, view: LogView) -> Arc<LogView> {
        let view = Arc::new(view);
        let mut logs = self.logs.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        if logs.by_id.insert(view.id, Arc::clone(&view)).is_none() {
            logs.by_stream.insert((view.stream.clone(), view.id));
        }
        view
    }

    /// Reads a log.
    pub(super) fn view(&self, connection: &Connection, log: LogId) -> rusqlite::Result<LogView> {
        self.view_within(connection, log, (i64::MIN, i64::MAX))
    }

    /// Reads a log with the files that begin from one offset to another, both included.
    fn view_within(&self, connection: &Connection, log: LogId, (low, high): (i64, i64)) -> rusqlite::Result<LogView> {
        let mut view = connection
            .prepare_cached(
                "SELECT stream, stream_id, name, location, start_offset, sealed_end, published_end FROM logs
                     WHERE id = ?1",
            )?
            .query_row([log.0], |row| {
                Ok(LogView {
                    id: log,
                    stream: row.get(0)?,
                    stream_id: row.get(1)?,
                    name: row.get(2)?,
                    location: row.get(3)?,
                    start_offset: row.get(4)?,
                    sealed_end: row.get(5)?,
                    published_end: row.get(6)?,
                    files: Vec::new(),
                })
            })?;
        let sql = format!(
            "SELECT {FILE_COLUMNS} FROM files WHERE log = ?1 AND start_offset BETWEEN ?2 AND ?3 ORDER BY start_offset"
        );
        let mut statement = connection.prepare_cached(&sql)?;
        let files = statement.query_map([log.0, low, high], |row| rows::read_file(&self.root, row).map(Arc::new))?;
        view.files = files.collect::<rusqlite::Result<_>>()?;
        Ok(view)
    }
}

fn raise_published(transaction: &Transaction<'_>, log: LogId, end: i64) -> rusqlite::Result<()> {
    let sql = "UPDATE logs SET published_end = max(published_end, ?2) WHERE id = ?1";
    transaction.execute(sql, params![log.0, end]).map(|_| ())
}

/// Notes that something is to be deleted.
pub(super) fn discard(transaction: &Transaction<'_>, log: LogId, uri: &str, due_us: i64) -> rusqlite::Result<()> {
    transaction
        .prepare_cached("INSERT OR REPLACE INTO trash (uri, log, due_us) VALUES (?1, ?2, ?3)")?
        .execute(params![uri, log.0, due_us])
        .map(|_| ())
}
