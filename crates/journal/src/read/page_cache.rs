//! Replay page cache: short-lived sharing of pages between replays of the same rows.
//!
//! After a network outage, many subscribers resume at about the same offset. A replay that starts inside a cached page
//! gets the rest of that page and is then aligned with the other replays, so rows are read and framed once.
//!
//! Filtered replays share pages too and look up their values in a per-page index. If each scanned every row, a thousand
//! of them would be slower than the stream and never catch up with the live feed.
//!
//! Only pages without holes are cached, and every hit is checked against the journal for erasures.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use streamcast_proto::{FilterCandidateRows, RowsByColumnValueIndex, iter_frames, row_of_frame};
use streamcast_sys::{BrokerTelemetry, throttle};

use super::page::{MAX_SCANNED_BYTES, PageReadError, ReplayPageQuery};
use super::request::ReplayPage;
use crate::storage::holes;

/// Time to live of a cached page.
pub(crate) const CACHE_TTL: Duration = Duration::from_secs(2);

/// Capacity of the page cache over all streams. The oldest page is dropped first.
const MAX_BYTES: usize = 16 << 20;

/// Minimum size that a cached replay page counts against the cache capacity. This bounds the number of pages, which are
/// searched linearly.
const MIN_CHARGED_BYTES: usize = 16 << 10;

/// Size in bytes of an unfiltered replay page that is read into the cache so that several filtered replays can share
/// it.
const FILTERED_PAGE_BYTES: usize = 1 << 20;

/// A filtered replay uses the replay page cache only if at least this many rows precede the next hole (range of missing
/// offsets). Cached reads stop at a hole, while direct journal reads continue past it.
const MIN_SHARED_FILTERED_ROWS: i64 = 256;

/// Bytes of frames scanned between two calls to the background throttle.
const THROTTLE_INTERVAL_BYTES: usize = 4 << 10;

/// A cached replay page: the WebSocket frames of all rows at offsets `[from, next)` of one stream.
struct CachedReplayPage {
    stream: u32,
    generation: i64,
    from: i64,
    next: i64,
    frames: Vec<u8>,
    read_at: Instant,
    /// Byte position of each WebSocket frame in `frames`, followed by the end of the last frame. Only filtered replays
    /// need this random access; otherwise the list is empty.
    bounds: Vec<u32>,
    value_index: Mutex<RowsByColumnValueIndex>,
}

impl CachedReplayPage {
    fn charged_bytes(&self) -> usize {
        (self.frames.len() + self.bounds.len() * (size_of::<u32>() + RowsByColumnValueIndex::MAX_BYTES_PER_ROW))
            .max(MIN_CHARGED_BYTES)
    }

    fn frame(&self, number: u32) -> &[u8] {
        &self.frames[self.bounds[number as usize] as usize..self.bounds[number as usize + 1] as usize]
    }

    /// Returns the row at index `number` of this cached replay page. Adds its size to `scanned_bytes`, and periodically
    /// calls the background throttle, which may pause the thread.
    fn row(&self, number: u32, scanned_bytes: &Cell<usize>) -> &[u8] {
        let frame = self.frame(number);
        if scanned_bytes.replace(scanned_bytes.get() + frame.len()) / THROTTLE_INTERVAL_BYTES
            != scanned_bytes.get() / THROTTLE_INTERVAL_BYTES
        {
            throttle();
        }
        row_of_frame(frame)
    }

    /// Returns the cached frames for the offsets `[from, until)` and their count. Stops at `max_bytes`, but returns at
    /// least one frame.
    fn slice(&self, from: i64, until: i64, max_bytes: usize) -> (&[u8], u32) {
        let start = iter_frames(&self.frames).take((from - self.from) as usize).map(<[u8]>::len).sum();
        let rest = &self.frames[start..];
        if until >= self.next && rest.len() <= max_bytes {
            return (rest, (self.next - from) as u32);
        }
        let (mut bytes, mut rows) = (0, 0);
        for frame in iter_frames(rest).take((until - from) as usize) {
            if rows > 0 && bytes + frame.len() > max_bytes {
                break;
            }
            (bytes, rows) = (bytes + frame.len(), rows + 1);
        }
        (&rest[..bytes], rows)
    }
}

#[derive(Default)]
struct CachedReplayPageList {
    /// Cached pages, oldest first.
    list: VecDeque<Arc<CachedReplayPage>>,
    charged_bytes: usize,
}

/// Cache of recently read replay pages, shared by the reader threads.
pub(crate) struct ReplayPageCache {
    pages: Mutex<CachedReplayPageList>,
    telemetry: Arc<BrokerTelemetry>,
}

impl ReplayPageCache {
    pub(crate) fn new(telemetry: Arc<BrokerTelemetry>) -> Self {
        Self { pages: Mutex::default(), telemetry }
    }

    fn pages(&self) -> MutexGuard<'_, CachedReplayPageList> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches a copy of the page read for `query`, if it is unfiltered and has no holes.
    pub(crate) fn insert(&self, query: &ReplayPageQuery<'_>, page: &ReplayPage) {
        if let ReplayPage::Rows { frames, .. } = page
            && let Some(next) = dense_end(query, page)
        {
            self.add(query, next, frames.clone(), Vec::new());
        }
    }

    /// Caches a page together with its frame boundaries, which filtered replays need for random access.
    fn insert_indexed(&self, query: &ReplayPageQuery<'_>, page: ReplayPage) -> Option<Arc<CachedReplayPage>> {
        let (next, ReplayPage::Rows { mut frames, .. }) = (dense_end(query, &page)?, page) else { return None };
        frames.shrink_to_fit();
        let ends = iter_frames(&frames).scan(0, |end, frame| {
            *end += frame.len() as u32;
            Some(*end)
        });
        let bounds = std::iter::once(0).chain(ends).collect();
        Some(self.add(query, next, frames, bounds))
    }

    fn add(
        &self,
        &ReplayPageQuery { stream, generation, from, .. }: &ReplayPageQuery<'_>,
        next: i64,
        frames: Vec<u8>,
        bounds: Vec<u32>,
    ) -> Arc<CachedReplayPage> {
        let read_at = Instant::now();
        let cached = Arc::new(CachedReplayPage {
            stream,
            generation,
            from,
            next,
            frames,
            read_at,
            bounds,
            value_index: Mutex::default(),
        });
        let mut pages = self.pages();
        pages.charged_bytes += cached.charged_bytes();
        pages.list.push_back(Arc::clone(&cached));
        drop(pages);
        self.expire(read_at);
        cached
    }

    /// Finds a cached replay page of the query's stream that contains `offset`, preferring the one with the highest end offset.
    fn find(&self, query: &ReplayPageQuery<'_>, offset: i64, is_filtered: bool) -> Option<Arc<CachedReplayPage>> {
        let contains_offset = |page: &&Arc<CachedReplayPage>| {
            (page.stream, page.generation) == (query.stream, query.generation)
                && (page.from..page.next).contains(&offset)
                && !(is_filtered && page.bounds.is_empty())
        };
        self.pages().list.iter().filter(contains_offset).max_by_key(|page| page.next).cloned()
    }

    /// Drops pages that have expired or exceed the capacity.
    pub(crate) fn expire(&self, now: Instant) {
        let CachedReplayPageList { list, charged_bytes } = &mut *self.pages();
        while let Some(oldest) = list.pop_front_if(|it| *charged_bytes > MAX_BYTES || now >= it.read_at + CACHE_TTL) {
            *charged_bytes -= oldest.charged_bytes();
        }
        self.telemetry.writer.replay_cache_bytes.store(*charged_bytes as u64, Relaxed);
    }

    /// Serves an unfiltered `query` from the cache. The result may be shorter than a page read from the journal.
    pub(crate) fn page(
        &self,
        connection: &Connection,
        query: &ReplayPageQuery<'_>,
    ) -> rusqlite::Result<Option<ReplayPage>> {
        let &ReplayPageQuery { from, until, max_bytes, .. } = query;
        if !is_unfiltered(query) {
            return Ok(None);
        }
        let Some(cached) = self.find(query, from, false) else { return Ok(None) };
        let Some(valid_until) = valid_until(connection, query)? else { return Ok(None) };
        let (frames, rows) = cached.slice(from, valid_until, max_bytes);
        let next = from + i64::from(rows);
        self.telemetry.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        Ok(Some(ReplayPage::Rows { frames: frames.to_vec(), rows, next, done: next >= until }))
    }

    /// Serves a filtered `query` from consecutive cached pages, which lets a replay catch up with the replays ahead of
    /// it. On a cache miss, calls `read`, if given, to load an unfiltered page that other replays can share.
    pub(crate) fn filtered_page(
        &self,
        connection: &Connection,
        query: &ReplayPageQuery<'_>,
        read: Option<impl FnOnce(&ReplayPageQuery<'_>) -> Result<Option<ReplayPage>, PageReadError>>,
    ) -> Result<Option<ReplayPage>, PageReadError> {
        let &ReplayPageQuery { from, until, max_bytes, budget: None, filter: Some(filter), .. } = query else {
            return Ok(None);
        };
        let Some(predicate) = filter.predicate() else { return Ok(None) };
        let mut found = self.find(query, from, true);
        if found.is_none() && read.is_none() {
            return Ok(None);
        }
        let is_worth_sharing =
            |valid_until: &i64| *valid_until == until || valid_until - from >= MIN_SHARED_FILTERED_ROWS;
        let Some(valid_until) = valid_until(connection, query)?.filter(is_worth_sharing) else { return Ok(None) };
        let is_shared = found.is_some();
        if let Some(read) = read.filter(|_| !is_shared) {
            let all = ReplayPageQuery { until: valid_until, max_bytes: FILTERED_PAGE_BYTES, filter: None, ..*query };
            found = read(&all)?.and_then(|page| self.insert_indexed(&all, page));
        }
        let (mut frames, mut rows, mut next, scanned_bytes) = (Vec::new(), 0, from, Cell::new(0));
        'pages: while let Some(cached) = found {
            let (count, row) = ((cached.next - cached.from) as u32, |number| cached.row(number, &scanned_bytes));
            // Apply conflation (keeping only the latest row per key) only if the replay covers the cached page to its
            // end. Otherwise a row could be dropped in favour of a later row that is never sent.
            let latest_by = filter.latest_by().filter(|_| cached.next <= valid_until);
            let FilterCandidateRows { row_numbers, is_exact } = cached
                .value_index
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .select(predicate, latest_by, count, row);
            let before = |offset: i64| row_numbers.partition_point(|number| cached.from + i64::from(*number) < offset);
            for &number in &row_numbers[before(next)..before(valid_until)] {
                if !is_exact && !predicate.matches(row(number)) {
                    continue;
                }
                let frame = cached.frame(number);
                if rows > 0 && frames.len() + frame.len() > max_bytes {
                    next = cached.from + i64::from(number);
                    break 'pages;
                }
                frames.extend_from_slice(frame);
                rows += 1;
            }
            next = cached.next.min(valid_until);
            // Charge the size of the filter expression against this request's scan limit, because a large filter takes
            // time on every cached page, however few rows the page has.
            scanned_bytes.update(|bytes| bytes + 16 * predicate.key().len());
            throttle();
            found = (next < valid_until && scanned_bytes.get() < MAX_SCANNED_BYTES)
                .then(|| self.find(query, next, true))
                .flatten();
        }
        if is_shared {
            self.telemetry.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        }
        Ok((next > from).then_some(ReplayPage::Rows { frames, rows, next, done: next >= until }))
    }
}

/// End offset of `page` if it is cacheable: unfiltered, not too large, and with a row at every offset.
fn dense_end(query: &ReplayPageQuery<'_>, page: &ReplayPage) -> Option<i64> {
    let &ReplayPage::Rows { ref frames, rows, next, .. } = page else { return None };
    (rows > 0 && i64::from(rows) == next - query.from && frames.len() <= MAX_BYTES / 4 && is_unfiltered(query))
        .then_some(next)
}

/// Returns the offset up to which a replay query may be served from the cache: the end of the query or the start of its
/// first hole, since cached pages may hold rows that were erased later. `None` if the query starts in a hole or the
/// stream was deleted.
fn valid_until(
    connection: &Connection,
    &ReplayPageQuery { stream, from, until, .. }: &ReplayPageQuery<'_>,
) -> rusqlite::Result<Option<i64>> {
    let valid_until = holes::at_or_above(connection, stream, from)?.map_or(until, |(first, _)| first.min(until));
    // Check that the stream exists after reading the holes, because deleting a stream also deletes its holes.
    let is_valid =
        valid_until > from && connection.prepare_cached("SELECT 1 FROM streams WHERE id = ?1")?.exists([stream])?;
    Ok(is_valid.then_some(valid_until))
}

/// Whether the query has neither a filter nor a response budget.
fn is_unfiltered(query: &ReplayPageQuery<'_>) -> bool {
    query.filter.is_none() && query.budget.is_none()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::{CompiledFilter, ParsedRowFilter};

    use super::*;
    use crate::read::archive::EmptyArchive;
    use crate::read::page;
    use crate::read::request::ReplayFilter;
    use crate::storage::database;

    /// Creates an in-memory journal whose stream 1 has rows of varying length at offsets 1 to 30.
    fn journal() -> Connection {
        let connection = Connection::open_in_memory().expect("open");
        let tables = "CREATE TABLE streams (id INTEGER); INSERT INTO streams VALUES (1);
                      CREATE TABLE skipped (stream INTEGER, first_offset INTEGER, end_offset INTEGER);";
        connection.execute_batch(&format!("{tables} {}", database::create_batches(1))).expect("created");
        let body: String = (0..30).map(|row| format!("{{\"t\":\"{}\"}}\n", "x".repeat(row * 7))).collect();
        connection.execute("INSERT INTO batches_1 VALUES (1, 30, 5, NULL, ?1, NULL)", [body]).expect("inserted");
        connection
    }

    fn query((from, rows, max_bytes): (i64, i64, usize)) -> ReplayPageQuery<'static> {
        ReplayPageQuery {
            stream: 1,
            generation: 0,
            from,
            until: (from + rows).min(31),
            max_bytes,
            budget: None,
            filter: None,
        }
    }

    fn read(connection: &Connection, query: &ReplayPageQuery<'_>) -> ReplayPage {
        page::read(connection, &EmptyArchive, query, false).expect("read").expect("rows are local")
    }

    proptest! {
        #[test]
        fn cached_page_matches_a_fresh_read(
            steps in prop::collection::vec(((1_i64..31, 0_i64..31, 1_usize..3_000), prop::option::weighted(0.2, 1_i64..31)), 1..20),
        ) {
            let (connection, cache) = (journal(), ReplayPageCache::new(Arc::new(BrokerTelemetry::new(1))));
            for (requested, erased) in steps {
                let requested = query(requested);
                if let Some(shared @ ReplayPage::Rows { next, done, .. }) = cache.page(&connection, &requested).expect("query") {
                    prop_assert!(next > requested.from && next <= requested.until && done == (next == requested.until));
                    let fresh = read(&connection, &ReplayPageQuery { until: next, ..requested });
                    let ReplayPage::Rows { frames, rows, .. } = fresh else { panic!() };
                    prop_assert_eq!(shared, ReplayPage::Rows { frames, rows, next, done });
                }
                cache.insert(&requested, &read(&connection, &requested));
                if let Some(offset) = erased {
                    connection.execute("INSERT INTO skipped VALUES (1, ?1, ?1 + 1)", [offset]).expect("erased");
                }
            }
        }
    }

    proptest! {
        #[test]
        fn cached_filtered_page_matches_a_fresh_read(
            steps in prop::collection::vec(
                ((1_i64..31, 0_i64..31, 1_usize..600), prop::collection::vec(0_usize..30, 1..20), any::<bool>(), prop::option::weighted(0.1, 1_i64..31)),
                1..20,
            ),
        ) {
            let (connection, cache) = (journal(), ReplayPageCache::new(Arc::new(BrokerTelemetry::new(1))));
            let mut has_no_holes = true;
            for (requested, texts, has_peers, erased) in steps {
                let texts: Vec<_> = texts.iter().map(|row| "x".repeat(row * 7)).collect();
                let filter = ParsedRowFilter::parse(&format!("{{\"t\":{texts:?}}}")).expect("a filter");
                let filter: ReplayFilter = Arc::new(CompiledFilter::compile(&filter, None).expect("compiled"));
                let requested = ReplayPageQuery { filter: Some(&filter), ..query(requested) };
                let shared_read = has_peers.then_some(|all: &ReplayPageQuery<'_>| Ok(Some(read(&connection, all))));
                match cache.filtered_page(&connection, &requested, shared_read).expect("query") {
                    Some(shared @ ReplayPage::Rows { next, done, .. }) => {
                        prop_assert!(next > requested.from && next <= requested.until && done == (next == requested.until));
                        let fresh = read(&connection, &ReplayPageQuery { until: next, ..requested });
                        let ReplayPage::Rows { frames, rows, .. } = fresh else { panic!() };
                        prop_assert_eq!(shared, ReplayPage::Rows { frames, rows, next, done });
                    }
                    _ => prop_assert!(!(has_peers && has_no_holes && requested.from < requested.until)),
                }
                if let Some(offset) = erased {
                    connection.execute("INSERT INTO skipped VALUES (1, ?1, ?1 + 1)", [offset]).expect("erased");
                    has_no_holes = false;
                }
            }
        }
    }

    #[test]
    fn cache_misses_for_filters_other_streams_and_deleted_streams() {
        let (connection, cache) = (journal(), ReplayPageCache::new(Arc::new(BrokerTelemetry::new(1))));
        let all = query((1, 30, 1 << 20));
        let gets = |query: &ReplayPageQuery<'_>| cache.page(&connection, query).expect("query");
        cache.insert(&all, &read(&connection, &all));
        assert_eq!(gets(&all), Some(read(&connection, &all)));
        connection.execute("INSERT INTO streams VALUES (2)", []).expect("inserted");
        assert_eq!(gets(&ReplayPageQuery { stream: 2, ..all }), None);
        assert_eq!(gets(&ReplayPageQuery { generation: 1, ..all }), None);
        assert_eq!(gets(&ReplayPageQuery { filter: Some(&(Arc::new(|_: &[u8]| false) as _)), ..all }), None);
        connection.execute("DELETE FROM streams", []).expect("deleted");
        assert_eq!(gets(&all), None);
    }

    #[test]
    fn cache_is_bounded_and_expires() {
        let telemetry = Arc::new(BrokerTelemetry::new(1));
        let cache = ReplayPageCache::new(Arc::clone(&telemetry));
        let cached_bytes = || telemetry.writer.replay_cache_bytes.load(Relaxed) as usize;
        for (page_bytes, max_pages) in [(1 << 20, 16), (10, 1_024)] {
            for from in 0..2 * max_pages as i64 {
                let query = ReplayPageQuery {
                    stream: 1,
                    generation: 0,
                    from,
                    until: i64::MAX,
                    max_bytes: 1,
                    budget: None,
                    filter: None,
                };
                cache.insert(
                    &query,
                    &ReplayPage::Rows { frames: vec![0; page_bytes], rows: 1, next: from + 1, done: false },
                );
                assert!((1..=MAX_BYTES).contains(&cached_bytes()) && cache.pages().list.len() <= max_pages);
            }
            cache.expire(Instant::now() + CACHE_TTL);
            assert_eq!((cached_bytes(), cache.pages().list.len()), (0, 0));
        }
    }
}
