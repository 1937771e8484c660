//! Commands that create a stream, undo its creation, or change its settings.

use rusqlite::{Connection, params};
use streamcast_proto::{DurableStreamSpec, UniqueKey, ViewDefinition, check_durable_name};

use super::command::CommandContext;
use crate::error::JournalError;
use crate::storage::{stream_records, views};
use crate::writer::validation::StoredValidator;

/// Stores or clears a stream's validator and returns the new validator version, starting at 1.
fn record_validator(connection: &Connection, stream: u32, source: Option<&str>) -> rusqlite::Result<u64> {
    let version = connection.query_row(
        "INSERT INTO validators (stream, version, source) VALUES (?1, 1, ?2)
         ON CONFLICT DO UPDATE SET version = version + 1, source = excluded.source RETURNING version",
        params![stream, source],
        |row| row.get::<_, i64>(0),
    )?;
    Ok(version as u64)
}

impl CommandContext<'_> {
    pub(super) fn create_stream(
        &mut self,
        spec: &DurableStreamSpec,
        validator: Option<&str>,
        view: Option<&ViewDefinition>,
        stream_id: &str,
        created_us: i64,
    ) -> Result<(), JournalError> {
        if let Some(record) = self.view().record(&spec.name)? {
            return stream_records::check_declaration(spec, &record);
        }
        check_durable_name(&spec.name)?;
        self.transact("create a stream", |transaction| {
            let stream = stream_records::create(transaction, spec, stream_id, created_us)?;
            if validator.is_some() {
                record_validator(transaction, stream, validator)?;
            }
            view.map_or(Ok(()), |view| views::write_definition(transaction, stream, view).map(drop))
        })
    }

    pub(super) fn set_view(&mut self, stream: u32, view: &ViewDefinition) -> Result<(), JournalError> {
        if self.transact("change a view", |connection| views::write_definition(connection, stream, view))? == 0 {
            return Err(JournalError::UnknownStream { stream });
        }
        Ok(())
    }

    pub(super) fn undo_create(&mut self, stream: u32) -> Result<(), JournalError> {
        self.detach(stream);
        self.transact("undo a stream's creation", |connection| {
            connection.execute("DELETE FROM validators WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM published WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM streams WHERE id = ?1", [stream])?;
            connection.execute_batch(&format!("DROP TABLE batches_{stream}"))
        })
    }

    pub(super) fn set_exactly_once(&mut self, stream: u32, exactly_once: bool) -> Result<(), JournalError> {
        let sql = "UPDATE streams SET exactly_once = ?2 WHERE id = ?1";
        match self
            .transact("update exactly_once", |connection| connection.execute(sql, params![stream, exactly_once]))?
        {
            0 => Err(JournalError::UnknownStream { stream }),
            _ => Ok(()),
        }
    }

    pub(super) fn set_unique_key(&mut self, stream: u32, unique: Option<&UniqueKey>) -> Result<(), JournalError> {
        self.detach(stream);
        let text = unique.map(|unique| serde_json::json!(unique).to_string());
        let sql = "UPDATE streams SET unique_key = ?2 WHERE id = ?1";
        let update = |connection: &rusqlite::Transaction<'_>| {
            if unique.is_none() {
                crate::unique::table::delete_some(connection, stream, -1)?;
            }
            connection.execute(sql, params![stream, text])
        };
        match self.transact("update the unique key", update)? {
            0 => Err(JournalError::UnknownStream { stream }),
            _ => Ok(()),
        }
    }

    pub(super) fn set_validator(&mut self, stream: u32, source: Option<&str>) -> Result<u64, JournalError> {
        let version =
            self.transact("store a validator", |transaction| record_validator(transaction, stream, source))?;
        if let Some(state) = self.writer.as_mut().and_then(|writer| writer.stream(stream)) {
            state.validator = StoredValidator { version, source: source.map(Into::into) };
        }
        Ok(version)
    }
}
