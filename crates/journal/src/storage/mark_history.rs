//! Recent history of the exactly-once marks (docs/internals/storage-format.md#publisher-state).
//!
//! The `marks` table holds only each publisher's latest mark, but a table commit ends at an earlier offset. The history
//! records which offsets each publisher appended, so that its mark at any unpublished offset can be computed. Entries
//! are deleted once their rows are published.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use rusqlite::types::Type;
use rusqlite::{Connection, params};
use streamcast_proto::{PublisherSequenceMark, json};

use super::publisher_state::PublisherMarkRecord;

/// Maximum number of published history entries that one commit deletes.
const TRIMMED_PER_COMMIT: i64 = 8;

/// The stored form of one publisher's appends in one transaction: its id; the sequence number, offset and run of its
/// previous mark; its new run; and the first offset and row count of each append.
type StoredAppends<Id, Ranges> = (Id, u64, Option<i64>, u64, u64, Ranges);

/// One publisher's appends in the open transaction.
struct PublisherAppends {
    before: PublisherSequenceMark,
    run: u64,
    /// First offset and row count of each run of consecutive offsets.
    ranges: Vec<(i64, i64)>,
}

/// The exactly-once appends of one stream in the open transaction.
#[derive(Default)]
pub(crate) struct UncommittedMarkHistory(HashMap<Arc<str>, PublisherAppends>);

impl UncommittedMarkHistory {
    /// Records that `publisher`, whose committed mark is `before`, appended `count` rows from offset `first` on.
    pub(crate) fn push(
        &mut self,
        publisher: Arc<str>,
        before: PublisherSequenceMark,
        run: u64,
        first: i64,
        count: u32,
    ) {
        let appends = self.0.entry(publisher).or_insert(PublisherAppends { before, run, ranges: Vec::new() });
        appends.run = run;
        match appends.ranges.last_mut() {
            Some((start, rows)) if *start + *rows == first => *rows += i64::from(count),
            _ => appends.ranges.push((first, count.into())),
        }
    }

    /// Converts the appends to their stored form.
    pub(crate) fn to_entry(&self, stream: u32, published_end: i64) -> rusqlite::Result<MarkHistoryEntry> {
        let end = self.0.values().filter_map(|it| it.ranges.last()).map(|(first, rows)| first + rows).max();
        let stored: Vec<StoredAppends<&str, _>> = self
            .0
            .iter()
            .map(|(id, PublisherAppends { before, run, ranges })| {
                (&**id, before.last_seq, before.last_offset, before.run, *run, ranges)
            })
            .collect();
        let appends =
            serde_json::to_string(&stored).map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
        Ok(MarkHistoryEntry { stream, end_offset: end.unwrap_or(0), published_end, appends })
    }
}

/// One row of `mark_history`, and the offset up to which older rows may be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MarkHistoryEntry {
    pub stream: u32,
    pub end_offset: i64,
    pub published_end: i64,
    pub appends: String,
}

impl MarkHistoryEntry {
    /// Stores the entry, and deletes some entries whose rows lie below `published_end`.
    pub(crate) fn write(&self, connection: &Connection) -> rusqlite::Result<()> {
        connection
            .prepare_cached(
                "DELETE FROM mark_history WHERE stream = ?1 AND end_offset IN
                 (SELECT end_offset FROM mark_history WHERE stream = ?1 AND end_offset <= ?2 LIMIT ?3)",
            )?
            .execute(params![self.stream, self.published_end, TRIMMED_PER_COMMIT])?;
        connection
            .prepare_cached("INSERT INTO mark_history (stream, end_offset, appends) VALUES (?1, ?2, ?3)")?
            .execute(params![self.stream, self.end_offset, self.appends])
            .map(drop)
    }
}

/// Deletes up to `limit` history entries of a stream. Returns false if none were left.
pub(crate) fn delete_some(connection: &Connection, stream: u32, limit: i64) -> rusqlite::Result<bool> {
    let sql = "DELETE FROM mark_history WHERE stream = ?1 AND end_offset IN
               (SELECT end_offset FROM mark_history WHERE stream = ?1 LIMIT ?2)";
    Ok(connection.execute(sql, params![stream, limit])? > 0)
}

/// Returns the marks that were current when the stream ended at one of the ascending offsets `ends`, and that a later
/// append has replaced.
pub(crate) fn superseded_marks(
    connection: &Connection,
    stream: u32,
    ends: &[i64],
) -> rusqlite::Result<Vec<PublisherMarkRecord>> {
    let mut statement = connection
        .prepare_cached("SELECT appends FROM mark_history WHERE stream = ?1 AND end_offset > ?2 ORDER BY end_offset")?;
    let mut entries = statement.query(params![stream, ends.first()])?;
    let mut marks = BTreeMap::new();
    while let Some(entry) = entries.next()? {
        let stored: Vec<StoredAppends<String, Vec<(i64, i64)>>> = json::deserialize(entry.get_ref(0)?.as_str()?)
            .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, error.to_string().into()))?;
        for (publisher, mut last_seq, mut last_offset, mut last_run, run, ranges) in stored {
            for (first, rows) in ranges {
                // The ends at which this append had not begun, or was incomplete.
                let from = ends.partition_point(|end| Some(*end) <= last_offset);
                for end in ends[from..].iter().take_while(|end| **end < first + rows) {
                    let (last_seq, last_offset, run) = match end - first {
                        ..=0 => (last_seq, last_offset, last_run),
                        included => (last_seq + included as u64, Some(end - 1), run),
                    };
                    let Some(last_offset) = last_offset else { continue };
                    let mark = || PublisherMarkRecord {
                        publisher: publisher.clone(),
                        last_seq,
                        last_offset,
                        run,
                        owner: None,
                    };
                    marks.entry(last_offset).or_insert_with(mark);
                }
                (last_seq, last_offset, last_run) = (last_seq + rows as u64, Some(first + rows - 1), run);
            }
        }
    }
    Ok(marks.into_values().collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::publisher_state::TABLES;
    use crate::storage::receipts;

    proptest! {
        #[test]
        fn history_yields_every_publishers_mark_at_every_end(
            commits in prop::collection::vec(prop::collection::vec((0..4_usize, 1..5_u32), 1..6), 1..8),
            ends in prop::collection::btree_set(1..60_i64, 1..6),
        ) {
            let connection = Connection::open_in_memory().expect("a database");
            connection.execute_batch(&[receipts::TABLES, TABLES].concat()).expect("tables");
            let ends: Vec<i64> = ends.into_iter().collect();
            // The publisher of each offset from 1 on. Publisher 3 has no id.
            let (mut rows, mut marks) = (Vec::new(), [PublisherSequenceMark::default(); 3]);
            for appends in commits {
                let (mut history, before) = (UncommittedMarkHistory::default(), marks);
                for (publisher, count) in appends {
                    let first = rows.len() as i64 + 1;
                    rows.extend(std::iter::repeat_n(publisher, count as usize));
                    let Some(mark) = marks.get_mut(publisher) else { continue };
                    history.push(publisher.to_string().into(), before[publisher], 0, first, count);
                    (mark.last_seq, mark.last_offset) = (mark.last_seq + u64::from(count), Some(rows.len() as i64));
                }
                if marks != before {
                    history.to_entry(1, ends[0]).and_then(|entry| entry.write(&connection)).expect("written");
                }
            }
            let superseded = superseded_marks(&connection, 1, &ends).expect("read");
            for (publisher, latest) in marks.iter().enumerate() {
                let own = superseded.iter().filter(|mark| mark.publisher == publisher.to_string());
                let mut known: Vec<_> = own.map(|mark| (mark.last_offset, mark.last_seq)).collect();
                known.extend(latest.last_offset.map(|offset| (offset, latest.last_seq)));
                for end in &ends {
                    let offsets: Vec<i64> = (1..*end).zip(&rows).filter(|it| *it.1 == publisher).map(|it| it.0).collect();
                    let expected = offsets.last().map(|last| (*last, offsets.len() as u64));
                    prop_assert_eq!(known.iter().copied().filter(|(offset, _)| offset < end).max(), expected);
                }
            }
        }
    }
}
