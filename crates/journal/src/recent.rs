//! Pages that were read a moment ago, for replays that want the same rows.
//!
//! When a network comes back, everybody resumes at about the same offset. Whoever begins within a page that is kept gets the rest
//! of it, and from there on asks for the very pages that the others do: rows are read and framed once for all of them.
//!
//! Filtered replays share such pages as well, and each looks its values up in them: if each read and looked at every row, a thousand of them
//! would be slower than their stream, and never get back to its feeds.
//!
//! Only pages with a row at every offset are kept, and whether one of these has been erased since is asked of the journal each time.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use streamcast_proto::frame;
use streamcast_proto::schema::{Sieve, Sifted};
use streamcast_proto::wire::row::row_of_frame;
use streamcast_sys::manner::give_way;
use streamcast_sys::telemetry::Telemetry;

use super::holes;
use super::page::{MAX_SCANNED_BYTES, PageError, Wanted};
use super::reader::Page;

/// How long a page is kept.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(2);

/// The most that is kept, over all streams; the oldest page makes room.
const MAX_BYTES: usize = 16 << 20;

/// What a page counts as at least, so that there are never many to look through.
const LEAST_PAGE_BYTES: usize = 16 << 10;

/// Bytes of frames of a page that is read for filtered replays. Those who keep together get on by one in each round.
const FILTERED_PAGE_BYTES: usize = 1 << 20;

/// Fewer rows before a hole are not worth sharing among those: a read of one's own goes past it.
const LEAST_FILTERED_ROWS: i64 = 256;

/// Bytes of frames that are looked at between two offers of the core to those that need it for rows on their way.
const PIECE_BYTES: usize = 4 << 10;

/// The frames of all offsets of `[from, next)`.
struct Kept {
    stream: u32,
    from: i64,
    next: i64,
    frames: Vec<u8>,
    read: Instant,
    /// Where each frame begins and the last one ends, if it was read for filtered replays.
    bounds: Vec<u32>,
    sieve: Mutex<Sieve>,
}

impl Kept {
    fn counted_bytes(&self) -> usize {
        (self.frames.len() + self.bounds.len() * (size_of::<u32>() + Sieve::ROW_BYTES)).max(LEAST_PAGE_BYTES)
    }

    fn frame(&self, number: u32) -> &[u8] {
        &self.frames[self.bounds[number as usize] as usize..self.bounds[number as usize + 1] as usize]
    }

    /// The row in a frame. Whoever looks at many gives way to others now and then.
    fn row(&self, number: u32, looked_bytes: &Cell<usize>) -> &[u8] {
        let frame = self.frame(number);
        if looked_bytes.replace(looked_bytes.get() + frame.len()) / PIECE_BYTES != looked_bytes.get() / PIECE_BYTES {
            give_way();
        }
        row_of_frame(frame)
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
        if let Page::Rows { frames, .. } = page
            && let Some(next) = dense_to(wanted, page)
        {
            self.add(wanted, next, frames.clone(), Vec::new());
        }
    }

    /// The same for filtered replays, which go to single frames of it.
    fn keep_for_filters(&self, wanted: &Wanted<'_>, page: Page) -> Option<Arc<Kept>> {
        let (next, Page::Rows { mut frames, .. }) = (dense_to(wanted, &page)?, page) else { return None };
        frames.shrink_to_fit();
        let ends = frame::each(&frames).scan(0, |end, frame| {
            *end += frame.len() as u32;
            Some(*end)
        });
        let bounds = std::iter::once(0).chain(ends).collect();
        Some(self.add(wanted, next, frames, bounds))
    }

    fn add(
        &self,
        &Wanted { stream, from, .. }: &Wanted<'_>,
        next: i64,
        frames: Vec<u8>,
        bounds: Vec<u32>,
    ) -> Arc<Kept> {
        let read = Instant::now();
        let kept = Arc::new(Kept { stream, from, next, frames, read, bounds, sieve: Mutex::default() });
        let mut pages = self.pages();
        pages.counted_bytes += kept.counted_bytes();
        pages.list.push_back(Arc::clone(&kept));
        drop(pages);
        self.expire(read);
        kept
    }

    /// The page that has `offset` and reaches furthest.
    fn find(&self, stream: u32, offset: i64, is_filtered: bool) -> Option<Arc<Kept>> {
        let has_it = |page: &&Arc<Kept>| {
            page.stream == stream
                && (page.from..page.next).contains(&offset)
                && !(is_filtered && page.bounds.is_empty())
        };
        self.pages().list.iter().filter(has_it).max_by_key(|page| page.next).cloned()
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
        let Some(kept) = self.find(stream, from, false) else { return Ok(None) };
        let Some(good_to) = good_to(connection, wanted)? else { return Ok(None) };
        let (frames, rows) = kept.part(from, good_to, max_bytes);
        let next = from + i64::from(rows);
        self.telemetry.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        Ok(Some(Page::Rows { frames: frames.to_vec(), rows, next, done: next >= until }))
    }

    /// The same for a filtered replay, out of all pages that are kept in a row: so it catches up with those before it. Where the first
    /// is not, `read` is to read it for all.
    pub(super) fn filtered_page(
        &self,
        connection: &Connection,
        wanted: &Wanted<'_>,
        read: Option<impl FnOnce(&Wanted<'_>) -> Result<Option<Page>, PageError>>,
    ) -> Result<Option<Page>, PageError> {
        let &Wanted { stream, from, until, max_bytes, allowance: None, filter: Some(filter) } = wanted else {
            return Ok(None);
        };
        let Some(predicate) = filter.predicate() else { return Ok(None) };
        let mut found = self.find(stream, from, true);
        if found.is_none() && read.is_none() {
            return Ok(None);
        }
        let is_worth_it = |good_to: &i64| *good_to == until || good_to - from >= LEAST_FILTERED_ROWS;
        let Some(good_to) = good_to(connection, wanted)?.filter(is_worth_it) else { return Ok(None) };
        let is_shared = found.is_some();
        if let Some(read) = read.filter(|_| !is_shared) {
            let all = Wanted { until: good_to, max_bytes: FILTERED_PAGE_BYTES, filter: None, ..*wanted };
            found = read(&all)?.and_then(|page| self.keep_for_filters(&all, page));
        }
        let (mut frames, mut rows, mut next, looked_bytes) = (Vec::new(), 0, from, Cell::new(0));
        'pages: while let Some(kept) = found {
            let (count, row) = ((kept.next - kept.from) as u32, |number| kept.row(number, &looked_bytes));
            // The row that takes the place of another has to be among those that are wanted.
            let latest_by = filter.latest_by().filter(|_| kept.next <= good_to);
            let Sifted { numbers, is_exact } =
                kept.sieve.lock().unwrap_or_else(PoisonError::into_inner).sift(predicate, latest_by, count, row);
            let before = |offset: i64| numbers.partition_point(|number| kept.from + i64::from(*number) < offset);
            for &number in &numbers[before(next)..before(good_to)] {
                if !is_exact && !predicate.matches(row(number)) {
                    continue;
                }
                let frame = kept.frame(number);
                if rows > 0 && frames.len() + frame.len() > max_bytes {
                    next = kept.from + i64::from(number);
                    break 'pages;
                }
                frames.extend_from_slice(frame);
                rows += 1;
            }
            next = kept.next.min(good_to);
            // A long filter is work for every page, however few rows that has.
            looked_bytes.update(|bytes| bytes + 16 * predicate.key().len());
            give_way();
            found = (next < good_to && looked_bytes.get() < MAX_SCANNED_BYTES)
                .then(|| self.find(stream, next, true))
                .flatten();
        }
        if is_shared {
            self.telemetry.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        }
        Ok((next > from).then_some(Page::Rows { frames, rows, next, done: next >= until }))
    }
}

/// Where a page that was read for `wanted` ends, if it has a row at every offset and may be kept.
fn dense_to(wanted: &Wanted<'_>, page: &Page) -> Option<i64> {
    let &Page::Rows { ref frames, rows, next, .. } = page else { return None };
    (rows > 0 && i64::from(rows) == next - wanted.from && frames.len() <= MAX_BYTES / 4 && is_plain(wanted))
        .then_some(next)
}

/// How far none of the rows that are wanted has been erased, unless the first has.
fn good_to(connection: &Connection, &Wanted { stream, from, until, .. }: &Wanted<'_>) -> rusqlite::Result<Option<i64>> {
    let good_to = holes::at_or_above(connection, stream, from)?.map_or(until, |(first, _)| first.min(until));
    // Asked second: a stream that is deleted has no holes any more.
    let is_good =
        good_to > from && connection.prepare_cached("SELECT 1 FROM streams WHERE id = ?1")?.exists([stream])?;
    Ok(is_good.then_some(good_to))
}

/// Whether all rows are wanted, as many as fit.
fn is_plain(wanted: &Wanted<'_>) -> bool {
    wanted.filter.is_none() && wanted.allowance.is_none()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::schema::{Filter, Predicate};

    use super::*;
    use crate::archive::NoArchive;
    use crate::reader::RowFilter;
    use crate::{page, sql};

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

    proptest! {
        #[test]
        fn so_is_a_filtered_one(
            steps in prop::collection::vec(
                ((1_i64..31, 0_i64..31, 1_usize..600), prop::collection::vec(0_usize..30, 1..20), any::<bool>(), prop::option::weighted(0.1, 1_i64..31)),
                1..20,
            ),
        ) {
            let (connection, recent) = (journal(), Recent::new(Arc::new(Telemetry::new(1))));
            let mut is_whole = true;
            for (asked, texts, has_company, erased) in steps {
                let texts: Vec<_> = texts.iter().map(|row| "x".repeat(row * 7)).collect();
                let filter = Filter::parse(&format!("{{\"t\":{texts:?}}}")).expect("a filter");
                let filter: RowFilter = Arc::new(Predicate::compile(&filter, None).expect("compiled"));
                let asked = Wanted { filter: Some(&filter), ..wanted(asked) };
                let for_all = has_company.then_some(|all: &Wanted<'_>| Ok(Some(read(&connection, all))));
                match recent.filtered_page(&connection, &asked, for_all).expect("asked") {
                    Some(shared @ Page::Rows { next, done, .. }) => {
                        prop_assert!(next > asked.from && next <= asked.until && done == (next == asked.until));
                        let Page::Rows { frames, rows, .. } = read(&connection, &Wanted { until: next, ..asked }) else { panic!() };
                        prop_assert_eq!(shared, Page::Rows { frames, rows, next, done });
                    }
                    _ => prop_assert!(!(has_company && is_whole && asked.from < asked.until)),
                }
                if let Some(offset) = erased {
                    connection.execute("INSERT INTO skipped VALUES (1, ?1, ?1 + 1)", [offset]).expect("erased");
                    is_whole = false;
                }
            }
        }
    }

    #[test]
    fn no_page_is_given_whole_to_a_filter_another_stream_or_a_deleted_one() {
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
