//! Copies one stream into a backup, with optimistic concurrency control.
//!
//! An attempt lists the stream's Parquet files, and then reads everything else in one journal transaction. The files
//! are immutable, so together they are the stream at that commit, whatever happens afterwards. If the list and the
//! transaction do not fit together, or a listed file is deleted before it is copied, the attempt is repeated. Copied
//! files are kept across attempts, so each attempt has less to do.
//!
//! Every copy is decoded, and rewritten if it holds rows that were erased or had expired at that commit.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_columnar::TableLayout;
use streamcast_journal::{JournalRowReader, PublisherState};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_store::{StoreError, local_uri};
use streamcast_sys::{failpoint, now_us, remove_durable};
use streamcast_table::{
    DataFile, FileNameFormat, IcebergTable, JsonToParquetWriter, LiveLogMetadata, OffsetHolesFile, ParquetSource,
    ParquetWriteOptions, StreamMetadata, read_offset_ranges, rewrite_without_rows,
};

use super::error::BackupError;
use super::format::{
    BackupStreamState, HOLES_FILE, RECEIPTS_PREFIX, STATE_FILE, describes, logs, portable_metadata, stream_directory,
};
use super::manifest::{ManifestFile, ManifestStream, to_json};
use super::verify::{check_coverage, decode_file};
use crate::TableMaintenanceService;
use crate::lifecycle::finish_log::layout;
use crate::metadata::{MetadataInitOptions, MetadataStore, files, initial_metadata};

/// Maximum number of attempts per stream.
const MAX_ATTEMPTS: u32 = 200;

/// Number of consecutive attempts that may fail for the same reason. Covers the steps of a migration or a deletion.
const MAX_IDENTICAL_ATTEMPTS: u32 = 50;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Arrow bytes at which a file of journal rows is finished.
const JOURNAL_FILE_BYTES: u64 = 256 << 20;

/// Maximum number of receipts per file.
const RECEIPTS_PER_FILE: usize = 16 << 10;

/// The result of copying one stream. Only a copied stream leaves files in the backup.
pub(super) enum CopyOutcome {
    Copied(ManifestStream),
    /// The stream was deleted meanwhile.
    Deleted,
    /// The stream cannot be copied, for this reason.
    Failed(String),
}

/// The reason that an attempt produced no copy.
enum AttemptFailure {
    /// The stream changed during the attempt, or is damaged.
    Inconsistent(String),
    /// The stream is damaged, so a further attempt would fail too.
    Damaged(String),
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

/// A Parquet file in the backup.
#[derive(Clone)]
struct RowFile {
    entry: ManifestFile,
    contents: DataFile,
}

/// A stream's part of the journal at one commit.
struct JournalCopy {
    /// The state without its file lists.
    state: BackupStreamState,
    /// The offsets that hold no rows, ascending.
    holes: Vec<Range<i64>>,
    unsealed: Vec<RowFile>,
    /// The files with the holes and the receipts.
    other_files: Vec<ManifestFile>,
}

/// The copy of one stream.
pub(super) struct StreamCopy<'a> {
    lake: &'a TableMaintenanceService,
    reader: &'a JournalRowReader,
    stream: &'a str,
    directory: PathBuf,
    /// The Parquet files copied so far, by source URI; `None` for a file that has no rows left.
    copies: HashMap<String, Option<RowFile>>,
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
        Self { lake, reader, stream, directory, copies: HashMap::new(), report_bytes }
    }

    /// Copies the stream. Fails only if the whole backup must end.
    pub(super) fn run(mut self) -> Result<CopyOutcome, BackupError> {
        let outcome = match self.copy_with_retries() {
            Ok(outcome) => outcome,
            Err(BackupError::Cancelled) => return Err(BackupError::Cancelled),
            Err(error) => CopyOutcome::Failed(error.coded().to_string()),
        };
        match &outcome {
            CopyOutcome::Copied(entry) => self.delete_unlisted(entry)?,
            CopyOutcome::Deleted | CopyOutcome::Failed(_) => remove_durable(&self.directory, fs::remove_dir_all)
                .map_err(BackupError::io("delete", &self.directory))?,
        }
        Ok(outcome)
    }

    fn copy_with_retries(&mut self) -> Result<CopyOutcome, BackupError> {
        let mut reason = String::new();
        let mut identical = 0;
        for _ in 0..MAX_ATTEMPTS {
            let Some((record, _)) = self.reader.stream(self.stream)? else { return Ok(CopyOutcome::Deleted) };
            match self.attempt(&record) {
                Ok(entry) => return Ok(CopyOutcome::Copied(entry)),
                // A deletion removes the stream's files in any order, so any error may result.
                Err(_) if self.reader.stream(self.stream)?.is_none_or(|(now, _)| now.id != record.id) => continue,
                Err(AttemptFailure::Failed(error)) => return Err(error),
                Err(AttemptFailure::Damaged(reason)) => return Ok(CopyOutcome::Failed(reason)),
                Err(AttemptFailure::Inconsistent(now)) if now == reason => identical += 1,
                Err(AttemptFailure::Inconsistent(now)) => (reason, identical) = (now, 1),
            }
            if identical == MAX_IDENTICAL_ATTEMPTS {
                break;
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Ok(CopyOutcome::Failed(reason))
    }

    fn attempt(&mut self, record: &JournalStreamMetadata) -> Result<ManifestStream, AttemptFailure> {
        let metadata = self.read_metadata(record)?;
        let logs = logs(&metadata);
        let mut sources = Vec::new();
        for (log, end) in &logs {
            let mut files = self.list_files(&metadata, log, *end)?;
            files.retain(|file| file.end > log.start_offset);
            sources.push(files);
        }
        let sealed_end = sources.last().and_then(|files| files.last()).map_or(i64::MIN, |file| file.end);
        let reader = self.reader;
        let JournalCopy { mut state, holes, unsealed, other_files: mut files } =
            reader.in_snapshot(|| self.copy_journal(&metadata, sealed_end))?;
        failpoint("backup: journal read");
        // Copy all other files before reporting a missing one, so that the next attempt is short.
        let mut missing = None;
        let mut copies = Vec::new();
        for ((log, _), sources) in logs.iter().zip(&sources) {
            let layout = layout(self.stream, log)?;
            let mut log_copies = Vec::new();
            for source in sources {
                match self.copy_file(source, log, &layout, &holes) {
                    Err(AttemptFailure::Inconsistent(reason)) => missing = missing.or(Some(reason)),
                    copy => log_copies.extend(copy?),
                }
            }
            copies.push(log_copies);
        }
        if let Some(reason) = missing {
            return Err(AttemptFailure::Inconsistent(reason));
        }
        if let Some(live) = copies.last_mut() {
            live.extend(unsealed);
        }
        let mut rows = 0;
        for ((log, end), copies) in logs.iter().zip(copies) {
            let (entries, contents): (Vec<_>, Vec<_>) = copies.into_iter().map(|it| (it.entry, it.contents)).unzip();
            check_coverage(&contents, log, *end, state.end_offset, &holes).map_err(AttemptFailure::Inconsistent)?;
            rows += contents.iter().map(|file| file.rows).sum::<u64>();
            state.files.push(entries.iter().map(|entry| entry.name.clone()).collect());
            files.extend(entries);
        }
        files.push(self.write_file(STATE_FILE, &to_json(&state))?);
        Ok(ManifestStream { name: record.name.clone(), rows, end_offset: state.end_offset, files })
    }

    /// Reads the stream's metadata. A stream that was never served gets the metadata that it would start with.
    fn read_metadata(&self, record: &JournalStreamMetadata) -> Result<StreamMetadata, AttemptFailure> {
        // Before a takeover, the metadata and the list of files are missing or outdated. A stream that has another owner
        // is never taken over, and its rows here may be the only copy.
        let is_pending = self.lake.context().pending_takeovers().contains_key(&record.stream_id);
        match MetadataStore::read_local(self.lake.root(), self.stream)? {
            Some(current) if !is_pending || self.lake.is_takeover_refused(&record.stream_id) => Ok(current.metadata),
            _ if is_pending => Err(AttemptFailure::Damaged("its tables are not taken over yet; retry".to_owned())),
            _ if record.log == record.name => {
                Ok(initial_metadata(self.lake.root(), record, &MetadataInitOptions::default())?)
            }
            _ => Err(AttemptFailure::Inconsistent("its metadata is missing".to_owned())),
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
    fn copy_journal(&mut self, metadata: &StreamMetadata, sealed_end: i64) -> Result<JournalCopy, AttemptFailure> {
        let changed = || AttemptFailure::Inconsistent("its metadata, its files and the journal disagree".to_owned());
        let (record, last_ts_us) = self.reader.stream(self.stream)?.ok_or_else(changed)?;
        // Retention must not have removed a file before it was listed, nor a lifecycle operation have committed.
        if !describes(metadata, &record) || sealed_end > record.end_offset || self.read_metadata(&record)? != *metadata
        {
            return Err(changed());
        }
        let from = sealed_end.max(metadata.live_log.start_offset);
        let unsealed = self.copy_rows(&record, &metadata.live_log, from)?;
        let mut other_files = Vec::new();
        let (holes, erasures) = self.reader.holes(record.id)?;
        let hole_ranges = holes.iter().map(|hole| hole.first..hole.end).collect();
        if !holes.is_empty() {
            let holes = OffsetHolesFile { stream_id: record.stream_id.clone(), holes, erasures };
            other_files.push(self.write_file(HOLES_FILE, holes.to_json().as_bytes())?);
        }
        let mut next = i64::MIN;
        loop {
            let receipts = self.reader.receipts(record.id, next..i64::MAX, RECEIPTS_PER_FILE, now_us())?;
            let Some(last) = receipts.last() else { break };
            next = last.first_offset + 1;
            other_files.push(self.write_file(&format!("{RECEIPTS_PREFIX}{next}.json"), &to_json(&receipts))?);
        }
        // A retirement deletes the marks after its commit point.
        let marks = if metadata.retirement.is_some() { Vec::new() } else { self.reader.marks(record.id, &[])? };
        let state = BackupStreamState {
            metadata: portable_metadata(metadata),
            exactly_once: record.exactly_once,
            end_offset: record.end_offset,
            last_ts_us,
            publishers: PublisherState {
                validator: self.reader.validator(record.id)?,
                marks,
                receipts: Vec::new(),
                loads: self.reader.exported_loads(record.id)?,
                view: self.reader.exported_view(record.id, true)?,
            },
            files: Vec::new(),
        };
        Ok(JournalCopy { state, holes: hole_ranges, unsealed, other_files })
    }

    /// Writes the journal's rows from offset `from` on to Parquet files. Every later offset must be a row or a hole.
    fn copy_rows(
        &mut self,
        record: &JournalStreamMetadata,
        log: &LiveLogMetadata,
        from: i64,
    ) -> Result<Vec<RowFile>, AttemptFailure> {
        let (reader, layout) = (self.reader, layout(self.stream, log)?);
        let options = self.write_options(&record.sort_by);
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
            let name = FileNameFormat::StartAndEnd.new_name(first, staged.file().end);
            let file = staged.persist(&name)?;
            check_rows(first, file.end, file.rows)?;
            next = file.end;
            files.push(RowFile { entry: self.checksum(&name)?, contents: file });
        }
    }

    /// Copies a Parquet file of `log` without the rows in `holes` and those below the log's start, reusing the copy of an
    /// earlier attempt. Returns `None` if no row is left.
    fn copy_file(
        &mut self,
        source: &SourceFile,
        log: &LiveLogMetadata,
        layout: &TableLayout,
        holes: &[Range<i64>],
    ) -> Result<Option<RowFile>, AttemptFailure> {
        let copy = match self.copies.remove(&source.uri) {
            Some(earlier) => earlier,
            None => Some(self.download(source, layout)?),
        };
        let copy = match copy {
            Some(copy) => self.without_removed_rows(copy, log, layout, holes)?,
            None => None,
        };
        self.copies.insert(source.uri.clone(), copy.clone());
        Ok(copy)
    }

    /// Copies a Parquet file from the first of its locations in which it is intact.
    fn download(&mut self, source: &SourceFile, layout: &TableLayout) -> Result<RowFile, AttemptFailure> {
        let store = self.lake.store();
        let mut failure = AttemptFailure::Inconsistent(format!("file {} is missing", source.uri));
        for uri in source.path.as_deref().map(local_uri).iter().chain([&source.uri]) {
            // Each copy needs a new name, because the reader remembers by path which row groups it has verified.
            let name = FileNameFormat::StartAndEnd.new_name(source.start, source.end);
            let path = self.directory.join(&name);
            let size_bytes = match self.lake.block_on(store.download(uri, &path)) {
                Err(StoreError::NotFound { .. }) => continue,
                // The file was deleted during the download.
                Err(_) if matches!(self.lake.block_on(store.size(uri)), Ok(None)) => continue,
                copied => copied?,
            };
            let reason = match decode_file(&path, layout) {
                Ok(found) if (found.start, found.end, size_bytes) == (source.start, source.end, source.size_bytes) => {
                    return Ok(RowFile { entry: self.checksum(&name)?, contents: found });
                }
                Ok(_) => "its size or its offsets have changed".to_owned(),
                Err(reason) => reason,
            };
            failure = AttemptFailure::Damaged(format!("file {uri} is corrupt: {reason}"));
        }
        Err(failure)
    }

    /// Replaces `copy` if it has rows in `holes` or below the start of `log`. The new file has statistics of its own.
    fn without_removed_rows(
        &mut self,
        copy: RowFile,
        log: &LiveLogMetadata,
        layout: &TableLayout,
        holes: &[Range<i64>],
    ) -> Result<Option<RowFile>, BackupError> {
        let has_removed = |(start, end): (i64, i64)| {
            let next_hole = holes.get(holes.partition_point(|hole| hole.end <= start));
            start < log.start_offset || next_hole.is_some_and(|hole| hole.start < end)
        };
        if !has_removed((copy.contents.start, copy.contents.end)) {
            return Ok(Some(copy));
        }
        let path = self.directory.join(&copy.entry.name);
        let source = ParquetSource::from_path(&path)?;
        // A purged file spans the holes, but has no rows in them.
        if !read_offset_ranges(source.clone(), layout, false)?.into_iter().any(has_removed) {
            return Ok(Some(copy));
        }
        let options = self.write_options(log.sort_by.as_deref().unwrap_or_default());
        let mut is_removed = |offset| Ok::<_, Infallible>(has_removed((offset, offset + 1)));
        let rewritten = rewrite_without_rows(&source, layout, &self.directory, &options, &mut is_removed)?;
        files::delete(&path)?;
        let Some(staged) = rewritten.file else { return Ok(None) };
        let name = FileNameFormat::StartAndEnd.new_name(staged.file().start, staged.file().end);
        let contents = staged.persist(&name)?;
        Ok(Some(RowFile { entry: self.checksum(&name)?, contents }))
    }

    fn write_options(&self, sort_by: &[String]) -> ParquetWriteOptions {
        ParquetWriteOptions::new(sort_by).with_max_row_group_bytes(self.lake.max_row_group_bytes())
    }

    fn write_file(&mut self, name: &str, bytes: &[u8]) -> Result<ManifestFile, BackupError> {
        files::write(&self.directory.join(name), bytes)?;
        self.checksum(name)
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
