//! The commit of a bulk load, which advances a stream past rows that are only in Parquet files.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

use rusqlite::Connection;
use streamcast_proto::{EncodedFrameBatch, OffsetAllocator};

use super::adopt::advance_stream_end;
use super::command::{CommandContext, CommandOutcome};
use crate::error::JournalError;
use crate::storage::loads::{self, LoadRecord};
use crate::unique::KeyHash;
use crate::unique::table::KeyRun;

/// Input to [`Command::CommitLoad`](crate::Command::CommitLoad).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadCommit {
    /// Journal id of the stream.
    pub stream: u32,
    /// The load, whose files are complete and durable.
    pub load: LoadRecord,
    /// Version of the validator that accepted the rows.
    pub validator_version: u64,
    /// Unique keys of the last rows.
    pub keys: Vec<KeyHash>,
}

/// Stores a load and moves the stream's end past it, inside the caller's transaction.
pub(crate) fn write_load(connection: &Connection, stream: u32, load: &LoadRecord) -> rusqlite::Result<()> {
    loads::write(connection, stream, load)?;
    advance_stream_end(connection, stream, load.offsets.end, Some(load.ts_us))
}

impl CommandContext<'_> {
    pub(super) fn commit_load(&mut self, commit: LoadCommit) -> Result<CommandOutcome, JournalError> {
        let LoadCommit { stream, load, validator_version, keys } = commit;
        let (record, last_ts_us) = self.view().require(stream)?;
        let state = self.writer.as_mut().and_then(|writer| writer.stream(stream));
        let floor = state.as_ref().and_then(|state| state.unique.as_ref()).map_or(i64::MIN, |unique| unique.floor());
        if state.is_some_and(|state| state.is_stopping())
            || record.end_offset != load.offsets.start
            || last_ts_us >= Some(load.ts_us)
            || self.view().validator(stream)?.version != validator_version
        {
            return Ok(CommandOutcome::Outdated);
        }
        let keys = KeyRun { first_offset: load.offsets.end - keys.len() as i64, ts_us: load.ts_us, floor, keys };
        self.transact_with_body("commit a load", |connection, body| {
            if let Some(body) = body {
                body.load(stream, &load);
                body.keys(stream, &keys);
            }
            write_load(connection, stream, &load)?;
            keys.write(connection, stream)
        })?;
        self.add_keys(stream, &keys);
        self.announce_load(stream, &load);
        Ok(CommandOutcome::Done)
    }

    /// Adds committed keys to the writer's filter, if it has read one.
    pub(crate) fn add_keys(&mut self, stream: u32, keys: &KeyRun) {
        if let Some(unique) = self.writer.as_mut().and_then(|writer| writer.stream(stream)?.unique.as_mut()) {
            unique.extend(keys);
        }
    }

    /// Updates the running writer's state after a load was committed, and queues the message that makes subscribers
    /// read its rows from storage.
    pub(crate) fn announce_load(&mut self, stream: u32, load: &LoadRecord) {
        let Some(writer) = &mut self.writer else { return };
        let Some(state) = writer.stream(stream) else { return };
        let end = load.offsets.end;
        state.end = OffsetAllocator::new(end);
        state.last_ts_us = load.ts_us;
        state.exclusive_ts_us = state.exclusive_ts_us.max(load.ts_us);
        if let Some(shared) = &state.shared {
            if load.is_backfill {
                shared.backfills.add(load.offsets.clone());
            }
            shared.last_send_us.store(load.ts_us, Relaxed);
            shared.end_offset.store(end, Release);
            shared.metrics.rows_total.fetch_add(end.abs_diff(load.offsets.start), Relaxed);
            shared.last_send_after_us.store(shared.started.1.elapsed().as_micros() as i64, Relaxed);
        }
        let tag = state.tag;
        writer.high_watermarks.record(stream, tag, end);
        let block = EncodedFrameBatch { end_offset: Some(end), bypasses_feeds: true, ..EncodedFrameBatch::default() };
        writer.advanced_streams.push((stream, Arc::new(block), 0, load.ts_us));
    }
}
