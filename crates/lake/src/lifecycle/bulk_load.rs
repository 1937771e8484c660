//! Bulk loads: rows are written directly to Parquet files, which one journal commit then adds to the stream
//! (docs/internals/storage-format.md#loads).
//!
//! The files are written for the offsets at which the stream ended when the load began. If it has moved on, they are
//! renumbered while the writer holds back its publishers.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError, Weak};

use streamcast_columnar::{BulkLoadRowBatch, TableLayout};
use streamcast_journal::{Command, CommandOutcome, JournalAccess, JournalRowReader, LoadCommit};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{FileNameFormat, IngestWriter, ParquetWriteOptions, StagedParquetFile};

use super::error::LifecycleError;
use super::offline::data_root::DataRoot;
use crate::MetadataError;
use crate::catalog::{NewParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::MaintenanceError;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::gc::cleanup::remove_file_durably;
use crate::maintenance::pipeline::{loading, publishing, sealing};
use crate::maintenance::stream_state::StreamMaintenanceState;

const ORIGIN: ParquetFileOrigin = ParquetFileOrigin::Ingested;

/// The rows of a load that is not committed, in temporary files. Dropping it deletes them.
pub struct StagedLoad {
    record: JournalStreamMetadata,
    stream: Arc<StreamMaintenanceState>,
    context: Weak<SharedMaintenanceResources>,
    options: ParquetWriteOptions,
    files: Vec<StagedParquetFile>,
    /// Writer of the last file.
    writer: Option<IngestWriter>,
    next_offset: i64,
    ts_us: i64,
}

impl std::fmt::Debug for StagedLoad {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StagedLoad").field("stream", &self.record.name).finish_non_exhaustive()
    }
}

impl StagedLoad {
    /// The stream's record when the load began.
    #[must_use]
    pub fn record(&self) -> &JournalStreamMetadata {
        &self.record
    }

    /// The layout that the rows must have.
    #[must_use]
    pub fn layout(&self) -> &TableLayout {
        &self.stream.layout
    }

    /// The provisional offset of the next row.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        self.next_offset
    }

    /// Writes validated rows.
    ///
    /// # Errors
    /// Fails if the stream was stopped since the load began, or on an I/O error. The load must then be dropped.
    pub fn push(&mut self, rows: &BulkLoadRowBatch) -> Result<(), LifecycleError> {
        let context = self.context()?;
        if context.process.get().is_some() && context.headroom_bytes(&self.stream) == 0 {
            return Err(LifecycleError::NoSpaceForLoad { stream: self.record.name.clone() });
        }
        if rows.rows == 0 {
            return Ok(());
        }
        let end = self.next_offset.checked_add(rows.rows as i64).ok_or_else(|| self.offsets_exhausted())?;
        let mut writer = self.writer.take().map_or_else(|| self.create_writer(), Ok)?;
        writer.push(rows, self.next_offset, self.ts_us)?;
        self.next_offset = end;
        if writer.is_full(self.stream.target_compact_bytes()) {
            self.files.push(writer.finish()?);
        } else {
            self.writer = Some(writer);
        }
        Ok(())
    }

    /// Completes the last file, so that a commit has less to do.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(&mut self) -> Result<(), LifecycleError> {
        self.files.extend(self.writer.take().map(IngestWriter::finish).transpose()?);
        Ok(())
    }

    fn context(&self) -> Result<Arc<SharedMaintenanceResources>, LifecycleError> {
        self.context.upgrade().filter(|_| !self.stream.stopped.load(Relaxed)).ok_or_else(|| self.outdated())
    }

    fn outdated(&self) -> LifecycleError {
        LifecycleError::LoadOutdated { stream: self.record.name.clone() }
    }

    fn offsets_exhausted(&self) -> MetadataError {
        MetadataError::OffsetsExhausted { stream: self.record.name.clone() }
    }

    fn create_writer(&self) -> Result<IngestWriter, LifecycleError> {
        Ok(IngestWriter::create(self.layout(), &self.stream.directory(ORIGIN), &self.options)?)
    }

    /// Gives the rows the offsets from `first_offset` on, and a timestamp after `last_ts_us`.
    fn move_to(&mut self, first_offset: i64, last_ts_us: Option<i64>) -> Result<(), LifecycleError> {
        let shift = first_offset - self.record.end_offset;
        if shift == 0 {
            return Ok(());
        }
        self.next_offset = self.next_offset.checked_add(shift).ok_or_else(|| self.offsets_exhausted())?;
        self.ts_us = timestamp_after(last_ts_us);
        for file in std::mem::take(&mut self.files) {
            self.files.push(self.create_writer()?.renumber(&file, shift, self.ts_us)?);
        }
        Ok(())
    }

    /// Gives the files their final names. Their intents let the next start delete them unless the load was committed.
    fn persist(&mut self, context: &SharedMaintenanceResources) -> Result<Vec<NewParquetFileEntry>, LifecycleError> {
        let mut entries = Vec::new();
        for staged in self.files.drain(..) {
            let offsets = (staged.file().start, staged.file().end);
            let name = FileNameFormat::StartOnly.new_name(offsets.0, offsets.1);
            let path = self.stream.directory(ORIGIN).join(&name);
            context.catalog.record_intent(self.stream.log, ORIGIN, &path, offsets)?;
            let mut file = staged.persist(&name)?;
            failpoint("load: file written");
            file.uri = self.stream.uri(ORIGIN, &path);
            entries.push(NewParquetFileEntry { file, path: Some(path), tier: ORIGIN, local: true, published: false });
        }
        Ok(entries)
    }
}

fn timestamp_after(last_ts_us: Option<i64>) -> i64 {
    now_us().max(last_ts_us.unwrap_or(0).saturating_add(1))
}

impl<J: JournalAccess> DataRoot<J> {
    /// Begins a bulk load. Other publishers can go on until it is committed.
    ///
    /// # Errors
    /// Fails if the stream is missing or retired, or on an I/O error.
    pub fn begin_load(&mut self, stream: &str) -> Result<StagedLoad, LifecycleError> {
        if self.peek_stream(stream)?.1.retirement.is_some() {
            return Err(LifecycleError::Retired { stream: stream.to_owned() });
        }
        let (record, _) = self.register(stream)?;
        if !self.lake.is_served(record.id) {
            // Without background tasks, only this shows that the data root is stale or fenced.
            self.drain_journal(&record)?;
        }
        let context = self.lake.context();
        let stream = context.stream_by_name(stream)?;
        stream.check_directory_mounted(&context)?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(StagedLoad {
            options: ParquetWriteOptions { threads, ..stream.options.clone() },
            stream,
            context: Arc::downgrade(&context),
            files: Vec::new(),
            writer: None,
            next_offset: record.end_offset,
            ts_us: timestamp_after(self.journal.last_ts_us(record.id)?),
            record,
        })
    }

    /// Appends all rows of a load that has some, or none. `commit` lacks their offsets, timestamp and files, and its
    /// completed record is returned. `is_outdated` runs once no publisher can add a row. The caller keeps other
    /// operations away from the stream.
    ///
    /// # Errors
    /// [`LifecycleError::LoadOutdated`] if the load must begin again. After an error of the journal or the catalog, the
    /// load may be committed.
    pub fn commit_load(
        &mut self,
        mut staged: StagedLoad,
        mut commit: LoadCommit,
        is_outdated: impl FnOnce(&JournalRowReader) -> Result<bool, MaintenanceError>,
    ) -> Result<streamcast_journal::LoadRecord, LifecycleError> {
        staged.finish()?;
        let (context, stream, lake) = (staged.context()?, Arc::clone(&staged.stream), &self.lake);
        // Files follow each other in offset order. Another node of a group continues from the table, so there the
        // earlier rows must also be published.
        let catch_up = || {
            loading::attach_committed(&context, &stream)?;
            lake.block_on(async {
                sealing::seal_all(&context, &stream, stream.shared.end_offset.load(Relaxed), true).await?;
                if context.is_replicated() { publishing::publish(&context, &stream).await } else { Ok(()) }
            })
        };
        // Most of this work is done before the publishers have to wait.
        catch_up()?;
        self.journal.while_held(stream.id, |journal| {
            let record = journal.record(&stream.name)?.filter(|record| record.id == stream.id);
            let record = record.ok_or_else(|| staged.outdated())?;
            if record.unique != staged.record.unique || context.read_journal(is_outdated)? {
                return Err(staged.outdated());
            }
            catch_up()?;
            staged.move_to(record.end_offset, journal.last_ts_us(stream.id)?)?;
            let files = staged.persist(&context)?;
            let paths: Vec<PathBuf> = files.iter().filter_map(|new| new.path.clone()).collect();
            let discard = || {
                for path in &paths {
                    remove_file_durably(path)?;
                    context.catalog.remove_intent(path)?;
                }
                Ok::<_, MaintenanceError>(())
            };
            if context.is_replicated() && !stream.is_local() {
                for (new, path) in files.iter().zip(&paths) {
                    if let Err(error) = lake.block_on(context.store.upload(path, &new.file.uri)) {
                        discard()?;
                        return Err(MaintenanceError::from(error).into());
                    }
                }
            }
            commit.load.offsets = record.end_offset..staged.next_offset;
            commit.load.ts_us = staged.ts_us;
            commit.load.files = paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect();
            let load = commit.load.clone();
            let _attaching = stream.attach_lock.write().unwrap_or_else(PoisonError::into_inner);
            if journal.apply(Command::CommitLoad(Box::new(commit)))? == CommandOutcome::Outdated {
                discard()?;
                return Err(staged.outdated());
            }
            failpoint("load: journal advanced");
            if context.is_replicated() {
                stream.commit_attempted_end.fetch_max(load.offsets.end, Relaxed);
            }
            if let Err(error) = loading::attach(&context, &stream, &files) {
                tracing::warn!(stream = stream.name, error = %error.coded(), "cannot record loaded files; will retry");
            }
            failpoint("load: catalog updated");
            Ok(load)
        })
    }
}
