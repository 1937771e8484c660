//! Copies one stream into a backup, with optimistic concurrency control.
//!
//! An attempt lists the stream's Parquet files, and then reads everything else in one journal transaction. The files
//! are immutable, so together they are the stream at that commit, whatever happens afterwards. If the list and the
//! transaction do not fit together, or a listed file is deleted before it is copied, the attempt is repeated. Copied
//! files are kept across attempts, so each attempt has less to do.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_journal::{JournalRowReader, PublisherState};
use streamcast_proto::JournalStreamMetadata;
use streamcast_store::{StoreError, local_uri};
use streamcast_sys::{failpoint, now_us, remove_durable};
use streamcast_table::{
    IcebergTable, JsonToParquetWriter, ParquetSource, ParquetWriteOptions, TableLayout, read_data_file,
};

use super::error::BackupError;
use super::format::{
    BackupStreamState, HOLES_FILE, RECEIPTS_PREFIX, STATE_FILE, describes, logs, portable_metadata, stream_directory,
};
use super::manifest::{ManifestFile, ManifestStream, to_json};
use crate::TableMaintenanceService;
use crate::lifecycle::finish_log::layout;
use crate::metadata::{
    LiveLogMetadata, MetadataInitOptions, MetadataStore, OffsetHolesFile, StreamMetadata, files, initial_metadata,
};

/// Maximum number of attempts per stream.
const MAX_ATTEMPTS: u32 = 200;

/// Number of consecutive attempts that may fail for the same reason. Covers the steps of a migration or a deletion.
const MAX_IDENTICAL_ATTEMPTS: u32 = 50;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Arrow bytes at which a file of journal rows is finished.
const JOURNAL_FILE_BYTES: u64 = 256 << 20;

/// Maximum number of receipts per file.
const RECEIPTS_PER_FILE: usize = 16 << 10;

/// The reason that an attempt produced no copy.
enum AttemptFailure {
    /// The stream changed during the attempt, or is damaged.
    Inconsistent(String),
    Failed(BackupError),
}

impl<E: Into<BackupError>> From<E> for AttemptFailure {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// A Parquet file of the stream.
struct SourceFile {
    uri: String,
    /// Local copy of the file, which is tried first.
    path: Option<PathBuf>,
    start: i64,
    end: i64,
    size_bytes: u64,
}

/// A file in the backup, and the number of rows in it.
type WrittenFile = (ManifestFile, u64);

/// The copy of one stream.
pub(super) struct StreamCopy<'a> {
    lake: &'a TableMaintenanceService,
    reader: &'a JournalRowReader,
    stream: &'a str,
    directory: PathBuf,
    /// The Parquet files copied so far, by source URI.
    copies: HashMap<String, WrittenFile>,
    /// Number of files written so far, which makes their names unique.
    sequence: u64,
    report_bytes: &'a mut dyn FnMut(u64) -> Result<(), BackupError>,
}

impl<'a> StreamCopy<'a> {
    pub(super) fn new(
        lake: &'a TableMaintenanceService,
        reader: &'a JournalRowReader,
        backup: &Path,
        stream: &'a str,
        report_bytes: &'a mut dyn FnMut(u64) -> Result<(), BackupError>,
    ) -> Self {
        let directory = stream_directory(backup, stream);
        Self { lake, reader, stream, directory, copies: HashMap::new(), sequence: 0, report_bytes }
    }

    /// Copies the stream and returns its manifest entry, or `None` if the stream was deleted.
    pub(super) fn run(mut self) -> Result<Option<ManifestStream>, BackupError> {
        let (mut reason, mut identical) = (String::new(), 0);
        for _ in 0..MAX_ATTEMPTS {
            let Some((record, _)) = self.reader.stream(self.stream)? else {
                remove_durable(&self.directory, fs::remove_dir_all)
                    .map_err(BackupError::io("delete", &self.directory))?;
                return Ok(None);
            };
            match self.attempt(&record) {
                Ok(entry) => return self.delete_unlisted(&entry).map(|()| Some(entry)),
                // A deletion removes the stream's files in any order, so any error may result.
                Err(_) if self.reader.stream(self.stream)?.is_none_or(|(now, _)| now.id != record.id) => continue,
                Err(AttemptFailure::Failed(error)) => return Err(error),
                Err(AttemptFailure::Inconsistent(now)) if now == reason => identical += 1,
                Err(AttemptFailure::Inconsistent(now)) => (reason, identical) = (now, 1),
            }
            if identical == MAX_IDENTICAL_ATTEMPTS {
                break;
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(BackupError::StreamInconsistent { stream: self.stream.to_owned(), reason })
    }

    fn attempt(&mut self, record: &JournalStreamMetadata) -> Result<ManifestStream, AttemptFailure> {
        let metadata = self.read_metadata(record)?;
        let mut sources = Vec::new();
        for (log, end) in logs(&metadata) {
            let mut files = self.list_files(&metadata, &log, end)?;
            files.retain(|file| file.end > log.start_offset);
            sources.push((layout(self.stream, &log)?, files));
        }
        let sealed_end = sources.last().and_then(|(_, files)| files.last()).map_or(i64::MIN, |file| file.end);
        let (reader, mut written) = (self.reader, Vec::new());
        let (mut state, unsealed) = reader.in_snapshot(|| self.copy_journal(&metadata, sealed_end, &mut written))?;
        failpoint("backup: journal read");
        // Copy all other files before reporting a missing one, so that the next attempt is short.
        let mut missing = None;
        for (layout, files) in &sources {
            let mut names = Vec::new();
            for file in files {
                match self.copy_file(file, layout)? {
                    Some(copy) => {
                        names.push(copy.0.name.clone());
                        written.push(copy);
                    }
                    None => missing = missing.or(Some(&file.uri)),
                }
            }
            state.files.push(names);
        }
        if let Some(uri) = missing {
            return Err(AttemptFailure::Inconsistent(format!("file {uri} is missing")));
        }
        if let Some(live) = state.files.last_mut() {
            live.extend(unsealed);
        }
        written.push(self.write_file(STATE_FILE, &to_json(&state))?);
        let (files, rows): (Vec<_>, Vec<_>) = written.into_iter().unzip();
        Ok(ManifestStream { name: record.name.clone(), rows: rows.iter().sum(), end_offset: state.end_offset, files })
    }

    /// Reads the stream's metadata. A stream that was never served gets the metadata that it would start with.
    fn read_metadata(&self, record: &JournalStreamMetadata) -> Result<StreamMetadata, AttemptFailure> {
        match MetadataStore::read_local(self.lake.root(), self.stream)? {
            Some(current) => Ok(current.metadata),
            None if record.log == record.name => {
                Ok(initial_metadata(self.lake.root(), record, &MetadataInitOptions::default())?)
            }
            None => Err(AttemptFailure::Inconsistent("its metadata is missing".to_owned())),
        }
    }

    /// Lists the files of a log: the last log's from the catalog, and an earlier log's from its table.
    fn list_files(
        &self,
        metadata: &StreamMetadata,
        log: &LiveLogMetadata,
        end: Option<i64>,
    ) -> Result<Vec<SourceFile>, AttemptFailure> {
        if log.name == metadata.live_log.name {
            let view = self.lake.catalog().logs_of(self.stream, &metadata.stream_id).find(|view| view.name == log.name);
            let files = view.iter().flat_map(|view| &view.files).map(|file| {
                let (uri, path) = (file.uri.clone(), file.path.clone());
                SourceFile { uri, path, start: file.start, end: file.end, size_bytes: file.size_bytes }
            });
            return Ok(files.collect());
        }
        if end == Some(log.start_offset) {
            return Ok(Vec::new());
        }
        self.lake.block_on(async {
            let table = IcebergTable::open_for_read(self.lake.store(), &log.table()).await?;
            let mut table =
                table.ok_or_else(|| AttemptFailure::Inconsistent(format!("table {} is missing", log.table())))?;
            let files = table.files().await?.into_iter().map(|file| SourceFile {
                uri: file.uri,
                path: None,
                start: file.start,
                end: file.end,
                size_bytes: file.size_bytes,
            });
            Ok(files.collect())
        })
    }

    /// Copies the stream's part of the journal, including its rows from `sealed_end` on. Call this in a snapshot.
    /// Returns the state without its file lists, and the names of the files with those rows.
    fn copy_journal(
        &mut self,
        metadata: &StreamMetadata,
        sealed_end: i64,
        written: &mut Vec<WrittenFile>,
    ) -> Result<(BackupStreamState, Vec<String>), AttemptFailure> {
        let changed = || AttemptFailure::Inconsistent("its metadata, its files and the journal disagree".to_owned());
        let (record, last_ts_us) = self.reader.stream(self.stream)?.ok_or_else(changed)?;
        // Retention must not have removed a file before it was listed, nor a lifecycle operation have committed.
        if !describes(metadata, &record) || sealed_end > record.end_offset || self.read_metadata(&record)? != *metadata
        {
            return Err(changed());
        }
        let from = sealed_end.max(metadata.live_log.start_offset);
        let unsealed = self.copy_rows(&record, &metadata.live_log, from)?;
        let names = unsealed.iter().map(|(file, _)| file.name.clone()).collect();
        written.extend(unsealed);
        let (holes, erasures) = self.reader.holes(record.id)?;
        if !holes.is_empty() {
            let holes = OffsetHolesFile { stream_id: record.stream_id.clone(), holes, erasures };
            written.push(self.write_file(HOLES_FILE, holes.to_json().as_bytes())?);
        }
        let mut next = i64::MIN;
        loop {
            let receipts = self.reader.receipts(record.id, next..i64::MAX, RECEIPTS_PER_FILE, now_us())?;
            let Some(last) = receipts.last() else { break };
            next = last.first_offset + 1;
            written.push(self.write_file(&format!("{RECEIPTS_PREFIX}{next}.json"), &to_json(&receipts))?);
        }
        // A retirement deletes the marks after its commit point.
        let marks = if metadata.retirement.is_some() { Vec::new() } else { self.reader.marks(record.id, &[])? };
        let state = BackupStreamState {
            metadata: portable_metadata(metadata),
            exactly_once: record.exactly_once,
            end_offset: record.end_offset,
            last_ts_us,
            publishers: PublisherState { validator: self.reader.validator(record.id)?, marks, receipts: Vec::new() },
            files: Vec::new(),
        };
        Ok((state, names))
    }

    /// Writes the journal's rows from offset `from` on to Parquet files. Every later offset must be a row or a hole.
    fn copy_rows(
        &mut self,
        record: &JournalStreamMetadata,
        log: &LiveLogMetadata,
        from: i64,
    ) -> Result<Vec<WrittenFile>, AttemptFailure> {
        let (reader, layout) = (self.reader, layout(self.stream, log)?);
        let options =
            ParquetWriteOptions::new(&record.sort_by).with_max_row_group_bytes(self.lake.max_row_group_bytes());
        let (mut next, mut files) = (from, Vec::new());
        loop {
            let mut first = record.end_offset;
            reader.rows(record.id, next, record.end_offset, |offset, _, _| {
                first = offset;
                false
            })?;
            let check_rows = |from: i64, until: i64, rows: u64| {
                if from >= until || rows + reader.skipped_between(record.id, from, until)? == until.abs_diff(from) {
                    return Ok(());
                }
                let last = until - 1;
                Err(AttemptFailure::Inconsistent(format!("rows between offsets {from} and {last} are missing")))
            };
            check_rows(next, first, 0)?;
            if first == record.end_offset {
                return Ok(files);
            }
            let (mut writer, mut pushed) = (JsonToParquetWriter::create(&layout, &self.directory, &options)?, Ok(()));
            reader.rows(record.id, first, record.end_offset, |offset, ts_us, line| {
                pushed = writer.push(offset, ts_us, line);
                pushed.is_ok() && writer.bytes() < JOURNAL_FILE_BYTES
            })?;
            pushed?;
            let staged = writer.finish()?;
            let name = self.next_name(first, staged.file().end);
            let file = staged.persist(&name)?;
            check_rows(first, file.end, file.rows)?;
            files.push((self.checksum(&name)?, file.rows));
            next = file.end;
        }
    }

    /// Copies a Parquet file unless an earlier attempt did. Returns `None` if the file no longer exists.
    fn copy_file(&mut self, file: &SourceFile, layout: &TableLayout) -> Result<Option<WrittenFile>, BackupError> {
        if let Some(copy) = self.copies.get(&file.uri) {
            return Ok(Some(copy.clone()));
        }
        let name = self.next_name(file.start, file.end);
        let (path, store) = (self.directory.join(&name), self.lake.store());
        for uri in file.path.as_deref().map(local_uri).iter().chain([&file.uri]) {
            let size_bytes = match self.lake.block_on(store.download(uri, &path)) {
                Err(StoreError::NotFound { .. }) => continue,
                // The file was deleted during the download.
                Err(_) if matches!(self.lake.block_on(store.size(uri)), Ok(None)) => continue,
                copied => copied?,
            };
            let found = read_data_file(ParquetSource::from_path(&path)?, layout, uri).ok();
            let Some(found) =
                found.filter(|it| (it.start, it.end, size_bytes) == (file.start, file.end, file.size_bytes))
            else {
                let reason = format!("file {uri} is corrupt");
                return Err(BackupError::StreamInconsistent { stream: self.stream.to_owned(), reason });
            };
            let copy = (self.checksum(&name)?, found.rows);
            self.copies.insert(file.uri.clone(), copy.clone());
            return Ok(Some(copy));
        }
        Ok(None)
    }

    /// Returns an unused file name in the format of a sealed file.
    fn next_name(&mut self, start: i64, end: i64) -> String {
        self.sequence += 1;
        format!("{start}-{end}-{:08x}.parquet", self.sequence)
    }

    fn write_file(&mut self, name: &str, bytes: &[u8]) -> Result<WrittenFile, BackupError> {
        files::write(&self.directory.join(name), bytes)?;
        Ok((self.checksum(name)?, 0))
    }

    fn checksum(&mut self, name: &str) -> Result<ManifestFile, BackupError> {
        let entry =
            ManifestFile::of(&self.directory, name).map_err(BackupError::io("read", &self.directory.join(name)))?;
        (self.report_bytes)(entry.bytes)?;
        Ok(entry)
    }

    /// Deletes the files that only earlier attempts needed. They may hold rows that were erased since.
    fn delete_unlisted(&self, entry: &ManifestStream) -> Result<(), BackupError> {
        let listed: HashSet<&str> = entry.files.iter().map(|file| file.name.as_str()).collect();
        for name in files::list_names(&self.directory)?.iter().filter(|name| !listed.contains(name.as_str())) {
            files::delete(&self.directory.join(name))?;
        }
        Ok(())
    }
}
