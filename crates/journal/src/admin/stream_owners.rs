//! The principal that created each stream, for the quota on streams.
//!
//! An owner is recorded before its stream is created, so that neither a crash nor a concurrent request can evade the
//! quota. If the creation then fails, the record stays until the owner reaches its limit.

use rusqlite::params;

use super::command::{CommandContext, CommandOutcome};
use crate::error::JournalError;

impl CommandContext<'_> {
    pub(super) fn reserve_stream(
        &mut self,
        (name, owner): (&str, &str),
        max_streams: u64,
        is_only_request: bool,
    ) -> Result<CommandOutcome, JournalError> {
        let count = |sql: &str| {
            let count = self.connection.query_row(sql, [name, owner], |row| row.get::<_, i64>(0));
            count.map(|count| count as u64).map_err(self.view().sql_error("count a principal's streams"))
        };
        let existing = count(
            "SELECT (SELECT count(*) FROM streams WHERE name = ?1) + (SELECT count(*) FROM declarations WHERE name = ?1)
             + (SELECT count(*) FROM stream_owners WHERE name = ?1 AND owner = ?2)",
        )?;
        if existing > 0 {
            return Ok(CommandOutcome::Done);
        }
        let is_full = count("SELECT count(*) FROM stream_owners WHERE name <> ?1 AND owner = ?2")? >= max_streams;
        let created = "SELECT count(*) FROM stream_owners AS it WHERE it.name <> ?1 AND owner = ?2
                       AND (EXISTS (SELECT 1 FROM streams WHERE name = it.name)
                            OR EXISTS (SELECT 1 FROM declarations WHERE name = it.name))";
        if is_full && (!is_only_request || count(created)? >= max_streams) {
            return Ok(CommandOutcome::QuotaExceeded);
        }
        self.transact("record a stream's owner", |connection| {
            if is_full {
                connection.execute(
                    "DELETE FROM stream_owners WHERE owner = ?1
                     AND NOT EXISTS (SELECT 1 FROM streams WHERE name = stream_owners.name)
                     AND NOT EXISTS (SELECT 1 FROM declarations WHERE name = stream_owners.name)",
                    [owner],
                )?;
            }
            connection
                .execute("INSERT OR REPLACE INTO stream_owners (name, owner) VALUES (?1, ?2)", params![name, owner])
        })?;
        Ok(CommandOutcome::Done)
    }
}
