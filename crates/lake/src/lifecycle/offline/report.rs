//! Stream status reports and one-shot maintenance for offline commands.

use serde::{Deserialize, Serialize};
use streamcast_journal::{Command, JournalAccess};
use streamcast_proto::{ColumnRoles, JournalStreamMetadata, RetentionPolicy, RetentionUpdate};

use super::data_root::{DataRoot, OfflineDataRoot};
use crate::catalog::LogFileListView;
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::retention::RetentionOutcome;

/// Offsets, retention and logs of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamStatusReport {
    /// Name of the stream.
    pub name: String,
    /// UUID of the stream.
    pub stream_id: String,
    /// Offset that the next row will get.
    pub end_offset: i64,
    /// Time of the retirement in Unix microseconds, if the stream is retired.
    pub retired_us: Option<i64>,
    /// The stream's key, event-time column and unique columns.
    pub roles: ColumnRoles,
    /// Age and size limits of the stream.
    pub retention: RetentionPolicy,
    /// Retention floor below which files await deletion, if any do.
    pub pending_floor: Option<i64>,
    /// Number of offsets between the sealed offset and the last row, including holes.
    pub unsealed_rows: u64,
    /// Number of offsets between the published offset and the last row, including holes.
    pub unpublished_rows: u64,
    /// The stream's logs, oldest first.
    pub logs: Vec<LogStatusReport>,
}

/// Offsets, columns and files of one log in a [`StreamStatusReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStatusReport {
    /// Name of the log.
    pub name: String,
    /// URI of the log's Iceberg table.
    pub table: String,
    /// First offset of the log.
    pub start_offset: i64,
    /// Offset after the log's last row, or `None` while the log accepts rows.
    pub end_offset: Option<i64>,
    /// Column names in schema order.
    pub columns: Vec<String>,
    /// Sort columns of the log's Parquet files.
    pub sort_by: Vec<String>,
    /// File totals, if the log is in this data root's catalog.
    pub files: Option<LogFileTotals>,
}

/// Totals over a log's Parquet files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFileTotals {
    /// Number of Parquet files.
    pub files: usize,
    /// Total number of rows.
    pub rows: u64,
    /// Total file size in bytes.
    pub bytes: u64,
    /// Number of files in the local tier.
    pub local_files: usize,
    /// All rows below this offset are sealed.
    pub sealed_end: i64,
    /// All rows below this offset are published.
    pub published_end: i64,
}

impl<J: JournalAccess> DataRoot<J> {
    /// Returns the stream's journal record if the stream was restored into this data root.
    #[must_use]
    pub fn restored_record(&self, stream: &str) -> Option<JournalStreamMetadata> {
        let record = self.journal.record(stream).ok()??;
        let metadata = self.read_metadata(stream).ok()??.metadata;
        (metadata.owner.is_some_and(|owner| owner.is_successor()) && metadata.stream_id == record.stream_id)
            .then_some(record)
    }

    /// Builds the status report of a stream.
    ///
    /// # Errors
    /// Fails if the stream does not exist or its metadata is unreadable.
    pub fn report(&self, stream: &str) -> Result<StreamStatusReport, LifecycleError> {
        let (record, metadata) = match self.preview_unserved(stream)? {
            Some(unserved) => unserved,
            None => self.load_stream(stream).map(|(record, current)| (record, current.metadata))?,
        };
        let files = |log: &str| self.lake.catalog().find(stream, log).ok().map(|view| files_report(&view));
        let mut logs: Vec<LogStatusReport> = metadata
            .sealed_logs
            .iter()
            .map(|log| LogStatusReport {
                name: log.name.clone(),
                table: log.table(),
                start_offset: log.start_offset,
                end_offset: Some(log.end_offset),
                columns: columns(&log.schema),
                sort_by: log.sort_by.clone().unwrap_or_default(),
                files: files(&log.name),
            })
            .collect();
        let live = &metadata.live_log;
        let known = files(&live.name);
        logs.push(LogStatusReport {
            name: live.name.clone(),
            table: live.table(),
            start_offset: live.start_offset,
            end_offset: metadata.retirement.as_ref().map(|retirement| retirement.end_offset),
            columns: columns(&live.schema),
            sort_by: live.sort_by.clone().unwrap_or_default(),
            files: known,
        });
        let rows_end = self.journal.rows_end(&record)?;
        let backlog = |end: Option<i64>| {
            let end = end.unwrap_or(live.start_offset);
            u64::try_from(rows_end - end).unwrap_or(0)
        };
        Ok(StreamStatusReport {
            name: record.name.clone(),
            stream_id: record.stream_id.clone(),
            end_offset: record.end_offset,
            retired_us: metadata.retirement.as_ref().map(|retirement| retirement.at),
            roles: metadata.roles.clone(),
            retention: metadata.retention,
            pending_floor: metadata.pending.as_ref().map(|pending| pending.floor),
            unsealed_rows: backlog(known.map(|files| files.sealed_end)),
            unpublished_rows: backlog(known.map(|files| files.published_end)),
            logs,
        })
    }
}

impl OfflineDataRoot {
    /// Returns the names of all streams in the journal.
    #[must_use]
    pub fn stream_names(&self) -> Vec<String> {
        self.journal.streams().into_iter().map(|record| record.name).collect()
    }

    /// Runs each background maintenance step once for a stream and returns messages for the operator. With `dry_run`,
    /// only reports what would be deleted.
    ///
    /// # Errors
    /// Fails if the stream does not exist or a step fails.
    pub fn maintain(&mut self, stream: &str, dry_run: bool) -> Result<Vec<String>, LifecycleError> {
        if dry_run && self.preview_unserved(stream)?.is_some() {
            return Ok(Vec::new());
        }
        let (record, current) = self.register(stream)?;
        let retired = current.metadata.retirement.is_some();
        let mut messages = Vec::new();
        if dry_run {
            let outcome = self.preview_retention(stream, RetentionUpdate::default())?;
            messages.extend(describe_outcome(&outcome, "would be"));
            if matches!(outcome, RetentionOutcome::Deleted { .. }) && !current.metadata.retention.is_unlimited() {
                messages.push("rows that have exceeded the retention period since then would be expired".to_owned());
            }
            let (swept, local_orphans) = self.lake.sweep(stream, true)?;
            let orphans = swept.orphans.iter().map(|object| object.uri.clone());
            let local_orphans = local_orphans.into_iter().map(|path| path.display().to_string());
            messages.extend(orphans.chain(local_orphans).map(|file| format!("orphan file {file} would be deleted")));
            messages.extend(swept.is_truncated.then(|| "more orphan files would be deleted".to_owned()));
            return Ok(messages);
        }
        if !retired {
            self.lake.detect_lost_files(stream)?;
            let flushed = self.lake.flush(stream)?;
            self.journal.apply(Command::Evict { stream: record.id, below: flushed.evictable_end })?;
            messages.push(format!(
                "{} rows sealed; everything before offset {} published",
                flushed.rows, flushed.published_end
            ));
            self.lake.compact(stream)?;
            self.lake.publish(stream)?;
        }
        self.lake.sync_metadata(stream)?;
        let outcome = self.retention_pass(stream)?;
        messages.extend(describe_outcome(&outcome, "are"));
        if matches!(outcome, RetentionOutcome::Deleted { .. }) {
            // Run retention again: more rows may have expired while the previously expired files awaited deletion.
            messages.extend(describe_outcome(&self.retention_pass(stream)?, "are"));
        }
        self.lake.clean(stream)?;
        if self.lake.purge(stream)? {
            messages.push("files with erased rows are kept until their snapshots expire".to_owned());
        }
        let (mut orphans, mut more) = (0, true);
        while more {
            let (swept, local_orphans) = self.lake.sweep(stream, false)?;
            (orphans, more) = (orphans + swept.orphans.len() + local_orphans.len(), swept.is_truncated);
        }
        if orphans > 0 {
            messages.push(format!("{orphans} orphan files are deleted"));
        }
        Ok(messages)
    }

    /// Returns the URIs of trashed files that are due for deletion. The trash is shared: maintaining any stream deletes
    /// all of them.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read.
    pub fn due_trash(&self) -> Result<Vec<String>, LifecycleError> {
        Ok(self.lake.due_trash()?)
    }
}

fn describe_outcome(outcome: &RetentionOutcome, verb: &str) -> Option<String> {
    match outcome {
        RetentionOutcome::Unchanged => None,
        RetentionOutcome::Expired { floor, .. } => Some(format!("rows below offset {floor} {verb} expired")),
        RetentionOutcome::Deleted { floor, .. } => {
            Some(format!("files below offset {floor} {verb} deleted from the table"))
        }
    }
}

fn columns(schema: &serde_json::Value) -> Vec<String> {
    schema["properties"].as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect()
}

fn files_report(view: &LogFileListView) -> LogFileTotals {
    LogFileTotals {
        files: view.files.len(),
        local_files: view.files.iter().filter(|file| file.local).count(),
        rows: view.rows(),
        bytes: view.bytes(),
        sealed_end: view.sealed_end,
        published_end: view.published_end,
    }
}
