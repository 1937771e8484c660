//! Read-only access to the journal's tables.

use std::collections::HashMap;
use std::path::Path;

use rusqlite::{Connection, OptionalExtension as _};
use streamcast_proto::JournalStreamMetadata;

use super::deletion::DeletedStream;
use super::purge;
use crate::error::JournalError;
use crate::replication::state::{self, ReplicationState};
use crate::storage::stream_records::StreamRecordWithLastTimestamp;
use crate::storage::{holes, receipts, stream_records};
use crate::writer::validation::StoredValidator;

/// Per-stream state that the HTTP API loads from the journal at startup.
#[derive(Debug, Default)]
pub struct StreamAdminMetadataSnapshot {
    /// Version and expression of each validator, by stream id.
    pub validators: HashMap<u32, (u64, Option<String>)>,
    /// Number of offsets in holes, by stream id.
    pub hole_counts: HashMap<u32, i64>,
    /// End offset of each stream when the journal was upgraded from a format whose batch ids derived from offsets, by
    /// stream id.
    pub offset_batch_id_ends: HashMap<u32, i64>,
    /// Ids of the streams that have unpurged erasures.
    pub unpurged: Vec<u32>,
    /// Tombstones of deleted streams.
    pub deleted: Vec<DeletedStream>,
    /// Names of the streams that existed at startup, by UUID.
    pub names: HashMap<String, String>,
}

/// Queries on the journal. The connection is private, so code that is lent a view cannot write.
#[derive(Debug, Clone, Copy)]
pub struct JournalView<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) path: &'a Path,
}

impl JournalView<'_> {
    /// Reads the current record of the stream `name`.
    ///
    /// # Errors
    /// Fails if SQLite fails or the record is corrupt.
    pub fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, JournalError> {
        Ok(stream_records::find(self.connection, self.path, name)?.map(|(record, _)| record))
    }

    /// Reads the current version of a stream's validator.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn validator(&self, stream: u32) -> Result<StoredValidator, JournalError> {
        receipts::validator(self.connection, stream).map_err(self.sql_error("read a validator"))
    }

    /// Reads the journal's replication state; `None` if it is not in a group.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn replication(&self) -> Result<Option<ReplicationState>, JournalError> {
        state::read(self.connection).map_err(self.sql_error("read the replication state"))
    }

    /// Looks up a stream's name by its id.
    pub(crate) fn name_of(&self, stream: u32) -> Result<Option<String>, JournalError> {
        let sql = "SELECT name FROM streams WHERE id = ?1";
        self.connection.query_row(sql, [stream], |row| row.get(0)).optional().map_err(self.sql_error("read a stream"))
    }

    /// Reads the record and the last timestamp of a stream that must exist.
    pub(crate) fn require(&self, stream: u32) -> Result<StreamRecordWithLastTimestamp, JournalError> {
        let name = self.name_of(stream)?.ok_or(JournalError::UnknownStream { stream })?;
        stream_records::find(self.connection, self.path, &name)?.ok_or(JournalError::UnknownStream { stream })
    }

    /// Reads the per-stream state that the HTTP API needs at startup.
    pub(crate) fn recorded(&self) -> Result<StreamAdminMetadataSnapshot, JournalError> {
        let read = || {
            let mut names = self.connection.prepare("SELECT stream_id, name FROM streams")?;
            let names =
                names.query_map([], |row| row.try_into())?.collect::<rusqlite::Result<Vec<(String, String)>>>()?;
            let mut ends = self.connection.prepare("SELECT stream, end_offset FROM offset_batch_ids")?;
            let offset_batch_id_ends =
                ends.query_map([], |row| row.try_into())?.collect::<rusqlite::Result<Vec<(u32, i64)>>>()?;
            Ok(StreamAdminMetadataSnapshot {
                offset_batch_id_ends: offset_batch_id_ends.into_iter().collect(),
                names: names.into_iter().collect(),
                validators: receipts::validators(self.connection)?,
                hole_counts: holes::totals(self.connection)?.into_iter().collect(),
                unpurged: purge::unpurged(self.connection)?,
                deleted: super::deletion::deleted(self.connection, None)?,
            })
        };
        read().map_err(self.sql_error("load stream state"))
    }

    /// Returns a function that wraps a SQLite error with `action` and the journal's path.
    pub(crate) fn sql_error(&self, action: &'static str) -> impl FnOnce(rusqlite::Error) -> JournalError + use<> {
        let path = self.path.to_owned();
        move |source| JournalError::sql(action, &path, source)
    }
}
