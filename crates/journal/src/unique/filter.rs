//! Decides which rows of a stream are duplicates.

use std::path::Path;

use rusqlite::Connection;
use siphasher::sip128::SipHasher13;
use streamcast_proto::{ConflationKey, JournalStreamMetadata, RowFieldIndex, Schema};

use super::table::{self, KeyRun};
use super::window::KeyWindow;
use super::{KeyHash, NO_KEY};
use crate::error::JournalError;
use crate::read::row_reader::JournalRowReader;

/// A stream's unique key, with the keys of its recent rows.
pub struct UniqueKeyFilter {
    stream: u32,
    schema: Schema,
    columns: ConflationKey,
    /// Keyed by the stream's UUID and the column names. Its output is stored, so it must never change.
    hasher: SipHasher13,
    window: KeyWindow,
    fields: RowFieldIndex,
    values: Vec<u8>,
}

impl std::fmt::Debug for UniqueKeyFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UniqueKeyFilter").field("columns", &self.columns).finish_non_exhaustive()
    }
}

impl UniqueKeyFilter {
    /// Reads the last `max_keys` keys of the stream `record` below `end_offset`. Returns `None` if it has no unique key.
    pub(crate) fn read(
        connection: &Connection,
        path: &Path,
        record: &JournalStreamMetadata,
        end_offset: i64,
        max_keys: usize,
    ) -> Result<Option<Self>, JournalError> {
        let Some(unique) = &record.unique else { return Ok(None) };
        let corrupt = |detail: String| JournalError::Corrupt { path: path.to_owned(), detail };
        let schema = Schema::compile_text(&record.schema_canonical, true).map_err(|it| corrupt(it.to_string()))?;
        let columns = ConflationKey::new(&unique.columns, Some(&schema)).map_err(|it| corrupt(it.to_string()))?;
        let salt = serde_json::json!([record.stream_id, unique.columns]).to_string();
        let hasher = SipHasher13::new_with_key(&SipHasher13::new().hash(salt.as_bytes()).as_bytes());
        let mut window = KeyWindow::new(unique.window_us, max_keys);
        let insert = |key, offset, ts_us| {
            if offset < end_offset {
                window.insert(key, offset, ts_us);
            }
        };
        table::read(connection, record.id, i64::MIN, insert)
            .map_err(|source| JournalError::sql("read unique keys", path, source))?;
        window.has_overflowed = false;
        let fields = RowFieldIndex::new();
        Ok(Some(Self { stream: record.id, schema, columns, hasher, window, fields, values: Vec::new() }))
    }

    /// Expires the keys whose window has ended at `now_us`.
    pub fn expire(&mut self, now_us: i64) {
        self.window.expire(now_us);
    }

    /// Returns `None` if the canonical `row` is a duplicate. Otherwise records that it is stored at `offset` and at the
    /// time `ts_us`, and returns its key.
    #[inline]
    pub fn admit(&mut self, row: &[u8], offset: i64, ts_us: i64) -> Option<KeyHash> {
        let key = self.key_of(row);
        if self.window.get(key).is_some() {
            return None;
        }
        self.window.insert(key, offset, ts_us);
        Some(key)
    }

    /// Whether a row that the journal has stored from the offset `from` on has the key of a row that this filter
    /// admitted from that offset on.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn collides_with(&self, journal: &JournalRowReader, from: i64) -> Result<bool, JournalError> {
        let mut collides = false;
        table::read(&journal.connection, self.stream, from, |key, _, _| collides |= self.window.get(key) >= Some(from))
            .map_err(|source| JournalError::sql("read unique keys", &journal.path, source))?;
        Ok(collides)
    }

    #[inline]
    pub(crate) fn key_of(&mut self, row: &[u8]) -> KeyHash {
        self.fields.scan(Some(&self.schema), row);
        self.values.clear();
        self.columns.push_normalized(row, &self.fields, &mut self.values);
        let has_null = self.values.split(|byte| *byte == b'\n').any(|value| value == b"null");
        if has_null { NO_KEY } else { self.hasher.hash(&self.values).as_bytes() }
    }

    /// Returns the offset of the unexpired row with `key`.
    pub(crate) fn offset_of(&self, key: KeyHash) -> Option<i64> {
        self.window.get(key)
    }

    /// Offset below which keys have expired.
    pub(crate) fn floor(&self) -> i64 {
        self.window.floor()
    }

    /// Whether keys have expired early for lack of room.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.window.has_overflowed
    }

    /// Adds keys that were committed without [`Self::admit`].
    pub(crate) fn extend(&mut self, run: &KeyRun) {
        run.keys.iter().zip(run.first_offset..).for_each(|(key, offset)| self.window.insert(*key, offset, run.ts_us));
    }

    /// Forgets the keys of erased rows.
    pub(crate) fn remove(&mut self, erased: &[(KeyHash, i64)]) {
        erased.iter().for_each(|(key, offset)| self.window.remove(*key, *offset));
    }

    /// Forgets the last admitted keys, after their transaction has failed.
    pub(crate) fn roll_back(&mut self, run: &KeyRun) {
        self.window.roll_back(run.first_offset, &run.keys);
    }
}
