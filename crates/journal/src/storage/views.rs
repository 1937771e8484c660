//! The definitions of views, and the progress that each view commits together with its rows.
//!
//! Progress is a set of entries. The journal interprets only [`RETENTION_STOPS_KEY`].

use std::collections::BTreeMap;

use data_encoding::BASE64;
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _, params};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use streamcast_proto::{ViewDefinition, json};

use crate::error::JournalError;
use crate::read::row_reader::JournalRowReader;

pub(crate) const TABLES: &str = "
    ALTER TABLE streams ADD COLUMN view TEXT;
    CREATE TABLE view_progress (
        stream INTEGER NOT NULL,
        key TEXT NOT NULL,
        value BLOB NOT NULL,
        UNIQUE (stream, key)
    ) STRICT;
";

/// Key of the entry that holds a view's [`RetentionStops`], as a JSON array.
pub const RETENTION_STOPS_KEY: &str = "retention";

/// Prefix of the keys of saved operator state. These entries can be large, and are not published with the tables.
pub const VIEW_STATE_PREFIX: &str = "state/";

/// A key with its new value, or with `None` to delete it.
pub type ViewProgressChange = (String, Option<Vec<u8>>);

/// The changes of a view's progress that belong to one transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ViewCommit {
    /// The transaction is refused unless the view ends at this offset.
    pub expected_end: i64,
    /// The changed entries.
    pub changes: Vec<ViewProgressChange>,
}

/// The retention floors of one stream that a view permits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionStops {
    /// UUID of a source, or of the view itself.
    pub stream_id: String,
    /// The permitted floors, ascending. Any floor below the first is permitted too.
    pub floors: Vec<i64>,
    /// The view has seen the stream's erasures below this offset. After a later one, no floor is permitted.
    pub verified_end: i64,
}

/// A view as a backup or the published state holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedView {
    definition: ViewDefinition,
    /// The values are in base64.
    progress: BTreeMap<String, String>,
}

fn parse<T: DeserializeOwned>(text: &[u8]) -> rusqlite::Result<T> {
    json::deserialize(text).map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, Box::new(error)))
}

/// Returns the number of streams that were changed.
pub(crate) fn write_definition(connection: &Connection, stream: u32, view: &ViewDefinition) -> rusqlite::Result<usize> {
    let text = serde_json::json!(view).to_string();
    connection.execute("UPDATE streams SET view = ?2 WHERE id = ?1", params![stream, text])
}

pub(crate) fn write_change(connection: &Connection, stream: u32, change: &ViewProgressChange) -> rusqlite::Result<()> {
    let written = match change {
        (key, Some(value)) => connection
            .prepare_cached("INSERT INTO view_progress VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET value = ?3")?
            .execute(params![stream, key, value]),
        (key, None) => connection
            .prepare_cached("DELETE FROM view_progress WHERE stream = ?1 AND key = ?2")?
            .execute(params![stream, key]),
    };
    written.map(drop)
}

/// Deletes a few entries of a deleted view. Returns false if none were left.
pub(crate) fn delete_some(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    let sql = "DELETE FROM view_progress WHERE rowid IN (SELECT rowid FROM view_progress WHERE stream = ?1 LIMIT 8)";
    Ok(connection.execute(sql, [stream])? > 0)
}

pub(crate) fn import(connection: &Connection, stream: u32, view: &ExportedView) -> rusqlite::Result<()> {
    write_definition(connection, stream, &view.definition)?;
    connection.execute("DELETE FROM view_progress WHERE stream = ?1", [stream])?;
    view.progress.iter().try_for_each(|(key, value)| {
        let value = BASE64.decode(value.as_bytes());
        let value = value.map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
        write_change(connection, stream, &(key.clone(), Some(value)))
    })
}

/// Returns the journal id, the name and the definition of each view that is or reads the stream `stream_id`.
pub(crate) fn involving(
    connection: &Connection,
    stream_id: &str,
) -> rusqlite::Result<Vec<(u32, String, ViewDefinition)>> {
    let sql = "SELECT id, name, view FROM streams WHERE instr(view, ?1) OR (view IS NOT NULL AND stream_id = ?1)";
    let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, parse(row.get_ref(2)?.as_bytes()?)?));
    connection.prepare_cached(sql)?.query_map([stream_id], read)?.collect()
}

impl JournalRowReader {
    /// Reads the definition of a view; `None` if the stream is not one.
    ///
    /// # Errors
    /// Fails if SQLite fails or the definition is corrupt.
    pub fn view_definition(&self, stream: u32) -> Result<Option<ViewDefinition>, JournalError> {
        let sql = "SELECT view FROM streams WHERE id = ?1 AND view IS NOT NULL";
        let found = self.connection.query_row(sql, [stream], |row| parse(row.get_ref(0)?.as_bytes()?));
        found.optional().map_err(|source| self.sql_error(source))
    }

    /// Reads the keys of a view's progress, in ascending order.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn view_keys(&self, stream: u32) -> Result<Vec<String>, JournalError> {
        let read = || -> rusqlite::Result<_> {
            let sql = "SELECT key FROM view_progress WHERE stream = ?1 ORDER BY key";
            self.connection.prepare_cached(sql)?.query_map([stream], |row| row.get(0))?.collect()
        };
        read().map_err(|source| self.sql_error(source))
    }

    /// Reads one entry of a view's progress.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn view_entry(&self, stream: u32, key: &str) -> Result<Option<Vec<u8>>, JournalError> {
        let sql = "SELECT value FROM view_progress WHERE stream = ?1 AND key = ?2";
        let found = self.connection.query_row(sql, params![stream, key], |row| row.get(0));
        found.optional().map_err(|source| self.sql_error(source))
    }

    /// Reads a view for a restore, with its operator state if `has_state`. Returns `None` for another stream.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn exported_view(&self, stream: u32, has_state: bool) -> Result<Option<ExportedView>, JournalError> {
        let Some(definition) = self.view_definition(stream)? else { return Ok(None) };
        let read = || -> rusqlite::Result<_> {
            let sql = "SELECT key, value FROM view_progress WHERE stream = ?1 AND (?2 OR key NOT LIKE ?3 || '%')";
            let entry = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, BASE64.encode(row.get_ref(1)?.as_bytes()?)));
            self.connection.prepare(sql)?.query_map(params![stream, has_state, VIEW_STATE_PREFIX], entry)?.collect()
        };
        Ok(Some(ExportedView { definition, progress: read().map_err(|source| self.sql_error(source))? }))
    }

    /// Returns the highest retention floor, up to `wanted`, that all views permit for the stream `name`.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn floor_permitted_by_views(&self, name: &str, wanted: i64) -> Result<i64, JournalError> {
        let Some((record, _)) = self.stream(name)? else { return Ok(wanted) };
        let last_hole = self.last_hole(record.id)?.unwrap_or(0);
        let mut floor = wanted;
        for (view, _, definition) in involving(&self.connection, &record.stream_id).map_err(|it| self.sql_error(it))? {
            let Some(text) = self.view_entry(view, RETENTION_STOPS_KEY)? else {
                floor = if definition.reads(&record.stream_id) { 0 } else { floor };
                continue;
            };
            let stops: Vec<RetentionStops> = parse(&text).map_err(|source| self.sql_error(source))?;
            for stops in stops.iter().filter(|stops| stops.stream_id == record.stream_id) {
                let permitted = stops.floors.iter().rfind(|floor| **floor <= wanted).map_or(wanted, |floor| *floor);
                floor = floor.min(if last_hole <= stops.verified_end { permitted } else { 0 });
            }
        }
        Ok(floor)
    }
}
