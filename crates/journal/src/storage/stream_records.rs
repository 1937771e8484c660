//! Reading, validating and creating rows of the `streams` table.

use std::path::Path;

use rusqlite::{Connection, OptionalExtension as _, Row, Transaction, params};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use streamcast_proto::{DurableStreamSpec, FIRST_OFFSET, JournalStreamMetadata, json};

use super::{database, timestamps};
use crate::error::JournalError;

/// A stream's record and the timestamp of its last row in microseconds.
pub(crate) type StreamRecordWithLastTimestamp = (JournalStreamMetadata, Option<i64>);

const COLUMNS: &str = "id, name, stream_id, schema, sort_by, exactly_once, first_offset, floor, end_offset,
                       created_us, log, last_ts_us";

/// Returns the expressions for a record's unique key and view. Records are read before the journal is migrated to have
/// those columns.
fn later_columns(connection: &Connection) -> rusqlite::Result<String> {
    let column =
        |name| connection.column_exists(None, "streams", name).map(|exists| if exists { name } else { "NULL" });
    Ok(format!("{}, {}", column("unique_key")?, column("view")?))
}

/// Reads a column of JSON text that may be null.
fn json_column<T: DeserializeOwned>(row: &Row<'_>, index: usize) -> rusqlite::Result<Option<T>> {
    let value = row.get_ref(index)?.as_str_or_null()?.map(json::deserialize).transpose();
    value
        .map_err(|error| rusqlite::Error::FromSqlConversionFailure(index, rusqlite::types::Type::Text, Box::new(error)))
}

/// Reads all streams in id order, validating each stream's end offset and marks.
pub(crate) fn all(connection: &Connection, path: &Path) -> Result<Vec<StreamRecordWithLastTimestamp>, JournalError> {
    let fail = |source| JournalError::sql("read the streams", path, source);
    let sql = format!("SELECT {COLUMNS}, {} FROM streams ORDER BY id", later_columns(connection).map_err(fail)?);
    let mut statement = connection.prepare(&sql).map_err(fail)?;
    let rows = statement.query_map([], |row| Ok((read_record(row)?, row.get::<_, Option<i64>>(11)?))).map_err(fail)?;
    let streams: Vec<StreamRecordWithLastTimestamp> =
        rows.map(|row| with_checked_end(connection, path, row.map_err(fail)?)).collect::<Result<_, JournalError>>()?;
    streams.iter().try_for_each(|(record, _)| check_marks(connection, path, record))?;
    Ok(streams)
}

/// Reads the stream `name` and validates its end offset.
pub(crate) fn find(
    connection: &Connection,
    path: &Path,
    name: &str,
) -> Result<Option<StreamRecordWithLastTimestamp>, JournalError> {
    let fail = |source| JournalError::sql("read a stream", path, source);
    let sql = format!("SELECT {COLUMNS}, {} FROM streams WHERE name = ?1", later_columns(connection).map_err(fail)?);
    let found = connection
        .query_row(&sql, [name], |row| Ok((read_record(row)?, row.get::<_, Option<i64>>(11)?)))
        .optional()
        .map_err(fail)?;
    found.map(|found| with_checked_end(connection, path, found)).transpose()
}

/// Validates a stream's last batch and advances the record's end offset to the end of that batch.
fn with_checked_end(
    connection: &Connection,
    path: &Path,
    recorded: StreamRecordWithLastTimestamp,
) -> Result<StreamRecordWithLastTimestamp, JournalError> {
    let (mut record, mut last_ts_us) = recorded;
    let fail = |source| JournalError::sql("read the end of a stream", path, source);
    let corrupt = |problem| JournalError::Corrupt {
        path: path.to_owned(),
        detail: format!("stream {:?}: {problem}", record.name),
    };
    let mut end_offset = record.end_offset;
    if let Some(tail) = read_last_batch(connection, record.id).map_err(fail)? {
        let (end, ts_us) = tail.check(record.end_offset).map_err(corrupt)?;
        end_offset = end_offset.max(end);
        last_ts_us = last_ts_us.max(Some(ts_us));
    }
    record.end_offset = end_offset;
    Ok((record, last_ts_us))
}

/// Checks that no publisher's mark (its last committed sequence number and offset) points beyond the stream's end. Runs
/// only at startup, because it scans one mark for every publisher id ever used.
fn check_marks(connection: &Connection, path: &Path, record: &JournalStreamMetadata) -> Result<(), JournalError> {
    let highest = connection
        .query_row("SELECT max(last_offset) FROM marks WHERE stream = ?1", [record.id], |row| {
            row.get::<_, Option<i64>>(0)
        })
        .map_err(|source| JournalError::sql("read marks", path, source))?;
    match highest.filter(|highest| *highest >= record.end_offset) {
        Some(highest) => {
            let (name, end) = (&record.name, record.end_offset);
            let detail =
                format!("stream {name:?}: a publisher's mark is at offset {highest}, but the end offset is {end}");
            Err(JournalError::Corrupt { path: path.to_owned(), detail })
        }
        None => Ok(()),
    }
}

/// Inserts the record of a new stream, creates its batch table and returns its id. The caller has validated the name.
pub(crate) fn create(
    transaction: &Transaction<'_>,
    spec: &DurableStreamSpec,
    stream_id: &str,
    created_us: i64,
) -> rusqlite::Result<u32> {
    let sort_by = sort_by_text(&spec.sort_by);
    let id = transaction.query_row(
        "INSERT INTO streams (name, stream_id, schema, sort_by, exactly_once, first_offset, end_offset, created_us)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?6, ?7) RETURNING id",
        params![spec.name, stream_id, spec.schema_canonical, sort_by, spec.exactly_once, FIRST_OFFSET, created_us],
        |row| row.get(0),
    )?;
    transaction.execute_batch(&database::create_batches(id))?;
    Ok(id)
}

/// The fields of a stream's last batch that the consistency check needs.
struct LastBatchMetadata {
    first_offset: i64,
    rows: u32,
    ts_us: i64,
    stamps: Option<String>,
    body_rows: u32,
    /// End offset of the stream's second-to-last batch, if there is one. Used to check that the last batch does not
    /// overlap it.
    previous_end: Option<i64>,
}

impl LastBatchMetadata {
    /// Validates the batch, and returns its end offset and last timestamp.
    fn check(&self, recorded_end: i64) -> Result<(i64, i64), String> {
        let at = self.first_offset;
        if self.rows == 0 || self.body_rows != self.rows {
            return Err(format!("the batch at offset {at} has {} rows, expected {}", self.body_rows, self.rows));
        }
        if let Some(stamps) = &self.stamps {
            let last = timestamps::parse(stamps, self.rows).and_then(|runs| runs.last().map(|run| run.ts_us));
            if last != Some(self.ts_us) {
                return Err(format!("the timestamps of the batch at offset {at} do not match its rows"));
            }
        }
        if self.previous_end.is_some_and(|end| end > at) {
            return Err(format!("the batches around offset {at} overlap"));
        }
        let end = at
            .checked_add(i64::from(self.rows))
            .ok_or_else(|| format!("the batch at offset {at} overflows the offset range"))?;
        // The end offset in the `streams` table must not fall inside the last batch. It may equal the batch's end after
        // an eviction, and is higher only if offsets were skipped.
        if at < FIRST_OFFSET || (recorded_end > at && recorded_end < end) {
            return Err(format!("the batch at offset {at} conflicts with the recorded end offset {recorded_end}"));
        }
        Ok((end, self.ts_us))
    }
}

fn read_last_batch(connection: &Connection, stream: u32) -> rusqlite::Result<Option<LastBatchMetadata>> {
    let sql = format!(
        "SELECT first_offset, count, ts_us, stamps, body FROM batches_{stream} ORDER BY first_offset DESC LIMIT 1"
    );
    let tail = connection
        .query_row(&sql, [], |row| {
            let body = row.get_ref(4)?.as_bytes()?;
            let complete = body.ends_with(b"\n");
            let lines = memchr::memchr_iter(b'\n', body).count();
            Ok(LastBatchMetadata {
                first_offset: row.get(0)?,
                rows: row.get(1)?,
                ts_us: row.get(2)?,
                stamps: row.get(3)?,
                body_rows: if complete { u32::try_from(lines).unwrap_or(u32::MAX) } else { 0 },
                previous_end: None,
            })
        })
        .optional()?;
    let Some(mut tail) = tail else { return Ok(None) };
    let sql = format!(
        "SELECT first_offset + count FROM batches_{stream} WHERE first_offset < ?1 ORDER BY first_offset DESC LIMIT 1"
    );
    tail.previous_end = connection.query_row(&sql, [tail.first_offset], |row| row.get(0)).optional()?;
    Ok(Some(tail))
}

fn read_record(row: &Row<'_>) -> rusqlite::Result<JournalStreamMetadata> {
    let name: String = row.get(1)?;
    Ok(JournalStreamMetadata {
        id: row.get(0)?,
        log: row.get::<_, Option<String>>(10)?.unwrap_or_else(|| name.clone()),
        name,
        stream_id: row.get(2)?,
        schema_canonical: row.get(3)?,
        sort_by: json_column(row, 4)?.unwrap_or_default(),
        exactly_once: row.get(5)?,
        unique: json_column(row, 12)?,
        view: json_column(row, 13)?,
        first_offset: row.get(6)?,
        floor: row.get(7)?,
        end_offset: row.get(8)?,
        created_us: row.get(9)?,
    })
}

pub(crate) fn sort_by_text(sort_by: &[String]) -> String {
    serde_json::Value::from(sort_by).to_string()
}

/// Describes the differing columns of two schemas, one string for each. Falls back to the column order, and then to the
/// full schemas.
fn schema_differences(one: &str, other: &str) -> (String, String) {
    let columns = |text: &str| -> Option<Map<String, Value>> {
        let mut schema: Value = json::deserialize(text).ok()?;
        let required = schema["required"].take();
        let Value::Object(mut columns) = schema["properties"].take() else { return None };
        for (name, column) in &mut columns {
            let is_required = required.as_array().is_some_and(|names| names.iter().any(|required| required == name));
            column.as_object_mut()?.insert("required".to_owned(), is_required.into());
        }
        Some(columns)
    };
    let whole = || (one.to_owned(), other.to_owned());
    let Some((ours, theirs)) = columns(one).zip(columns(other)) else { return whole() };
    let names: Vec<&String> = ours.keys().chain(theirs.keys().filter(|name| !ours.contains_key(*name))).collect();
    let names: Vec<&String> = names.into_iter().filter(|name| ours.get(*name) != theirs.get(*name)).collect();
    if names.is_empty() {
        let order = |columns: &Map<String, Value>| {
            format!(
                "with the columns in the order {}",
                columns.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
            )
        };
        return if ours.keys().eq(theirs.keys()) { whole() } else { (order(&ours), order(&theirs)) };
    }
    let describe = |columns: &Map<String, Value>| {
        let of = |name: &&String| match columns.get(*name) {
            Some(column) => format!("{name:?}: {column}"),
            None => format!("{name:?}: absent"),
        };
        names.iter().map(of).collect::<Vec<_>>().join(", ")
    };
    (describe(&ours), describe(&theirs))
}

/// Rejects a stream declaration that differs from the stream's record in the journal. An empty `sort_by` matches any
/// recorded order, which a migration may have set since the declaration was written.
pub(crate) fn check_declaration(
    spec: &DurableStreamSpec,
    recorded: &JournalStreamMetadata,
) -> Result<(), JournalError> {
    let mismatch = |field, declared: String, recorded: String| JournalError::DeclarationMismatch {
        name: spec.name.clone(),
        field,
        declared,
        recorded,
    };
    if spec.schema_canonical != recorded.schema_canonical {
        let (declared, recorded) = schema_differences(&spec.schema_canonical, &recorded.schema_canonical);
        return Err(mismatch("schema", declared, recorded));
    }
    if !spec.sort_by.is_empty() && spec.sort_by != recorded.sort_by {
        return Err(mismatch("sort_by", sort_by_text(&spec.sort_by), sort_by_text(&recorded.sort_by)));
    }
    if spec.exactly_once != recorded.exactly_once {
        return Err(mismatch("exactly_once", spec.exactly_once.to_string(), recorded.exactly_once.to_string()));
    }
    Ok(())
}
