//! The progress of sealing, publishing and evicting a stream's rows.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

/// State of one stream's Parquet files, Iceberg table and maintenance.
#[derive(Default)]
pub struct TableProgress {
    /// End offset of the sealed rows, plus one; 0 if unknown.
    sealed_end_plus_one: AtomicI64,
    /// End offset of the rows in the Iceberg table, plus one; 0 if unknown.
    published_end_plus_one: AtomicI64,
    /// End offset of the rows evicted from the journal, plus one; 0 if unknown.
    evicted_end_plus_one: AtomicI64,
    /// Number of Parquet files in the current log.
    pub files: AtomicU64,
    /// Total size of the current log's Parquet files in bytes.
    pub file_bytes: AtomicU64,
    /// Number of Parquet files in the earlier logs.
    pub finished_files: AtomicU64,
    /// Total size of the earlier logs' Parquet files in bytes.
    pub finished_file_bytes: AtomicU64,
    /// Timestamp in microseconds of the oldest row not yet in the Iceberg table; 0 if there is none.
    pub unpublished_since_us: AtomicI64,
    /// Failed maintenance runs.
    pub errors_total: AtomicU64,
    /// Time and message of the last error of each maintenance task. Cleared when the task next succeeds.
    last_errors: Mutex<HashMap<&'static str, (SystemTime, String)>>,
}

/// Summary of a stream's Parquet files at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamParquetFileStats {
    /// All rows below this offset are sealed into Parquet files.
    pub sealed_end: i64,
    /// All rows below this offset are in the Iceberg table.
    pub published_end: i64,
    /// Number of Parquet files.
    pub files: u64,
    /// Total size of the Parquet files in bytes.
    pub bytes: u64,
    /// Lowest row timestamp, in microseconds, among files not yet in the Iceberg table.
    pub unpublished_since_us: Option<i64>,
}

impl TableProgress {
    /// Updates the stream's Parquet and Iceberg gauges from `stats`.
    pub fn update(&self, stats: &StreamParquetFileStats) {
        self.sealed_end_plus_one.store(stats.sealed_end.saturating_add(1), Relaxed);
        self.published_end_plus_one.store(stats.published_end.saturating_add(1), Relaxed);
        self.files.store(stats.files, Relaxed);
        self.file_bytes.store(stats.bytes, Relaxed);
        if let Some(since_us) = stats.unpublished_since_us {
            self.unpublished_since_us.store(since_us, Relaxed);
        }
    }

    /// Returns the number of Parquet files in all logs.
    #[must_use]
    pub fn total_files(&self) -> u64 {
        self.files.load(Relaxed) + self.finished_files.load(Relaxed)
    }

    /// Returns the size of the Parquet files of all logs in bytes.
    #[must_use]
    pub fn total_file_bytes(&self) -> u64 {
        self.file_bytes.load(Relaxed) + self.finished_file_bytes.load(Relaxed)
    }

    /// Returns the offset below which all rows are sealed into Parquet files, if known.
    #[must_use]
    pub fn sealed_end(&self) -> Option<i64> {
        self.sealed_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Returns the offset below which all rows are in the Iceberg table, if known.
    #[must_use]
    pub fn published_end(&self) -> Option<i64> {
        self.published_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Records that all rows below `end` have been evicted from the journal.
    pub fn set_evicted_end(&self, end: i64) {
        self.evicted_end_plus_one.store(end.saturating_add(1), Relaxed);
    }

    /// Returns the offset below which all rows have been evicted from the journal, if known.
    #[must_use]
    pub fn evicted_end(&self) -> Option<i64> {
        self.evicted_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Returns the age in seconds of the oldest row not yet in the Iceberg table; 0 if there is none.
    #[must_use]
    pub fn lag_s(&self, wall: SystemTime) -> f64 {
        let since_us = self.unpublished_since_us.load(Relaxed);
        let now_us = wall.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64);
        if since_us <= 0 { 0.0 } else { (now_us - since_us).max(0) as f64 / 1e6 }
    }

    /// Records a failure of the maintenance task `task`.
    pub fn record_failure(&self, task: &'static str, error: String) {
        self.errors_total.fetch_add(1, Relaxed);
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).insert(task, (SystemTime::now(), error));
    }

    /// Clears the last error of the maintenance task `task`.
    pub fn record_success(&self, task: &'static str) {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).remove(task);
    }

    /// Returns whether the last run of the maintenance task `task` failed.
    #[must_use]
    pub fn is_failing(&self, task: &str) -> bool {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).contains_key(task)
    }

    /// Returns the time and message of the most recent error among the tasks that are currently failing.
    #[must_use]
    pub fn last_error(&self) -> Option<(SystemTime, String)> {
        let errors = self.last_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let (task, (at, error)) = errors.iter().max_by_key(|(_, (at, _))| *at)?;
        Some((*at, format!("{task}: {error}")))
    }
}
