//! Recent history of the exactly-once marks (docs/internals/storage-format.md#publisher-state).
//!
//! The `marks` table holds only each publisher's latest mark, but a table commit ends at an earlier offset. The history
//! records which offsets each publisher appended, so that its mark at any unpublished offset can be computed. Entries
//! are deleted once their rows are published.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use rusqlite::types::Type;
use rusqlite::{Connection, params};
use streamcast_proto::{MarkAdvance, PublisherSequenceMark, json};

use super::publisher_state::PublisherMarkRecord;

/// Maximum number of published history entries that one commit deletes.
const TRIMMED_PER_COMMIT: i64 = 8;

/// The stored form of one publisher's appends in one transaction: its id; the sequence number, offset and run of its
/// previous mark; its new run; and the first offset and row count of each append. A negative count stands for rows
/// that the unique key dropped when the stream ended at that offset.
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
    /// Records an advance of `publisher`, whose committed mark is `before`.
    pub(crate) fn push(&mut self, publisher: Arc<str>, before: PublisherSequenceMark, run: u64, advance: MarkAdvance) {
        let MarkAdvance { first_offset: first, rows: count, is_dropped } = advance;
        let appends = self.0.entry(publisher).or_insert(PublisherAppends { before, run, ranges: Vec::new() });
        appends.run = run;
        match appends.ranges.last_mut() {
            // No table can end between the previous mark and this one, so the history of an idle stream does not grow.
            None if is_dropped && before.last_offset == Some(first - 1) => appends.before.last_seq += u64::from(count),
            _ if is_dropped => appends.ranges.push((first, -i64::from(count))),
            Some((start, rows)) if *rows > 0 && *start + *rows == first => *rows += i64::from(count),
            _ => appends.ranges.push((first, count.into())),
        }
    }

    /// Converts the appends to their stored form. Returns `None` if there is nothing to store.
    pub(crate) fn to_entry(&self, stream: u32, published_end: i64) -> rusqlite::Result<Option<MarkHistoryEntry>> {
        let ends = self.0.values().filter_map(|it| it.ranges.last()).map(|(first, rows)| first + rows.max(&0));
        let Some(end_offset) = ends.max() else { return Ok(None) };
        let stored: Vec<StoredAppends<&str, _>> = self
            .0
            .iter()
            .filter(|(_, appends)| !appends.ranges.is_empty())
            .map(|(id, PublisherAppends { before, run, ranges })| {
                (&**id, before.last_seq, before.last_offset, before.run, *run, ranges)
            })
            .collect();
        let appends =
            serde_json::to_string(&stored).map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
        Ok(Some(MarkHistoryEntry { stream, end_offset, published_end, appends }))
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
        // A transaction whose rows were all dropped ends where an earlier one did, so the two lists are joined.
        connection
            .prepare_cached(
                "INSERT INTO mark_history (stream, end_offset, appends) VALUES (?1, ?2, ?3)
                 ON CONFLICT DO UPDATE SET appends = substr(appends, 1, length(appends) - 1) || ',' || substr(?3, 2)",
            )?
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
            for (first, count) in ranges {
                let rows = count.max(0);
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
                    marks.entry((last_offset, publisher.clone())).or_insert_with(mark);
                }
                (last_seq, last_offset, last_run) = (last_seq + count.unsigned_abs(), Some(first + rows - 1), run);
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

    #[test]
    fn dropped_rows_count_only_in_tables_that_have_the_rows_before_them() {
        let connection = Connection::open_in_memory().expect("a database");
        connection.execute_batch(&[receipts::TABLES, TABLES].concat()).expect("tables");
        let commit = |publisher: &str, last_seq, last_offset, first_offset, stored, dropped: &[u32]| {
            let mut history = UncommittedMarkHistory::default();
            for advance in MarkAdvance::spans(first_offset, stored, dropped) {
                history.push(publisher.into(), PublisherSequenceMark { last_seq, last_offset, run: 0 }, 0, advance);
            }
            history.to_entry(1, 0).expect("encoded").inspect(|entry| entry.write(&connection).expect("written"));
        };
        // "b" stores offset 1, drops two rows, and stores offset 2. "a" stores 3 to 5, after which "b" drops three rows.
        commit("b", 0, None, 1, 2, &[1, 2]);
        commit("a", 0, None, 3, 3, &[]);
        commit("b", 4, Some(2), 6, 0, &[0, 1]);
        commit("b", 6, Some(5), 6, 0, &[0]);
        let marks = superseded_marks(&connection, 1, &[2, 5]).expect("read");
        let marks: Vec<_> = marks.iter().map(|mark| (&*mark.publisher, mark.last_seq, mark.last_offset)).collect();
        assert_eq!(marks, [("b", 3, 1), ("b", 4, 2), ("a", 2, 4)]);
    }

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
                    let advance = MarkAdvance { first_offset: first, rows: count, is_dropped: false };
                    history.push(publisher.to_string().into(), before[publisher], 0, advance);
                    (mark.last_seq, mark.last_offset) = (mark.last_seq + u64::from(count), Some(rows.len() as i64));
                }
                if let Some(entry) = history.to_entry(1, ends[0]).expect("encoded") {
                    entry.write(&connection).expect("written");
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
