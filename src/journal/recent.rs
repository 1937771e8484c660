//! Pages that were read a moment ago, for replays that want the same rows.
//!
//! When a network comes back, everybody resumes at about the same offset. Whoever begins within a page that is kept gets the rest
//! of it, and from there on asks for the very pages that the others do: rows are read and framed once for all of them.
//!
//! Only pages with a row at every offset are kept, and whether one of these has been erased since is asked of the journal each time.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use streamcast_shards::frame;

use super::holes;
use super::page::Wanted;
use super::reader::Page;
use crate::telemetry::Telemetry;

/// How long a page is kept.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(2);

/// The most that is kept, over all streams; the oldest page makes room.
const MAX_BYTES: usize = 16 << 20;

/// What a page counts as at least, so that there are never many to look through.
const LEAST_PAGE_BYTES: usize = 16 << 10;

/// The frames of all offsets of `[from, next)`.
struct Kept {
    stream: u32,
    from: i64,
    next: i64,
    frames: Vec<u8>,
    read: Instant,
}

impl Kept {
    fn counted_bytes(&self) -> usize {
        self.frames.len().max(LEAST_PAGE_BYTES)
    }

    /// The frames from offset `from` on, before `until`, up to `max_bytes` but one at least, and how many these are.
    fn part(&self, from: i64, until: i64, max_bytes: usize) -> (&[u8], u32) {
        let start = frame::each(&self.frames).take((from - self.from) as usize).map(<[u8]>::len).sum();
        let rest = &self.frames[start..];
        if until >= self.next && rest.len() <= max_bytes {
            return (rest, (self.next - from) as u32);
        }
        let (mut bytes, mut rows) = (0, 0);
        for frame in frame::each(rest).take((until - from) as usize) {
            if rows > 0 && bytes + frame.len() > max_bytes {
                break;
            }
            (bytes, rows) = (bytes + frame.len(), rows + 1);
        }
        (&rest[..bytes], rows)
    }
}

#[derive(Default)]
struct Pages {
    /// Oldest first.
    list: VecDeque<Arc<Kept>>,
    counted_bytes: usize,
}

/// The pages that are kept. Reader threads lock it, and nobody else.
pub(super) struct Recent {
    pages: Mutex<Pages>,
    telemetry: Arc<Telemetry>,
}

impl Recent {
    pub(super) fn new(telemetry: Arc<Telemetry>) -> Self {
        Self { pages: Mutex::default(), telemetry }
    }

    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a copy of the page that was read for `wanted`, if it can be of use to others.
    pub(super) fn keep(&self, wanted: &Wanted<'_>, page: &Page) {
        let &Page::Rows { ref frames, rows, next, .. } = page else { return };
        if rows == 0 || i64::from(rows) != next - wanted.from || frames.len() > MAX_BYTES / 4 || !is_plain(wanted) {
            return;
        }
        let read = Instant::now();
        let kept = Arc::new(Kept { stream: wanted.stream, from: wanted.from, next, frames: frames.clone(), read });
        let mut pages = self.pages();
        pages.counted_bytes += kept.counted_bytes();
        pages.list.push_back(kept);
        drop(pages);
        self.expire(read);
    }

    /// Drops what is too old or too much.
    pub(super) fn expire(&self, now: Instant) {
        let Pages { list, counted_bytes } = &mut *self.pages();
        while let Some(oldest) = list.pop_front_if(|it| *counted_bytes > MAX_BYTES || now >= it.read + KEPT_FOR) {
            *counted_bytes -= oldest.counted_bytes();
        }
        self.telemetry.writer.replay_kept_bytes.store(*counted_bytes as u64, Relaxed);
    }

    /// A page for `wanted` out of one that is kept. It may end earlier than one that is read would.
    pub(super) fn page(&self, connection: &Connection, wanted: &Wanted<'_>) -> rusqlite::Result<Option<Page>> {
        let &Wanted { stream, from, until, max_bytes, .. } = wanted;
        if !is_plain(wanted) {
            return Ok(None);
        }
        let has_it = |page: &&Arc<Kept>| page.stream == stream && (page.from..page.next).contains(&from);
        let found = self.pages().list.iter().filter(has_it).max_by_key(|page| page.next).cloned();
        let Some(kept) = found else { return Ok(None) };
        let good_to = holes::at_or_above(connection, stream, from)?.map_or(until, |(first, _)| first.min(until));
        // Asked second: a stream that is deleted has no holes any more.
        if good_to <= from || !connection.prepare_cached("SELECT 1 FROM streams WHERE id = ?1")?.exists([stream])? {
            return Ok(None);
        }
        let (frames, rows) = kept.part(from, good_to, max_bytes);
        let next = from + i64::from(rows);
        self.telemetry.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        Ok(Some(Page::Rows { frames: frames.to_vec(), rows, next, done: next >= until }))
    }
}

/// Whether all rows are wanted, as many as fit.
fn is_plain(wanted: &Wanted<'_>) -> bool {
    wanted.filter.is_none() && wanted.allowance.is_none()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::journal::archive::NoArchive;
    use crate::journal::{page, sql};

    /// A journal whose stream 1 has rows of many lengths at the offsets 1 to 30.
    fn journal() -> Connection {
        let connection = Connection::open_in_memory().expect("opens");
        let tables = "CREATE TABLE streams (id INTEGER); INSERT INTO streams VALUES (1);
                      CREATE TABLE skipped (stream INTEGER, first_offset INTEGER, end_offset INTEGER);";
        connection.execute_batch(&format!("{tables} {}", sql::create_batches(1))).expect("created");
        let body: String = (0..30).map(|row| format!("{{\"t\":\"{}\"}}\n", "x".repeat(row * 7))).collect();
        connection.execute("INSERT INTO batches_1 VALUES (1, 30, 5, NULL, ?1, NULL)", [body]).expect("inserted");
        connection
    }

    fn wanted((from, rows, max_bytes): (i64, i64, usize)) -> Wanted<'static> {
        Wanted { stream: 1, from, until: (from + rows).min(31), max_bytes, allowance: None, filter: None }
    }

    fn read(connection: &Connection, wanted: &Wanted<'_>) -> Page {
        page::read(connection, &NoArchive, wanted, false).expect("read").expect("near")
    }

    proptest! {
        #[test]
        fn a_shared_page_is_what_the_journal_would_give_now(
            steps in prop::collection::vec(((1_i64..31, 0_i64..31, 1_usize..3_000), prop::option::weighted(0.2, 1_i64..31)), 1..20),
        ) {
            let (connection, recent) = (journal(), Recent::new(Arc::new(Telemetry::new(1))));
            for (asked, erased) in steps {
                let asked = wanted(asked);
                if let Some(shared @ Page::Rows { next, done, .. }) = recent.page(&connection, &asked).expect("asked") {
                    prop_assert!(next > asked.from && next <= asked.until && done == (next == asked.until));
                    let Page::Rows { frames, rows, .. } = read(&connection, &Wanted { until: next, ..asked }) else { panic!() };
                    prop_assert_eq!(shared, Page::Rows { frames, rows, next, done });
                }
                recent.keep(&asked, &read(&connection, &asked));
                if let Some(offset) = erased {
                    connection.execute("INSERT INTO skipped VALUES (1, ?1, ?1 + 1)", [offset]).expect("erased");
                }
            }
        }
    }

    #[test]
    fn nothing_is_shared_with_a_filter_another_stream_or_a_deleted_one() {
        let (connection, recent) = (journal(), Recent::new(Arc::new(Telemetry::new(1))));
        let all = wanted((1, 30, 1 << 20));
        let gets = |wanted: &Wanted<'_>| recent.page(&connection, wanted).expect("asked");
        recent.keep(&all, &read(&connection, &all));
        assert_eq!(gets(&all), Some(read(&connection, &all)));
        connection.execute("INSERT INTO streams VALUES (2)", []).expect("inserted");
        assert_eq!(gets(&Wanted { stream: 2, ..all }), None);
        assert_eq!(gets(&Wanted { filter: Some(&(Arc::new(|_: &[u8]| false) as _)), ..all }), None);
        connection.execute("DELETE FROM streams", []).expect("deleted");
        assert_eq!(gets(&all), None);
    }

    #[test]
    fn what_is_kept_is_bounded_and_goes_with_time() {
        let telemetry = Arc::new(Telemetry::new(1));
        let recent = Recent::new(Arc::clone(&telemetry));
        let kept_bytes = || telemetry.writer.replay_kept_bytes.load(Relaxed) as usize;
        for (page_bytes, most_pages) in [(1 << 20, 16), (10, 1_024)] {
            for from in 0..2 * most_pages as i64 {
                let wanted = Wanted { stream: 1, from, until: i64::MAX, max_bytes: 1, allowance: None, filter: None };
                recent.keep(&wanted, &Page::Rows { frames: vec![0; page_bytes], rows: 1, next: from + 1, done: false });
                assert!((1..=MAX_BYTES).contains(&kept_bytes()) && recent.pages().list.len() <= most_pages);
            }
            recent.expire(Instant::now() + KEPT_FOR);
            assert_eq!((kept_bytes(), recent.pages().list.len()), (0, 0));
        }
    }
}
