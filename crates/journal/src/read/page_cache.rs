//! Replay page cache: short-lived sharing of pages between replays of the same rows.
//!
//! After a network outage, many subscribers resume at about the same offset. A replay that starts inside cached rows
//! gets the rest of them and is then aligned with the other replays. Aligned replays with the same output also share the
//! encoded page, so rows are read and encoded once.
//!
//! Filtered replays share rows too and look up their values in a per-page index. If each scanned every row, a thousand
//! of them would be slower than the stream and never catch up with the live feed.
//!
//! Only pages without holes are cached, and every hit is checked against the journal for erasures.

use std::any::Any;
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use streamcast_proto::{FilterCandidateRows, RowsByColumnValueIndex};
use streamcast_sys::{ProcessState, throttle};

use super::encoder::{PageEncoder, RowPage};
use super::page::{MAX_SCANNED_BYTES, PageExtent, PageReadError, ReplayPageQuery, THROTTLE_INTERVAL_ROWS};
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

/// Bytes of rows scanned between two calls to the background throttle.
const THROTTLE_INTERVAL_BYTES: usize = 4 << 10;

/// All rows at the offsets `[from, next)` of one stream.
pub(crate) struct CachedPage {
    stream: u32,
    generation: i64,
    from: i64,
    next: i64,
    bytes: usize,
    read_at: Instant,
    content: CachedContent,
}

enum CachedContent {
    /// Unencoded rows. Only a page that was read for filtered replays has an index.
    Rows { rows: RowPage, index: Option<Mutex<RowsByColumnValueIndex>> },
    /// The output of an encoder with this [`PageEncoder::cache_key`].
    Encoded { key: String, page: Box<dyn Any + Send + Sync> },
}

impl CachedPage {
    fn charged_bytes(&self) -> usize {
        let index_bytes = self.indexed().map_or(0, |(rows, _)| rows.len() * RowsByColumnValueIndex::MAX_BYTES_PER_ROW);
        (self.bytes + index_bytes).max(MIN_CHARGED_BYTES)
    }

    fn rows(&self) -> Option<&RowPage> {
        if let CachedContent::Rows { rows, .. } = &self.content { Some(rows) } else { None }
    }

    fn indexed(&self) -> Option<(&RowPage, &Mutex<RowsByColumnValueIndex>)> {
        if let CachedContent::Rows { rows, index: Some(index) } = &self.content { Some((rows, index)) } else { None }
    }

    fn encoded<P: 'static>(&self, wanted: &str) -> Option<&P> {
        match &self.content {
            CachedContent::Encoded { key, page } if key == wanted => page.downcast_ref(),
            _ => None,
        }
    }
}

/// Returns the JSON of row `number`. Adds its size to `scanned_bytes`, and periodically calls the background throttle,
/// which may pause the thread.
fn scan_row<'a>(rows: &'a RowPage, number: u32, scanned_bytes: &Cell<usize>) -> &'a [u8] {
    let json = rows.row(number as usize).json;
    let before = scanned_bytes.replace(scanned_bytes.get() + json.len() + RowPage::INDEX_ENTRY_BYTES);
    if before / THROTTLE_INTERVAL_BYTES != scanned_bytes.get() / THROTTLE_INTERVAL_BYTES {
        throttle();
    }
    json
}

#[derive(Default)]
struct CachedPageList {
    /// Cached pages, oldest first.
    list: VecDeque<Arc<CachedPage>>,
    charged_bytes: usize,
}

/// Cache of recently read replay pages, shared by the reader threads.
pub(crate) struct ReplayPageCache {
    pages: Mutex<CachedPageList>,
    process: Arc<ProcessState>,
}

impl ReplayPageCache {
    pub(crate) fn new(process: Arc<ProcessState>) -> Self {
        Self { pages: Mutex::default(), process }
    }

    fn pages(&self) -> MutexGuard<'_, CachedPageList> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches the rows read for the unfiltered `query`, if there is one for every offset of `extent`.
    pub(crate) fn insert_rows(
        &self,
        query: &ReplayPageQuery<'_>,
        extent: PageExtent,
        mut rows: RowPage,
        is_indexed: bool,
    ) -> Option<Arc<CachedPage>> {
        self.insert(query, PageExtent { rows: rows.len() as u32, ..extent }, rows.bytes(), || {
            rows.shrink_to_fit();
            CachedContent::Rows { rows, index: is_indexed.then(Mutex::default) }
        })
    }

    /// Caches a copy of the page, of size `bytes`, that was encoded for the unfiltered `query`, if it has no holes.
    pub(crate) fn insert_encoded<P: Clone + Send + Sync + 'static>(
        &self,
        query: &ReplayPageQuery<'_>,
        extent: PageExtent,
        key: &str,
        page: &P,
        bytes: usize,
    ) {
        self.insert(query, extent, bytes, || CachedContent::Encoded {
            key: key.to_owned(),
            page: Box::new(page.clone()),
        });
    }

    fn insert(
        &self,
        &ReplayPageQuery { stream, generation, from, .. }: &ReplayPageQuery<'_>,
        PageExtent { rows, next, .. }: PageExtent,
        bytes: usize,
        content: impl FnOnce() -> CachedContent,
    ) -> Option<Arc<CachedPage>> {
        if rows == 0 || i64::from(rows) != next - from || bytes > MAX_BYTES / 4 {
            return None;
        }
        let read_at = Instant::now();
        let cached = Arc::new(CachedPage { stream, generation, from, next, bytes, read_at, content: content() });
        let mut pages = self.pages();
        pages.charged_bytes += cached.charged_bytes();
        pages.list.push_back(Arc::clone(&cached));
        drop(pages);
        self.expire(read_at);
        Some(cached)
    }

    /// Finds a usable page of the query's stream that contains `offset`, preferring the one with the highest end offset.
    fn find(
        &self,
        query: &ReplayPageQuery<'_>,
        offset: i64,
        is_usable: impl Fn(&CachedPage) -> bool,
    ) -> Option<Arc<CachedPage>> {
        let matches = |page: &&Arc<CachedPage>| {
            (page.stream, page.generation) == (query.stream, query.generation)
                && (page.from..page.next).contains(&offset)
                && is_usable(page)
        };
        self.pages().list.iter().filter(matches).max_by_key(|page| page.next).cloned()
    }

    /// Drops pages that have expired or exceed the capacity.
    pub(crate) fn expire(&self, now: Instant) {
        let CachedPageList { list, charged_bytes } = &mut *self.pages();
        while let Some(oldest) = list.pop_front_if(|it| *charged_bytes > MAX_BYTES || now >= it.read_at + CACHE_TTL) {
            *charged_bytes -= oldest.charged_bytes();
        }
        self.process.metrics.writer.replay_cache_bytes.store(*charged_bytes as u64, Relaxed);
    }

    /// Counts the rows of a cache hit and returns its extent.
    fn record_hit(&self, query: &ReplayPageQuery<'_>, rows: u32, next: i64) -> PageExtent {
        self.process.metrics.writer.replay_shared_rows_total.fetch_add(u64::from(rows), Relaxed);
        PageExtent { rows, next, done: next >= query.until }
    }

    /// Returns a copy of the page with the encoding `key` that starts where the unfiltered `query` starts.
    pub(crate) fn encoded_page<P: Clone + 'static>(
        &self,
        connection: &Connection,
        query: &ReplayPageQuery<'_>,
        key: &str,
    ) -> rusqlite::Result<Option<(P, PageExtent)>> {
        let fits = |page: &CachedPage| {
            page.from == query.from
                && page.next <= query.until
                && page.bytes <= query.max_bytes
                && page.encoded::<P>(key).is_some()
        };
        let Some(cached) = query.is_unfiltered().then(|| self.find(query, query.from, fits)).flatten() else {
            return Ok(None);
        };
        let is_valid = valid_until(connection, query)?.is_some_and(|until| until >= cached.next);
        let page = cached.encoded::<P>(key).filter(|_| is_valid).cloned();
        Ok(page.map(|page| (page, self.record_hit(query, (cached.next - cached.from) as u32, cached.next))))
    }

    /// Encodes cached rows for an unfiltered `query`. The result may be shorter than a page read from storage. Also
    /// returns whether the query starts at the first cached row.
    pub(crate) fn rows(
        &self,
        connection: &Connection,
        query: &ReplayPageQuery<'_>,
        encoder: &mut impl PageEncoder,
    ) -> rusqlite::Result<Option<(PageExtent, bool)>> {
        let found = query.is_unfiltered().then(|| self.find(query, query.from, |page| page.rows().is_some())).flatten();
        let Some((cached, rows)) = found.as_ref().and_then(|page| Some((page, page.rows()?))) else { return Ok(None) };
        let Some(valid_until) = valid_until(connection, query)? else { return Ok(None) };
        encoder.reserve(query.capacity_bytes());
        let mut count = 0;
        for offset in query.from..valid_until.min(cached.next) {
            if !encoder.push(rows.row((offset - cached.from) as usize), query.size_limit(count)) {
                break;
            }
            count += 1;
            if u64::from(count).is_multiple_of(THROTTLE_INTERVAL_ROWS) {
                throttle();
            }
        }
        Ok(Some((self.record_hit(query, count, query.from + i64::from(count)), query.from == cached.from)))
    }

    /// Serves a filtered `query` from consecutive cached pages, which lets a replay catch up with the replays ahead of
    /// it. On a cache miss, calls `read`, if given, to load unfiltered rows that other replays can share.
    pub(crate) fn filtered_rows(
        &self,
        connection: &Connection,
        query: &ReplayPageQuery<'_>,
        encoder: &mut impl PageEncoder,
        read: Option<impl FnOnce(&ReplayPageQuery<'_>, &mut RowPage) -> Result<Option<PageExtent>, PageReadError>>,
    ) -> Result<Option<PageExtent>, PageReadError> {
        let &ReplayPageQuery { from, until, budget: None, filter: Some(filter), .. } = query else { return Ok(None) };
        let Some(predicate) = filter.predicate() else { return Ok(None) };
        let find = |offset| self.find(query, offset, |page| page.indexed().is_some());
        let mut found = find(from);
        if found.is_none() && read.is_none() {
            return Ok(None);
        }
        let is_worth_sharing =
            |valid_until: &i64| *valid_until == until || valid_until - from >= MIN_SHARED_FILTERED_ROWS;
        let Some(valid_until) = valid_until(connection, query)?.filter(is_worth_sharing) else { return Ok(None) };
        let is_shared = found.is_some();
        if let Some(read) = read.filter(|_| !is_shared) {
            let all = ReplayPageQuery { until: valid_until, max_bytes: FILTERED_PAGE_BYTES, filter: None, ..*query };
            let mut rows = RowPage::default();
            found = read(&all, &mut rows)?.and_then(|extent| self.insert_rows(&all, extent, rows, true));
        }
        let (mut rows, mut next, scanned_bytes) = (0, from, Cell::new(0));
        'pages: while let Some(cached) = found {
            let Some((stored, index)) = cached.indexed() else { break };
            let (count, row) = (stored.len() as u32, |number| scan_row(stored, number, &scanned_bytes));
            // Apply conflation (keeping only the latest row per key) only if the replay covers the cached page to its
            // end. Otherwise a row could be dropped in favour of a later row that is never sent.
            let latest_by = filter.latest_by().filter(|_| cached.next <= valid_until);
            let FilterCandidateRows { row_numbers, is_exact } =
                index.lock().unwrap_or_else(PoisonError::into_inner).select(predicate, latest_by, count, row);
            let before = |offset: i64| row_numbers.partition_point(|number| cached.from + i64::from(*number) < offset);
            for &number in &row_numbers[before(next)..before(valid_until)] {
                if !is_exact && !predicate.matches(row(number)) {
                    continue;
                }
                if !encoder.push(stored.row(number as usize), query.size_limit(rows)) {
                    next = cached.from + i64::from(number);
                    break 'pages;
                }
                rows += 1;
            }
            next = cached.next.min(valid_until);
            // Charge the size of the filter expression against this request's scan limit, because a large filter takes
            // time on every cached page, however few rows the page has.
            scanned_bytes.update(|bytes| bytes + 16 * predicate.key().len());
            throttle();
            found = (next < valid_until && scanned_bytes.get() < MAX_SCANNED_BYTES).then(|| find(next)).flatten();
        }
        if is_shared {
            self.record_hit(query, rows, next);
        }
        Ok((next > from).then_some(PageExtent { rows, next, done: next >= until }))
    }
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::{CompiledFilter, ParsedRowFilter};

    use super::*;
    use crate::read::archive::EmptyArchive;
    use crate::read::encoder::{PageEncodeError, StoredRow};
    use crate::read::page;
    use crate::read::page_job::{PageSource, read_page};
    use crate::read::request::ReplayFilter;
    use crate::storage::database;

    /// An encoder with a cache key. It keeps its rows, so that tests can count them.
    struct KeyedEncoder {
        key: &'static str,
        rows: RowPage,
    }

    impl PageEncoder for KeyedEncoder {
        type Page = (&'static str, RowPage);

        fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
            self.rows.push(row, max_bytes)
        }

        fn bytes(&self) -> usize {
            self.rows.bytes()
        }

        fn cache_key(&self) -> Option<&str> {
            Some(self.key)
        }

        fn finish(&mut self) -> Result<Self::Page, PageEncodeError> {
            Ok((self.key, self.rows.clone()))
        }
    }

    /// An in-memory journal whose stream 1 has rows of varying length at offsets 1 to 30, and a cache.
    struct Fixture {
        connection: Connection,
        cache: ReplayPageCache,
    }

    impl Fixture {
        fn new() -> Self {
            let connection = Connection::open_in_memory().expect("open");
            let tables = "CREATE TABLE streams (id INTEGER); INSERT INTO streams VALUES (1);
                          CREATE TABLE skipped (stream INTEGER, first_offset INTEGER, end_offset INTEGER);";
            connection.execute_batch(&format!("{tables} {}", database::create_batches(1))).expect("created");
            let body: String = (0..30).map(|row| format!("{{\"t\":\"{}\"}}\n", "x".repeat(row * 7))).collect();
            connection.execute("INSERT INTO batches_1 VALUES (1, 30, 5, NULL, ?1, NULL)", [body]).expect("inserted");
            Self { connection, cache: ReplayPageCache::new(Arc::new(ProcessState::new(1))) }
        }

        /// Reads through the cache and compares the page with the stored rows. Returns the number of rows that came from
        /// the cache, and the number that had to be encoded.
        fn check(&self, query: &ReplayPageQuery<'_>, key: &'static str, has_peers: bool) -> (u64, usize) {
            let (connection, cache, archive) = (&self.connection, &self.cache, &EmptyArchive);
            let source = PageSource { connection, archive, cache, local_only: false, is_contended: true, has_peers };
            let mut encoder = KeyedEncoder { key, rows: RowPage::default() };
            let (page, extent) = read_page(source, query, &mut encoder).expect("read").expect("rows are local");
            assert!(extent.next <= query.until && extent.done == (extent.next == query.until));
            assert!(extent.done || extent.next > query.from);
            assert!(extent.rows <= 1 || page.1.bytes() <= query.max_bytes);
            let (covered, mut stored) = (ReplayPageQuery { until: extent.next, ..*query }, RowPage::default());
            page::read(connection, archive, &covered, false, &mut stored, None).expect("read");
            assert_eq!((extent.rows as usize, page), (stored.len(), (key, stored)));
            (cache.process.metrics.writer.replay_shared_rows_total.swap(0, Relaxed), encoder.rows.len())
        }
    }

    fn query((from, rows, max_bytes): (i64, i64, usize)) -> ReplayPageQuery<'static> {
        let until = (from + rows).min(31);
        ReplayPageQuery { stream: 1, generation: 0, from, until, max_bytes, budget: None, filter: None }
    }

    fn filter(rows: &[usize]) -> ReplayFilter {
        let texts: Vec<_> = rows.iter().map(|row| "x".repeat(row * 7)).collect();
        let filter = ParsedRowFilter::parse(&format!("{{\"t\":{texts:?}}}")).expect("a filter");
        Arc::new(CompiledFilter::compile(&filter, None).expect("compiled"))
    }

    proptest! {
        #[test]
        fn cached_page_matches_a_fresh_read(
            steps in prop::collection::vec(
                (
                    (prop_oneof![1_i64..3, 1_i64..31], 0_i64..31, 1_usize..3_000),
                    prop::option::of(prop::collection::vec(0_usize..30, 1..20)),
                    prop::sample::select(&["a", "b"][..]),
                    any::<bool>(),
                    prop::option::weighted(0.1, 1_i64..31),
                ),
                1..30,
            ),
        ) {
            let fixture = Fixture::new();
            for (range, wanted, key, has_peers, erased) in steps {
                let filter = wanted.map(|rows| filter(&rows));
                fixture.check(&ReplayPageQuery { filter: filter.as_ref(), ..query(range) }, key, has_peers);
                if let Some(offset) = erased {
                    fixture.connection.execute("INSERT INTO skipped VALUES (1, ?1, ?1 + 1)", [offset]).expect("erased");
                }
            }
        }
    }

    #[test]
    fn rows_are_shared_by_all_encoders_and_pages_by_equal_ones() {
        let (fixture, all) = (Fixture::new(), query((1, 30, 1 << 20)));
        let reads = ["a", "a", "a", "b", "b"].map(|key| fixture.check(&all, key, false));
        assert_eq!(reads, [(0, 30), (30, 30), (30, 0), (30, 30), (30, 0)]);
        assert_eq!(fixture.check(&query((11, 30, 1 << 20)), "a", false), (20, 20));
        let filter = filter(&[3, 4]);
        let filtered = ReplayPageQuery { filter: Some(&filter), ..all };
        assert_eq!([true, false].map(|has_peers| fixture.check(&filtered, "a", has_peers)), [(0, 2), (2, 2)]);
    }

    #[test]
    fn cache_misses_for_other_streams_and_deleted_streams() {
        let (fixture, all) = (Fixture::new(), query((1, 30, 1 << 20)));
        let Fixture { connection, cache } = &fixture;
        let hits = |query: &ReplayPageQuery<'_>| {
            let encoded = cache.encoded_page::<(&'static str, RowPage)>(connection, query, "a").expect("query");
            [encoded.is_some(), cache.rows(connection, query, &mut RowPage::default()).expect("query").is_some()]
        };
        fixture.check(&all, "a", false);
        fixture.check(&all, "a", false);
        assert_eq!(hits(&all), [true; 2]);
        connection.execute("INSERT INTO streams VALUES (2)", []).expect("inserted");
        assert_eq!(hits(&ReplayPageQuery { stream: 2, ..all }), [false; 2]);
        assert_eq!(hits(&ReplayPageQuery { generation: 1, ..all }), [false; 2]);
        connection.execute("DELETE FROM streams", []).expect("deleted");
        assert_eq!(hits(&all), [false; 2]);
    }

    #[test]
    fn cache_is_bounded_and_expires() {
        let Fixture { cache, .. } = Fixture::new();
        let cached_bytes = || cache.process.metrics.writer.replay_cache_bytes.load(Relaxed) as usize;
        for (page_bytes, max_pages) in [(1 << 20, 16), (10, 1_024)] {
            for from in 0..2 * max_pages as i64 {
                let extent = PageExtent { rows: 1, next: from + 1, done: false };
                cache.insert_encoded(&query((from, 1, 1)), extent, "a", &(), page_bytes);
                assert!((1..=MAX_BYTES).contains(&cached_bytes()) && cache.pages().list.len() <= max_pages);
            }
            cache.expire(Instant::now() + CACHE_TTL);
            assert_eq!((cached_bytes(), cache.pages().list.len()), (0, 0));
        }
    }
}
