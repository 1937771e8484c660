//! Replication checkpoints: snapshots of the journal's tables from which the log can be applied.
//!
//! A checkpoint is an SQLite file in the journal's format. It is built row by row, so it contains no deleted bytes.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;

use rusqlite::{Connection, OpenFlags, params};
use streamcast_proto::JournalStreamMetadata;

use super::state::{self, ReplicationState};
use crate::admin::purge;
use crate::admin::transaction::{TransactionFailure, in_transaction};
use crate::admin::view::JournalView;
use crate::error::JournalError;
use crate::storage::stream_records::StreamRecordWithLastTimestamp;
use crate::storage::{database, stream_records};

/// Tables in which rows of a deleted stream remain until each node purges them.
const LOCALLY_PURGED_TABLES: [&str; 6] = ["erasures", "mark_history", "marks", "receipts", "skipped", "unique_keys"];

/// Selects the replicated tables except the batch tables. `sqlite_sequence` is last, because inserts change it.
const REPLICATED_TABLES_SQL: &str = "SELECT name FROM sqlite_schema
    WHERE type = 'table' AND name <> 'voided' AND name NOT GLOB 'batches_*' ORDER BY name = 'sqlite_sequence'";

const BATCH_TABLES_SQL: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB 'batches_*'";

/// Contents of an exported checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointSummary {
    /// The last body and log position that the checkpoint includes.
    pub state: ReplicationState,
    /// The streams in id order, with their end offsets at the checkpoint.
    pub streams: Vec<JournalStreamMetadata>,
}

/// Writes a checkpoint of the journal database at `journal` to `file`, which is replaced and not synced. It reads one
/// snapshot through its own connection, so commits continue meanwhile.
///
/// The checkpoint has each stream's rows from its published end on, except erased ones. That end is the journal's own
/// record of it or the result of `published_end`, whichever is higher.
///
/// # Errors
/// Fails if the journal is not in a replication group, or if SQLite or the file system fails.
pub fn export_checkpoint(
    journal: &Path,
    file: &Path,
    published_end: impl Fn(&JournalStreamMetadata) -> i64,
) -> Result<CheckpointSummary, JournalError> {
    let read_failed = |source| JournalError::sql("read a checkpoint's contents", journal, source);
    let write_failed = |source| JournalError::sql("write a checkpoint", file, source);
    let mut reader = database::open_reader(journal).map_err(read_failed)?;
    let snapshot = reader.transaction().map_err(read_failed)?;
    let state = JournalView { connection: &snapshot, path: journal }.replication()?.ok_or(JournalError::NotInGroup)?;
    let records = stream_records::all(&snapshot, journal)?;
    remove_if_present(file)?;
    let mut target = Connection::open(file).map_err(write_failed)?;
    let pragmas = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA secure_delete = ON;
                   PRAGMA temp_store = MEMORY; PRAGMA foreign_keys = OFF";
    target.execute_batch(pragmas).map_err(write_failed)?;
    database::upgrade(&target, file)?;
    write_contents(&snapshot, &mut target, &records, &published_end).map_err(write_failed)?;
    Ok(CheckpointSummary { state, streams: records.into_iter().map(|(record, _)| record).collect() })
}

fn write_contents(
    snapshot: &Connection,
    target: &mut Connection,
    records: &[StreamRecordWithLastTimestamp],
    published_end: &dyn Fn(&JournalStreamMetadata) -> i64,
) -> rusqlite::Result<()> {
    let logged: HashMap<_, _> =
        state::published_ends(snapshot)?.into_iter().map(|end| (end.stream, end.end_offset)).collect();
    let transaction = target.transaction()?;
    copy_replicated_tables(snapshot, &transaction, &table_names(&transaction, REPLICATED_TABLES_SQL)?)?;
    for (record, last_ts_us) in records {
        let sql = "UPDATE streams SET end_offset = ?2, last_ts_us = ?3 WHERE id = ?1";
        transaction.execute(sql, params![record.id, record.end_offset, last_ts_us])?;
        transaction.execute_batch(&database::create_batches(record.id))?;
        let from = published_end(record).max(logged.get(&record.id).copied().unwrap_or(0));
        if from < record.end_offset {
            let filter = format!("WHERE first_offset + count > {from}");
            copy_rows(snapshot, &transaction, &format!("batches_{}", record.id), &filter)?;
            purge::blank_all_erased_rows(&transaction, record.id)?;
        }
    }
    transaction.commit()?;
    if target.pragma_query_value(None, "freelist_count", |row| row.get::<_, i64>(0))? > 0 {
        target.execute_batch("VACUUM")?;
    }
    Ok(())
}

/// An opened and validated checkpoint file.
pub(crate) struct CheckpointFile {
    connection: Connection,
    streams: Vec<u32>,
    pub state: ReplicationState,
}

impl CheckpointFile {
    /// Opens a checkpoint, and migrates it in place if it has an older format.
    pub(crate) fn open(file: &Path) -> Result<Self, JournalError> {
        let fail = |source| JournalError::sql("read a checkpoint", file, source);
        let corrupt = |detail: &str| JournalError::Corrupt { path: file.to_owned(), detail: detail.replace('\n', " ") };
        let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(fail)?;
        database::check_format(&connection, file)?;
        let found: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(fail)?;
        if found != "ok" {
            return Err(corrupt(&found));
        }
        let state = state::read(&connection).map_err(fail)?.ok_or_else(|| corrupt("it is not a checkpoint"))?;
        database::upgrade(&connection, file)?;
        let streams = stream_records::all(&connection, file)?.into_iter().map(|(record, _)| record.id).collect();
        Ok(Self { connection, streams, state })
    }

    /// Replaces the contents of a journal in one transaction.
    pub(crate) fn replace(&self, journal: &mut Connection) -> Result<(), TransactionFailure> {
        in_transaction(journal, |journal| {
            for table in table_names(journal, BATCH_TABLES_SQL)? {
                journal.execute_batch(&format!("DROP TABLE {table}"))?;
            }
            copy_replicated_tables(&self.connection, journal, &table_names(&self.connection, REPLICATED_TABLES_SQL)?)?;
            self.streams.iter().try_for_each(|stream| {
                journal.execute_batch(&database::create_batches(*stream))?;
                copy_rows(&self.connection, journal, &format!("batches_{stream}"), "")
            })
        })
    }
}

pub(crate) fn remove_if_present(file: &Path) -> Result<(), JournalError> {
    match std::fs::remove_file(file) {
        Err(source) if source.kind() != ErrorKind::NotFound => {
            Err(JournalError::Io { action: "remove", path: file.to_owned(), source })
        }
        _ => Ok(()),
    }
}

fn table_names(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<String>> {
    connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
}

/// Replaces the rows of `tables`, leaving out those that await the purge of a deleted stream.
fn copy_replicated_tables(from: &Connection, to: &Connection, tables: &[String]) -> rusqlite::Result<()> {
    for table in tables {
        let is_purged = LOCALLY_PURGED_TABLES.contains(&table.as_str());
        to.execute_batch(&format!("DELETE FROM {table}"))?;
        copy_rows(from, to, table, if is_purged { "WHERE stream IN (SELECT id FROM streams)" } else { "" })?;
    }
    Ok(())
}

fn copy_rows(from: &Connection, to: &Connection, table: &str, filter: &str) -> rusqlite::Result<()> {
    let mut select = from.prepare(&format!("SELECT * FROM {table} {filter}"))?;
    let (count, columns) = (select.column_count(), select.column_names().collect::<Vec<_>>().join(", "));
    let mut insert =
        to.prepare(&format!("INSERT INTO {table} ({columns}) VALUES ({})", vec!["?"; count].join(", ")))?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        for column in 0..count {
            insert.raw_bind_parameter(column + 1, row.get_ref(column)?)?;
        }
        insert.raw_execute()?;
    }
    Ok(())
}
