//! The principal that created each stream, for the quota on streams.
//!
//! An owner is recorded before its stream is created, and the record outlasts a deletion, so that neither a crash nor a
//! concurrent request can evade the quota. Records without a stream are removed when their owner creates another.

use super::command::{CommandContext, CommandOutcome};
use crate::error::JournalError;

impl CommandContext<'_> {
    pub(super) fn reserve_stream(
        &mut self,
        (name, owner): (&str, &str),
        max_streams: u64,
        is_only_request: bool,
    ) -> Result<CommandOutcome, JournalError> {
        let view = self.view();
        if view.record(name)?.is_some() || self.is_declared(name)? {
            return Ok(CommandOutcome::Done);
        }
        let sql = "SELECT count(*) FROM stream_owners WHERE owner = ?1 AND name <> ?2
                   AND (NOT ?3 OR EXISTS (SELECT 1 FROM streams WHERE name = stream_owners.name)
                        OR EXISTS (SELECT 1 FROM declarations WHERE name = stream_owners.name))";
        let owned = self.connection.query_row(sql, (owner, name, is_only_request), |row| row.get::<_, i64>(0));
        if owned.map_err(view.sql_error("count a principal's streams"))? as u64 >= max_streams {
            return Ok(CommandOutcome::QuotaExceeded);
        }
        self.transact("record a stream's owner", |connection| {
            if is_only_request {
                connection.execute(
                    "DELETE FROM stream_owners WHERE owner = ?1
                     AND NOT EXISTS (SELECT 1 FROM streams WHERE name = stream_owners.name)
                     AND NOT EXISTS (SELECT 1 FROM declarations WHERE name = stream_owners.name)",
                    [owner],
                )?;
            }
            connection.execute("INSERT OR REPLACE INTO stream_owners (name, owner) VALUES (?1, ?2)", [name, owner])
        })?;
        Ok(CommandOutcome::Done)
    }

    fn is_declared(&self, name: &str) -> Result<bool, JournalError> {
        let declaration = super::registry::declaration(self.connection, name);
        Ok(declaration.map_err(self.view().sql_error("read a declaration"))?.is_some())
    }
}
