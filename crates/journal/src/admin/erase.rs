//! Logical erasure of rows (docs/reference/http-api.md, "Erasures").
//!
//! One transaction turns the rows' offsets into holes, assigns the erasure its own offset (the marker) and writes the
//! receipt. After that commit no reader returns the rows, wherever they are stored. Their bytes are removed later by
//! the [purge](super::purge).

use std::ops::Range;
use std::sync::Arc;

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::{EncodedFrameBatch, OffsetAllocator, RowErasureRecord};

use super::amend::ReplacementRows;
use super::command::CommandContext;
use super::view::JournalView;
use crate::error::JournalError;
use crate::storage::receipts::{IdempotencyKey, IdempotencyReceipt};
use crate::storage::views::{self, ViewCommit};
use crate::storage::{holes, receipts};
use crate::unique::{self, KeyHash};
use crate::writer::plan::WriterStreamState;
use crate::writer::store::{insert_batch, insert_batch_sql};

pub(crate) const TABLES: &str = "
    ALTER TABLE skipped ADD COLUMN marker INTEGER;
    CREATE TABLE erasures (
        stream INTEGER NOT NULL REFERENCES streams(id),
        marker INTEGER NOT NULL,
        records INTEGER NOT NULL,
        ts_us INTEGER NOT NULL,
        purged_us INTEGER,
        PRIMARY KEY (stream, marker)
    ) STRICT, WITHOUT ROWID;
";

/// Record of a committed row erasure. Each erasure consumes one stream offset, called its marker, which identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedRowErasure {
    /// Offset assigned to the erasure itself.
    pub offset: i64,
    /// Number of rows erased.
    pub records: u32,
    /// Timestamp of the erasure, in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// Time at which the rows' bytes were removed from all storage, in microseconds; `None` until then.
    pub purged_us: Option<i64>,
    /// Whether the erasure was made by an earlier request with the same idempotency key.
    pub duplicate: bool,
}

/// Result of [`Command::Erase`](crate::Command::Erase).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowErasureOutcome {
    /// Success: the request to erase rows is committed to the journal.
    Recorded(CommittedRowErasure),
    /// The erasure request is rejected because its idempotency key was already used with a different request body.
    KeyReused,
    /// The erasure request is rejected because the table of idempotency receipts has no space for its new key.
    ReceiptsFull,
    /// The erasure request is rejected because the stream is stopping or is no longer attached to the journal writer.
    NotServed,
    /// The erasure request is rejected because each erasure consumes one offset, and the stream has reached the maximum
    /// offset.
    OffsetsExhausted,
    /// The amendment is rejected because it would erase no row, as when it is repeated.
    NothingToReplace,
    /// The amendment is rejected because the stream's validator changed after its rows were checked.
    StaleValidator,
    /// The amendment is rejected because one of its rows would be dropped as a duplicate.
    DuplicateKey {
        /// Index of that row among the replacements.
        index: usize,
        /// Offset of the row that has the key and is not erased; `None` if an earlier replacement has it.
        offset: Option<i64>,
    },
}

impl JournalView<'_> {
    /// Looks up the unexpired receipt for an idempotency key, without comparing body hashes.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn receipt(
        &self,
        stream: u32,
        idempotency_key: &IdempotencyKey,
        now_us: i64,
    ) -> Result<Option<IdempotencyReceipt>, JournalError> {
        receipts::find(self.connection, stream, idempotency_key.operation, &idempotency_key.key, now_us)
            .map_err(|source| JournalError::sql("read a receipt", self.path, source))
    }

    /// Returns the outcome of an earlier erasure with the same idempotency key, if any.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn find_earlier_erasure(
        &self,
        stream: u32,
        idempotency_key: &IdempotencyKey,
        now_us: i64,
    ) -> Result<Option<RowErasureOutcome>, JournalError> {
        let Some(receipt) = self.receipt(stream, idempotency_key, now_us)? else { return Ok(None) };
        if receipt.body_hash != idempotency_key.body_hash {
            return Ok(Some(RowErasureOutcome::KeyReused));
        }
        let fail = |source| JournalError::sql("read an erasure", self.path, source);
        let purged_us = self.purged_us(stream, receipt.first_offset).map_err(fail)?;
        let IdempotencyReceipt { first_offset: offset, count: records, ts_us, .. } = receipt;
        Ok(Some(RowErasureOutcome::Recorded(CommittedRowErasure {
            offset,
            records,
            ts_us,
            purged_us,
            duplicate: true,
        })))
    }

    /// Returns up to `limit` of a stream's most recent erasures, newest first.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn erasures(&self, stream: u32, limit: u32) -> Result<Vec<CommittedRowErasure>, JournalError> {
        let fail = |source| JournalError::sql("read erasures", self.path, source);
        let mut statement = self
            .connection
            .prepare_cached(
                "SELECT marker, records, ts_us, purged_us FROM erasures WHERE stream = ?1 ORDER BY marker DESC LIMIT ?2",
            )
            .map_err(fail)?;
        let rows = statement
            .query_map(params![stream, limit], |row| {
                Ok(CommittedRowErasure {
                    offset: row.get(0)?,
                    records: row.get(1)?,
                    ts_us: row.get(2)?,
                    purged_us: row.get(3)?,
                    duplicate: false,
                })
            })
            .map_err(fail)?;
        rows.collect::<rusqlite::Result<_>>().map_err(fail)
    }

    fn purged_us(&self, stream: u32, marker: i64) -> rusqlite::Result<Option<i64>> {
        let mut statement =
            self.connection.prepare_cached("SELECT purged_us FROM erasures WHERE stream = ?1 AND marker = ?2")?;
        Ok(statement.query_row(params![stream, marker], |row| row.get(0)).optional()?.flatten())
    }
}

impl CommandContext<'_> {
    pub(super) fn erase(
        &mut self,
        stream: u32,
        offsets: &[i64],
        idempotency_key: Option<&IdempotencyKey>,
        now_us: i64,
        replacements: Option<Box<ReplacementRows>>,
        view: Option<&ViewCommit>,
    ) -> Result<RowErasureOutcome, JournalError> {
        let refuses = |state: &mut WriterStreamState| {
            let only_erases = view.is_none() && replacements.is_none();
            state.is_stopping() || (!only_erases && state.view_refusal(view, state.end.durable()).is_some())
        };
        let attached = self.writer.as_mut().map(|writer| writer.stream(stream).map(refuses));
        let Some(is_stopping) = attached.unwrap_or(Some(false)) else { return Ok(RowErasureOutcome::NotServed) };
        if let Some(idempotency_key) = idempotency_key
            && let Some(erased) = self.view().find_earlier_erasure(stream, idempotency_key, now_us)?
        {
            return Ok(erased);
        }
        if is_stopping {
            return Ok(RowErasureOutcome::NotServed);
        }
        if idempotency_key.is_some() && !self.receipts.has_capacity(self.connection, stream, 0, now_us) {
            return Ok(RowErasureOutcome::ReceiptsFull);
        }
        self.ensure_can_commit("erase rows")?;
        let (marker, last_ts_us) = match self.writer.as_mut().and_then(|writer| writer.stream(stream)) {
            Some(state) => (state.end.durable(), state.last_ts_us),
            None => {
                let (record, last_ts_us) = self.view().require(stream)?;
                (record.end_offset, last_ts_us.unwrap_or(i64::MIN))
            }
        };
        if marker == i64::MAX {
            return Ok(RowErasureOutcome::OffsetsExhausted);
        }
        let ts_us = now_us.max(last_ts_us.saturating_add(1));
        let erasure = ErasureEffect::plan(self.connection, stream, (marker, ts_us), offsets);
        let erasure = erasure.map_err(self.view().sql_error("erase rows"))?;
        if replacements.is_some() && erasure.records == 0 {
            return Ok(RowErasureOutcome::NothingToReplace);
        }
        let batch = match replacements.map(|rows| self.plan_replacements(stream, (marker, ts_us), offsets, *rows)) {
            Some(planned) => match planned? {
                Ok(batch) => Some(batch),
                Err(refusal) => return Ok(refusal),
            },
            None => None,
        };
        let max_batch_bytes = self.max_batch_bytes;
        let (receipt_count, count_before) = (self.receipts, self.receipts.get());
        let written = self.transact_with_body("erase rows", |connection, mut body| {
            let erased_keys = erasure.write(connection)?;
            body.iter_mut().for_each(|body| body.erased(&erasure));
            if let Some(batch) = &batch {
                insert_batch(connection, &insert_batch_sql(stream), batch, max_batch_bytes)?;
                batch.keys.write(connection, stream)?;
                body.iter_mut().for_each(|body| body.rows(stream, batch));
            }
            for change in view.iter().flat_map(|view| &view.changes) {
                views::write_change(connection, stream, change)?;
                body.iter_mut().for_each(|body| body.view_progress(stream, change));
            }
            if let Some(IdempotencyKey { operation, key, body_hash }) = idempotency_key {
                let (id, count) = ((stream, *operation, key.as_str()), erasure.records);
                let receipt = IdempotencyReceipt { body_hash: *body_hash, first_offset: marker, count, ts_us };
                receipts::write(connection, id, &receipt, now_us)?;
                receipt_count.add(connection, 1, now_us)?;
                body.iter_mut().for_each(|body| body.receipt(id, &receipt));
            }
            Ok(erased_keys)
        });
        let erased_keys = written.inspect_err(|_| receipt_count.restore(count_before))?;
        let records = erasure.records;
        self.announce_erasure(&erasure, if records > 0 { offsets.to_vec() } else { Vec::new() });
        if let Some(unique) = self.writer.as_mut().and_then(|writer| writer.stream(stream)?.unique.as_mut()) {
            unique.remove(&erased_keys);
        }
        if let Some(batch) = batch {
            self.add_keys(stream, &batch.keys);
            self.announce_rows(stream, &batch);
        }
        let recorded = CommittedRowErasure { offset: marker, records, ts_us, purged_us: None, duplicate: false };
        Ok(RowErasureOutcome::Recorded(recorded))
    }

    /// Updates the running writer's state after an erasure was committed, and queues a message without rows from which
    /// the shards learn the new end offset and the erased offsets.
    pub(crate) fn announce_erasure(&mut self, erasure: &ErasureEffect, erased_offsets: Vec<i64>) {
        let &ErasureEffect { stream, marker, ts_us, .. } = erasure;
        let Some(writer) = &mut self.writer else { return };
        let Some(state) = writer.stream(stream) else { return };
        let end = marker + 1;
        state.end = OffsetAllocator::new(end);
        (state.last_ts_us, state.exclusive_ts_us) = (ts_us, ts_us);
        // If the query for the stream's last remaining row fails, use the erasure's own offset instead of returning an
        // error, because the erasure is already committed.
        let rows_end = state.trailing_holes.rows_end(self.connection, stream, end).unwrap_or(marker);
        let (tag, shared) = (state.tag, state.shared.clone());
        writer.high_watermarks.record(stream, tag, end);
        if let Some(shared) = shared {
            shared.note_erased_tail(rows_end, end);
            shared.end_offset.store(end, std::sync::atomic::Ordering::Release);
        }
        let block = EncodedFrameBatch { end_offset: Some(end), erased_offsets, ..EncodedFrameBatch::default() };
        writer.advanced_streams.push((stream, Arc::new(block), 0, ts_us));
    }
}

/// The changes that one erasure makes to the journal, apart from its receipt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ErasureEffect {
    pub stream: u32,
    pub marker: i64,
    pub ts_us: i64,
    /// Number of offsets in `holes`.
    pub records: u32,
    /// The newly erased offsets, ascending.
    pub holes: Vec<Range<i64>>,
}

impl ErasureEffect {
    /// Finds the ascending `offsets` that still hold a row.
    fn plan(
        connection: &Connection,
        stream: u32,
        (marker, ts_us): (i64, i64),
        offsets: &[i64],
    ) -> rusqlite::Result<Self> {
        let mut existing = holes::OffsetHoleCursor::new(connection, stream);
        let mut erasure = Self { stream, marker, ts_us, records: 0, holes: Vec::new() };
        for &offset in offsets.iter().filter(|offset| **offset < marker) {
            if existing.contains(offset)? {
                continue;
            }
            match erasure.holes.last_mut() {
                Some(hole) if hole.end == offset => hole.end += 1,
                Some(hole) if hole.end > offset => continue,
                _ => erasure.holes.push(offset..offset + 1),
            }
            erasure.records += 1;
        }
        Ok(erasure)
    }

    /// Stores the erasure and its holes inside the caller's transaction. Returns the unique keys that it frees.
    pub(crate) fn write(&self, connection: &Connection) -> rusqlite::Result<Vec<(KeyHash, i64)>> {
        let &Self { stream, marker, ts_us, records, .. } = self;
        let mut insert = connection
            .prepare_cached("INSERT INTO skipped (stream, first_offset, end_offset, marker) VALUES (?1, ?2, ?3, ?4)")?;
        for hole in self.holes.iter().chain([&(marker..marker + 1)]) {
            insert.execute(params![stream, hole.start, hole.end, marker])?;
        }
        connection
            .prepare_cached("INSERT INTO erasures (stream, marker, records, ts_us) VALUES (?1, ?2, ?3, ?4)")?
            .execute(params![stream, marker, records, ts_us])?;
        connection
            .prepare_cached("UPDATE streams SET end_offset = ?2, last_ts_us = ?3 WHERE id = ?1")?
            .execute(params![stream, marker + 1, ts_us])?;
        unique::table::erase(connection, stream, &self.holes)
    }
}

/// Reads all erasures of a stream in marker order.
pub(crate) fn all(connection: &Connection, stream: u32) -> rusqlite::Result<Vec<RowErasureRecord>> {
    let mut statement =
        connection.prepare_cached("SELECT marker, records, ts_us FROM erasures WHERE stream = ?1 ORDER BY marker")?;
    let erasures = statement.query_map([stream], |row| {
        Ok(RowErasureRecord { marker: row.get(0)?, records: row.get(1)?, ts_us: row.get(2)? })
    })?;
    erasures.collect()
}
