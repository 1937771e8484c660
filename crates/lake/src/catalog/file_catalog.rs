//! [`ParquetFileCatalog`]: transactional updates of the catalog and the in-memory views derived from them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use rusqlite::{Connection, OptionalExtension as _, Params, Transaction, params};
use streamcast_store::local_uri;
use streamcast_sys::now_us;
use streamcast_table::DataFile;

use super::connection::CatalogConnection;
use super::error::CatalogError;
use super::log_view::{LogFileListView, LogId, ParquetFileOrigin};
use super::row_mapping;
use super::row_mapping::FILE_COLUMNS;
use super::schema::CATALOG_FILE;

/// A Parquet file to add to the catalog.
#[derive(Debug, Clone)]
pub(crate) struct NewParquetFileEntry {
    /// Offsets, size and statistics. `uri` is the file's current or future location in the Iceberg table.
    pub file: DataFile,
    /// Local path, or `None` if the file exists only in the table's store.
    pub path: Option<PathBuf>,
    /// Operation that produced the file.
    pub tier: ParquetFileOrigin,
    /// Whether the file is in the local tier, which replays read by default.
    pub local: bool,
    /// Whether the file is committed to the Iceberg table.
    pub published: bool,
}

/// Record written before a Parquet file gets its final name, so that crash recovery can complete or delete the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileWriteIntent {
    /// Log the file belongs to.
    pub log: LogId,
    /// Operation that produces the file.
    pub tier: ParquetFileOrigin,
    /// Final local path. The file may not exist yet.
    pub path: PathBuf,
    /// Half-open range of row offsets that the new Parquet file holds or, for a compaction or purge, replaces.
    pub range: (i64, i64),
    /// File statistics, set once the file is complete and about to be committed to the Iceberg table.
    pub file: Option<DataFile>,
    /// Creation time of the intent, in Unix microseconds.
    pub created_us: i64,
    /// Whether an earlier process recorded the intent. Not derived from `created_us`, because the clock can step back.
    pub from_previous_process: bool,
}

/// In-memory cache of the current view of every log.
#[derive(Default)]
struct LogFileListCache {
    by_id: HashMap<LogId, Arc<LogFileListView>>,
    /// Index by stream name. Startup looks up the logs of each of thousands of streams.
    by_stream: BTreeSet<(String, LogId)>,
}

/// SQLite catalog of each log's Parquet files, write intents and trash.
///
/// One instance is shared by all tasks. The data root lock excludes other processes.
pub struct ParquetFileCatalog {
    pub(super) root: PathBuf,
    database: Mutex<CatalogConnection>,
    logs: RwLock<LogFileListCache>,
    /// Paths of the write intents that existed when the catalog was opened.
    inherited_intents: HashSet<PathBuf>,
}

impl std::fmt::Debug for ParquetFileCatalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalog").field("root", &self.root).finish_non_exhaustive()
    }
}

impl ParquetFileCatalog {
    /// Opens or creates the catalog in the data root `root` (an absolute path).
    ///
    /// # Errors
    /// Fails if SQLite fails, or if the file is not a catalog of a supported format.
    pub(crate) fn open(root: &Path) -> Result<Self, CatalogError> {
        let mut database = CatalogConnection::open(root.join(CATALOG_FILE))?;
        database.reserve_wal_space();
        let mut catalog = Self {
            root: root.to_owned(),
            database: Mutex::new(database),
            logs: RwLock::default(),
            inherited_intents: HashSet::new(),
        };
        catalog.load()?;
        catalog.inherited_intents = catalog.intents()?.into_iter().map(|intent| intent.path).collect();
        Ok(catalog)
    }

    /// Returns the current view of a log.
    #[must_use]
    pub(crate) fn log(&self, id: LogId) -> Option<Arc<LogFileListView>> {
        self.logs.read().unwrap_or_else(|poisoned| poisoned.into_inner()).by_id.get(&id).cloned()
    }

    /// Returns the current views of all logs recorded under a stream name, oldest first.
    #[must_use]
    pub(crate) fn logs(&self, stream: &str) -> Vec<Arc<LogFileListView>> {
        let logs = self.logs.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let ids = logs.by_stream.range((stream.to_owned(), LogId(i64::MIN))..).take_while(|(name, _)| name == stream);
        let mut found: Vec<_> = ids.filter_map(|(_, id)| logs.by_id.get(id)).cloned().collect();
        found.sort_by_key(|log| (log.start_offset, log.id));
        found
    }

    /// Whether more than `count` stream names have a log.
    pub(crate) fn has_more_streams_than(&self, count: usize) -> bool {
        let logs = self.logs.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut previous = None;
        logs.by_stream.iter().filter(|(name, _)| previous.replace(name) != Some(name)).nth(count).is_some()
    }

    /// Returns the logs of the stream with this name and UUID, excluding those of an earlier stream with the same name.
    pub fn logs_of(&self, stream: &str, stream_id: &str) -> impl Iterator<Item = Arc<LogFileListView>> {
        self.logs(stream).into_iter().filter(move |log| log.belongs_to(stream_id))
    }

    /// Looks up a log by stream name and log name.
    ///
    /// # Errors
    /// [`CatalogError::LogNotFound`] if the catalog has no such log.
    pub(crate) fn find(&self, stream: &str, log: &str) -> Result<Arc<LogFileListView>, CatalogError> {
        let found = self.logs(stream).into_iter().find(|view| view.name == log);
        found.ok_or_else(|| CatalogError::LogNotFound { stream: stream.to_owned(), log: log.to_owned() })
    }

    /// Records a write intent for `path`, so that crash recovery can delete the file if it is never added to the
    /// catalog.
    ///
    /// # Errors
    /// Fails if SQLite fails or the path is not UTF-8.
    pub(crate) fn record_intent(
        &self,
        log: LogId,
        tier: ParquetFileOrigin,
        path: &Path,
        range: (i64, i64),
    ) -> Result<(), CatalogError> {
        let relative = self.stored_path(path)?;
        let sql = "INSERT OR REPLACE INTO intents (path, log, tier, start_offset, end_offset, created_us)
                   VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        let values = params![relative, log.0, tier.as_str(), range.0, range.1, now_us()];
        self.execute("record a write intent", sql, values)
    }

    /// Stores the file's statistics in its write intent. Call this before the table commit that makes the file replace
    /// its inputs.
    ///
    /// # Errors
    /// Fails if SQLite fails or the path is not UTF-8.
    pub(crate) fn describe_intent(&self, path: &Path, file: &DataFile) -> Result<(), CatalogError> {
        let relative = self.stored_path(path)?;
        let sql = "UPDATE intents SET description = ?2 WHERE path = ?1";
        let values = params![relative, row_mapping::encode_description(file)];
        self.execute("update a write intent", sql, values)
    }

    /// Removes the write intent for `path` without adding the file to the catalog.
    ///
    /// # Errors
    /// Fails if SQLite fails or the path is not UTF-8.
    pub(crate) fn remove_intent(&self, path: &Path) -> Result<(), CatalogError> {
        let relative = self.stored_path(path)?;
        self.execute("remove a write intent", "DELETE FROM intents WHERE path = ?1", [relative])
    }

    /// Returns the pending write intents of all logs, oldest first.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn intents(&self) -> Result<Vec<FileWriteIntent>, CatalogError> {
        self.lock().read("read write intents", |connection| {
            let mut statement = connection.prepare_cached(
                "SELECT log, tier, path, description, created_us, start_offset, end_offset FROM intents
                          ORDER BY created_us",
            )?;
            let rows = statement.query_map([], |row| {
                let path = row_mapping::absolute_path(&self.root, row.get_ref(2)?.as_str()?);
                let description: Option<String> = row.get(3)?;
                Ok(FileWriteIntent {
                    log: LogId(row.get(0)?),
                    tier: ParquetFileOrigin::parse(row.get_ref(1)?.as_str()?),
                    from_previous_process: self.inherited_intents.contains(&path),
                    path,
                    file: description.as_deref().and_then(row_mapping::decode_description),
                    created_us: row.get(4)?,
                    range: (row.get(5)?, row.get(6)?),
                })
            })?;
            rows.collect()
        })
    }

    /// Appends files to a log, advances its sealed offset and removes the files' write intents.
    ///
    /// # Errors
    /// Fails if SQLite fails, or if a file is empty or starts below the sealed offset.
    pub(crate) fn append(
        &self,
        log: LogId,
        files: &[NewParquetFileEntry],
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        let view = self.log(log);
        let mut end = view.as_ref().map_or(i64::MIN, |view| view.sealed_end);
        for NewParquetFileEntry { file, .. } in files {
            if file.start < end || file.end <= file.start {
                let name = view.as_ref().map_or_else(String::new, |view| view.name.clone());
                let reason = format!("offsets below {end} are already sealed");
                return Err(CatalogError::InvalidFileRange { log: name, start: file.start, end: file.end, reason });
            }
            end = file.end;
        }
        self.update_log(log, files.iter().map(|new| new.file.start), "record sealed files", |transaction| {
            for new in files {
                self.insert(transaction, log, new)?;
            }
            transaction
                .execute("UPDATE logs SET sealed_end = max(sealed_end, ?2) WHERE id = ?1", params![log.0, end])?;
            if let Some(published) = files.iter().filter(|new| new.published).map(|new| new.file.end).max() {
                advance_published_end(transaction, log, published)?;
            }
            Ok(())
        })
    }

    /// Replaces the files in the half-open offset `range` with `new`, which must be in offset order.
    ///
    /// The old local files move to the trash and are deleted from `due_us` on. Files that the Iceberg table references
    /// in place are left to snapshot expiry.
    ///
    /// # Errors
    /// Fails if SQLite fails or a file crosses a boundary of `range`.
    pub(crate) fn replace(
        &self,
        log: LogId,
        range: (i64, i64),
        new: &[NewParquetFileEntry],
        due_us: i64,
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        let Some(view) = self.log(log) else {
            return Err(CatalogError::LogNotFound { stream: String::new(), log: format!("{}", log.0) });
        };
        let (start, end) = range;
        let old: Vec<_> = view.files.iter().filter(|file| file.end > start && file.start < end).cloned().collect();
        let inside = |from: i64, until: i64| from >= start && until <= end;
        if old.is_empty()
            || !old.iter().all(|file| inside(file.start, file.end))
            || !new.iter().all(|new| inside(new.file.start, new.file.end))
        {
            let reason = "the range does not align with file boundaries".to_owned();
            return Err(CatalogError::InvalidFileRange { log: view.name.clone(), start, end, reason });
        }
        self.update_log(log, [start, end], "replace files", |transaction| {
            for file in &old {
                if let Some(path) = file.path.as_deref().filter(|_| !(file.published && file.is_in_local_table())) {
                    insert_trash(transaction, log, &local_uri(path), due_us)?;
                }
                let sql = "DELETE FROM files WHERE log = ?1 AND start_offset = ?2";
                transaction.execute(sql, params![log.0, file.start])?;
            }
            new.iter().try_for_each(|new| self.insert(transaction, log, new))
        })
    }

    /// Marks the files with the start offsets `starts` as published and advances the published offset to
    /// `published_end`.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn mark_published(
        &self,
        log: LogId,
        starts: &[i64],
        published_end: i64,
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        self.update_log(log, starts.iter().copied(), "mark files as published", |transaction| {
            let mut statement = transaction.prepare_cached(
                "UPDATE files SET published = 1, description = NULL WHERE log = ?1 AND start_offset = ?2",
            )?;
            for start in starts {
                statement.execute(params![log.0, start])?;
            }
            advance_published_end(transaction, log, published_end)
        })
    }

    /// Advances the sealed and published offsets to `end`, over offsets that will never be assigned to rows.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn skip_to_offset(&self, log: LogId, end: i64) -> Result<Arc<LogFileListView>, CatalogError> {
        self.update_log(log, [], "record skipped offsets", |transaction| {
            transaction
                .execute("UPDATE logs SET sealed_end = max(sealed_end, ?2) WHERE id = ?1", params![log.0, end])?;
            advance_published_end(transaction, log, end)
        })
    }

    /// Marks published files as unpublished, because the Iceberg table no longer contains them. `files` pairs each
    /// start offset with the file's statistics.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn mark_unpublished(
        &self,
        log: LogId,
        files: &[(i64, DataFile)],
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        self.update_log(log, files.iter().map(|(start, _)| *start), "mark files as unpublished", |transaction| {
            let sql = "UPDATE files SET published = 0, description = ?3 WHERE log = ?1 AND start_offset = ?2";
            for (start, file) in files {
                transaction.execute(sql, params![log.0, start, row_mapping::encode_description(file)])?;
            }
            let end = files.iter().map(|(start, _)| *start).min().unwrap_or(i64::MAX);
            let sql = "UPDATE logs SET published_end = min(published_end, ?2) WHERE id = ?1";
            transaction.execute(sql, params![log.0, end]).map(|_| ())
        })
    }

    /// Evicts the published files with the start offsets `starts` from the local tier. Local copies of files in a
    /// bucket are deleted from `due_us` on.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn evict_local(
        &self,
        log: LogId,
        starts: &[i64],
        due_us: i64,
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        let view = self.log(log);
        let files = view.iter().flat_map(|view| &view.files);
        let named: HashSet<_> = starts.iter().collect();
        let leaving: Vec<_> = files.filter(|file| file.published && named.contains(&file.start)).cloned().collect();
        self.update_log(log, starts.iter().copied(), "evict local files", |transaction| {
            for file in &leaving {
                let mut kept = file.path.as_deref();
                if let Some(path) = kept.filter(|_| !file.is_in_local_table()) {
                    insert_trash(transaction, log, &local_uri(path), due_us)?;
                    kept = None;
                }
                transaction.execute(
                    "UPDATE files SET local = 0, path = ?3 WHERE log = ?1 AND start_offset = ?2",
                    params![log.0, file.start, kept.and_then(|path| row_mapping::relative_path(&self.root, path))],
                )?;
            }
            Ok(())
        })
    }

    /// Removes the entries of the files with the start offsets `starts`, when retention deletes them from the table.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn remove_files(&self, log: LogId, starts: &[i64]) -> Result<Arc<LogFileListView>, CatalogError> {
        self.update_log(log, starts.iter().copied(), "remove files", |transaction| {
            let sql = "DELETE FROM files WHERE log = ?1 AND start_offset = ?2";
            let mut statement = transaction.prepare_cached(sql)?;
            starts.iter().try_for_each(|start| statement.execute(params![log.0, start]).map(|_| ()))
        })
    }

    /// Returns the statistics of the files with the start offsets `starts`, in that order. Published files are omitted:
    /// only the Iceberg manifest keeps their statistics.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn data_files(&self, log: LogId, starts: &[i64]) -> Result<Vec<DataFile>, CatalogError> {
        self.lock().read("read files", |connection| {
            let sql = "SELECT description FROM files WHERE log = ?1 AND start_offset = ?2";
            let mut statement = connection.prepare_cached(sql)?;
            let mut files = Vec::with_capacity(starts.len());
            for start in starts {
                let text: Option<Option<String>> =
                    statement.query_row(params![log.0, start], |row| row.get(0)).optional()?;
                files.extend(text.flatten().as_deref().and_then(row_mapping::decode_description));
            }
            Ok(files)
        })
    }

    /// Locks the connection. Views are replaced under this lock, so they change in commit order.
    pub(super) fn lock(&self) -> MutexGuard<'_, CatalogConnection> {
        self.database.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Runs a single write statement that does not affect any log view.
    pub(super) fn execute(&self, action: &'static str, sql: &str, values: impl Params) -> Result<(), CatalogError> {
        self.lock().write(action, |transaction| transaction.execute(sql, values).map(drop))
    }

    /// Runs a transaction that changes only files starting between the minimum and maximum of `starts`, and updates the
    /// log's view. Only those files are reloaded: a log can have tens of thousands of files and a dozen seals per
    /// second.
    fn update_log(
        &self,
        log: LogId,
        starts: impl IntoIterator<Item = i64>,
        action: &'static str,
        update_log: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<()>,
    ) -> Result<Arc<LogFileListView>, CatalogError> {
        let mut database = self.lock();
        let (low, high) = starts.into_iter().fold((i64::MAX, i64::MIN), |(low, high), at| (at.min(low), at.max(high)));
        // Reload the log's in-memory file list inside the transaction, so that no read error can leave the list
        // outdated after the commit.
        let mut view = database.write(action, |transaction| {
            update_log(transaction).and_then(|()| self.load_view_range(transaction, log, (low, high)))
        })?;
        if let Some(old) = self.log(log) {
            let (before, rest) = old.files.split_at(old.files.partition_point(|file| file.start < low));
            view.files = [before, &view.files, &rest[rest.partition_point(|file| file.start <= high)..]].concat();
        }
        Ok(self.install_view(view))
    }

    fn insert(&self, transaction: &Transaction<'_>, log: LogId, new: &NewParquetFileEntry) -> rusqlite::Result<()> {
        let NewParquetFileEntry { file, path, tier, local, published } = new;
        if let Some(path) = path {
            // Cancel any scheduled deletion of the file being added: a repeated restore reuses the files that the
            // previous attempt downloaded, and those may be in the trash by now.
            transaction.prepare_cached("DELETE FROM trash WHERE uri = ?1")?.execute([local_uri(path)])?;
        }
        let path = path.as_deref().and_then(|path| row_mapping::relative_path(&self.root, path));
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
                (!published).then(|| row_mapping::encode_description(file)),
            ])?;
        transaction.execute("DELETE FROM intents WHERE path = ?1", [path])?;
        Ok(())
    }

    fn stored_path<'a>(&self, path: &'a Path) -> Result<&'a str, CatalogError> {
        row_mapping::relative_path(&self.root, path).ok_or_else(|| CatalogError::NonUtf8Path(path.to_owned()))
    }

    fn load(&self) -> Result<(), CatalogError> {
        self.lock().read("read the logs", |connection| {
            let mut statement = connection.prepare("SELECT id FROM logs")?;
            for id in statement.query_map([], |row| row.get(0))? {
                self.install_view(self.load_view(connection, LogId(id?))?);
            }
            Ok(())
        })
    }

    /// Drops the cached view of a log that was removed from the database.
    pub(super) fn remove_view(&self, log: LogId) {
        let mut logs = self.logs.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(view) = logs.by_id.remove(&log) {
            logs.by_stream.remove(&(view.stream.clone(), log));
        }
    }

    /// Replaces the cached view of a log.
    pub(super) fn install_view(&self, view: LogFileListView) -> Arc<LogFileListView> {
        let view = Arc::new(view);
        let mut logs = self.logs.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        if logs.by_id.insert(view.id, Arc::clone(&view)).is_none() {
            logs.by_stream.insert((view.stream.clone(), view.id));
        }
        view
    }

    /// Loads a log and all its files from the database.
    pub(super) fn load_view(&self, connection: &Connection, log: LogId) -> rusqlite::Result<LogFileListView> {
        self.load_view_range(connection, log, (i64::MIN, i64::MAX))
    }

    /// Loads a log with the files whose start offsets are in `low..=high`.
    fn load_view_range(
        &self,
        connection: &Connection,
        log: LogId,
        (low, high): (i64, i64),
    ) -> rusqlite::Result<LogFileListView> {
        let mut view = connection
            .prepare_cached(
                "SELECT stream, stream_id, name, location, start_offset, sealed_end, published_end FROM logs
                     WHERE id = ?1",
            )?
            .query_row([log.0], |row| {
                Ok(LogFileListView {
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
        let files =
            statement.query_map([log.0, low, high], |row| row_mapping::file_from_row(&self.root, row).map(Arc::new))?;
        view.files = files.collect::<rusqlite::Result<_>>()?;
        Ok(view)
    }
}

fn advance_published_end(transaction: &Transaction<'_>, log: LogId, end: i64) -> rusqlite::Result<()> {
    let sql = "UPDATE logs SET published_end = max(published_end, ?2) WHERE id = ?1";
    transaction.execute(sql, params![log.0, end]).map(|_| ())
}

/// Schedules the file at `uri` for deletion from `due_us` on.
pub(super) fn insert_trash(transaction: &Transaction<'_>, log: LogId, uri: &str, due_us: i64) -> rusqlite::Result<()> {
    transaction
        .prepare_cached("INSERT OR REPLACE INTO trash (uri, log, due_us) VALUES (?1, ?2, ?3)")?
        .execute(params![uri, log.0, due_us])
        .map(|_| ())
}
