//! Eviction and log rollover: the commands behind sealing, migrating, retiring or reviving a stream.

use rusqlite::params;
use streamcast_proto::{JournalStreamMetadata, PublisherMarkCache};

use super::command::CommandContext;
use super::deletion::delete_some_marks;
use crate::error::JournalError;
use crate::storage::eviction::{EvictionProgress, EvictionTransactionLimits, StreamEndPosition};
use crate::storage::{eviction, stream_records};

impl CommandContext<'_> {
    /// Runs one eviction step.
    pub(crate) fn evict(
        &mut self,
        stream: u32,
        below: i64,
        limits: EvictionTransactionLimits,
    ) -> Result<EvictionProgress, JournalError> {
        let (end, shared) = match self.writer.as_mut().and_then(|writer| writer.stream(stream)) {
            Some(state) => {
                let last_ts_us = Some(state.last_ts_us).filter(|ts_us| *ts_us != i64::MIN);
                (StreamEndPosition { offset: state.end.durable(), last_ts_us }, state.shared.clone())
            }
            None => {
                let (record, last_ts_us) = self.view().require(stream)?;
                (StreamEndPosition { offset: record.end_offset, last_ts_us }, None)
            }
        };
        let step =
            self.transact("evict sealed rows", |connection| eviction::step(connection, stream, below, end, limits))?;
        if let (Some(evicted_below), Some(shared)) = (step.evicted_below, shared) {
            shared.lake.set_evicted_end(evicted_below);
        }
        Ok(step)
    }

    pub(super) fn begin_log(
        &mut self,
        stream: u32,
        log: String,
        schema_canonical: String,
        sort_by: Vec<String>,
        floor: Option<i64>,
    ) -> Result<(), JournalError> {
        let (record, _) = self.view().require(stream)?;
        let changed = JournalStreamMetadata { log, schema_canonical, sort_by, floor, ..record.clone() };
        if changed == record {
            return Ok(());
        }
        self.require_unserved(stream)?;
        let first = eviction::first_stored_offset(self.connection, stream);
        if let Some(first) = first.map_err(self.view().sql_error("find the first row"))? {
            return Err(JournalError::UnsealedRows { name: record.name, first });
        }
        self.transact("start a new log", |connection| {
            let sort_by = stream_records::sort_by_text(&changed.sort_by);
            let sql = "UPDATE streams SET log = ?2, schema = ?3, sort_by = ?4, floor = ?5 WHERE id = ?1";
            connection.execute(sql, params![stream, changed.log, changed.schema_canonical, sort_by, floor]).map(drop)
        })
    }

    /// Deletes a bounded number of a stream's publisher marks. Returns true while more may remain.
    pub(super) fn clear_marks(&mut self, stream: u32) -> Result<bool, JournalError> {
        if let Some(state) = self.writer.as_mut().and_then(|writer| writer.stream(stream)) {
            state.marks = PublisherMarkCache::default();
        }
        self.transact("clear publisher marks", |connection| delete_some_marks(connection, stream))
    }
}
