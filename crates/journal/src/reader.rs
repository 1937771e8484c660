//! Reading rows back for replays: threads and connections of their own, one short transaction a request.
//!
//! A replay asks for one page at a time and its next page waits for its [turn](super::turns), so replays share the
//! threads and none holds a transaction that would keep the write-ahead log from starting over. Rows that are in a bucket
//! alone are read by threads of their own: whoever waits for a bucket that does not answer keeps nobody else waiting. These
//! also take over while all the others are stuck, as in a directory that hangs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use rusqlite::Connection;
use streamcast_proto::schema::{KeyColumns, Predicate};
use streamcast_proto::stream::replay::{Resolution, ResolveRequest};
use streamcast_sys::telemetry::Telemetry;

use super::archive::Archive;
use super::error::JournalError;
use super::page::{self, PageError};
use super::recent::{KEPT_FOR, Recent};
use super::sql;
use super::turns::{Lane, Shares, Turns};

/// Threads for what is read from far away. They wait most of the time.
const FAR_THREADS: usize = 4;

/// How many of them read from one place: one that falls silent must not take them all.
const FAR_THREADS_A_PLACE: usize = FAR_THREADS - 1;

/// How long an end waits for those of them that are waiting for somebody else.
const FAR_PATIENCE: Duration = Duration::from_secs(1);

/// How long it waits for the others, and so do their requests: sealed files may be in a directory that hangs.
const NEAR_PATIENCE: Duration = Duration::from_secs(4);

/// How often requests are fetched from threads that are stuck.
const RELIEVE_EVERY: Duration = Duration::from_millis(5);

/// Requests that may wait at the same time; one replay has one.
pub const MAX_WAITING_REQUESTS: usize = 65_536;

/// With so many of them, the readers are what replays wait for.
const BUSY_REQUESTS: usize = 64;

/// A request that looks at no more rows than this is a short one.
const SHORT_ROWS: usize = 1_000;

/// With so many others waiting for about the same rows, a filtered replay reads these for all. By itself it is quicker without.
const COMPANY: usize = 4;

/// They begin within so many offsets of it, and are among so many that come next.
const COMPANY_OFFSETS: u64 = 4_096;
const COMPANY_AMONG: usize = 1_024;

/// Why a request is refused that comes too late.
const CLOSED: &str = "the journal is closed";

/// Says which rows a page is to have, by the row's bytes.
pub type RowFilter = Arc<dyn RowTest>;

/// A predicate, or any function of a row.
pub trait RowTest: Send + Sync {
    /// Whether a canonical row is wanted.
    fn passes(&self, row: &[u8]) -> bool;

    /// The predicate that it is. Replays with such share the rows that are read for them.
    fn predicate(&self) -> Option<&Predicate> {
        None
    }

    /// The columns by which only the latest rows are wanted. A page may lack earlier ones then.
    fn latest_by(&self) -> Option<&KeyColumns> {
        None
    }
}

impl<F: Fn(&[u8]) -> bool + Send + Sync> RowTest for F {
    fn passes(&self, row: &[u8]) -> bool {
        self(row)
    }
}

impl RowTest for Predicate {
    fn passes(&self, row: &[u8]) -> bool {
        self.matches(row)
    }

    fn predicate(&self) -> Option<&Predicate> {
        Some(self)
    }
}

/// What is left of an answer that pages are read for. A page that had to be cut afterwards would leave its file open at a row
/// from which nobody goes on, and the next one would open, fetch and decode it anew.
#[derive(Debug, Clone, Copy)]
pub struct Allowance {
    /// The most rows.
    pub rows: usize,
    /// The most bytes.
    pub bytes: usize,
    /// What a row takes of these besides its frame.
    pub row_more_bytes: usize,
    /// Whether the first row is given however large it is.
    pub takes_first: bool,
}

impl Allowance {
    /// Whether so many rows fit, whose frames have `frame_bytes` together.
    #[must_use]
    pub fn covers(&self, rows: usize, frame_bytes: usize) -> bool {
        rows <= self.rows && (frame_bytes + rows * self.row_more_bytes <= self.bytes || (self.takes_first && rows == 1))
    }
}

/// One page of a replay.
pub struct PageRequest {
    /// The stream's number in the journal.
    pub stream: u32,
    /// The first offset wanted.
    pub from: i64,
    /// The offset to stop before.
    pub until: i64,
    /// Bytes of frames at which the page ends; a single larger frame is a page of its own.
    pub max_bytes: usize,
    /// A further bound, by which a page may end where it began.
    pub allowance: Option<Allowance>,
    /// Which rows to give; all if absent.
    pub filter: Option<RowFilter>,
    /// Lives as long as somebody wants the page, if that can end: peers come and go faster than pages are read.
    pub asker: Option<Weak<()>>,
    /// Called once, on a reader thread.
    pub reply: Box<dyn FnOnce(Page) + Send>,
}

impl std::fmt::Debug for PageRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { stream, from, until, .. } = self;
        f.debug_struct("PageRequest")
            .field("stream", stream)
            .field("from", from)
            .field("until", until)
            .finish_non_exhaustive()
    }
}

/// What a page holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Page {
    /// Rows, or none if the filter let none through so far.
    Rows {
        /// Complete WebSocket frames next to each other, the same bytes as went out live.
        frames: Vec<u8>,
        /// How many.
        rows: u32,
        /// Where the next page starts.
        next: i64,
        /// Whether there is nothing left below `until`.
        done: bool,
    },
    /// The log could not be read; the text is for the operator.
    Failed(String),
}

enum Request {
    Stop,
    Resolve { stream: u32, request: ResolveRequest, asker: Weak<()>, reply: Box<dyn FnOnce(Resolution) + Send> },
    Page(PageRequest),
}

impl Request {
    fn is_abandoned(&self) -> bool {
        matches!(self, Self::Resolve { asker, .. } | Self::Page(PageRequest { asker: Some(asker), .. }) if asker.strong_count() == 0)
    }

    fn has_company(&self, turns: &Turns<Self>) -> bool {
        let Self::Page(PageRequest { from, filter: Some(_), allowance: None, .. }) = self else { return false };
        let is_near = |other: &&Self| matches!(other, Self::Page(other) if other.allowance.is_none() && other.from.abs_diff(*from) <= COMPANY_OFFSETS);
        turns.waiting_in(self.lane()).take(COMPANY_AMONG).filter(is_near).nth(COMPANY - 1).is_some()
    }

    fn lane(&self) -> Lane {
        let page = match self {
            Self::Stop => return Lane::default(),
            Self::Resolve { stream, .. } => return Lane { stream: *stream, ..Lane::default() },
            Self::Page(page) => page,
        };
        let is_short = page.until.abs_diff(page.from) <= SHORT_ROWS as u64
            || (page.filter.is_none() && page.allowance.is_some_and(|left| left.rows <= SHORT_ROWS));
        Lane { is_long: !is_short, stream: page.stream, is_filtered: page.filter.is_some() }
    }
}

/// The requests for some threads. These lock it; those who ask do not.
struct Queue {
    coming: Receiver<Request>,
    turns: Turns<Request>,
    /// When a thread last went off with one.
    taken: Instant,
    /// The queue whose requests come here while its own threads are stuck.
    relieved: Weak<Mutex<Self>>,
}

impl Queue {
    fn shared(relieved: Weak<Mutex<Self>>) -> (Sender<Request>, Arc<Mutex<Self>>) {
        let (sender, coming) = unbounded();
        (sender, Arc::new(Mutex::new(Self { coming, turns: Turns::new(), taken: Instant::now(), relieved })))
    }

    /// Whether all threads of `queue` are stuck. What waits for them is moved to `others` then.
    fn relieve(queue: &Mutex<Self>, others: &mut Turns<Request>) -> bool {
        // One that has nothing to do holds the lock.
        let stuck = queue.try_lock().ok().filter(|queue| queue.taken.elapsed() >= NEAR_PATIENCE);
        let Some(mut stuck) = stuck else { return false };
        let Self { coming, turns, .. } = &mut *stuck;
        let waiting: Vec<_> = std::iter::from_fn(|| turns.pop()).chain(coming.try_iter()).collect();
        for request in waiting {
            let next = if matches!(request, Request::Stop) { &mut *turns } else { &mut *others };
            next.push(request.lane(), request);
        }
        true
    }

    /// Waits for the request whose turn it is, after one of `lane` that `took` so long; `None` when nobody can ask any more.
    /// What is `recent` expires meanwhile. With it comes whether it has [company](COMPANY).
    fn next(queue: &Mutex<Self>, (lane, took): (Lane, Duration), recent: &Recent) -> Option<(Request, bool)> {
        let Self { coming, turns, taken, relieved } = &mut *queue.lock().unwrap_or_else(PoisonError::into_inner);
        turns.charge(lane, took);
        coming.try_iter().for_each(|request| turns.push(request.lane(), request));
        loop {
            recent.expire(Instant::now());
            let relieves = relieved.upgrade().is_some_and(|other| Self::relieve(&other, turns));
            let patience = if relieves { RELIEVE_EVERY } else { KEPT_FOR };
            match turns.pop().map_or_else(|| coming.recv_timeout(patience), Ok) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
                Ok(request) => {
                    *taken = Instant::now();
                    let has_company = request.has_company(turns);
                    return Some((request, has_company));
                }
            }
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        std::iter::from_fn(|| self.turns.pop()).for_each(|request| refuse(request, CLOSED));
    }
}

/// The reader threads. Dropping it ends them; what is queued is refused.
pub struct Readers {
    handle: ReaderHandle,
    threads: Vec<JoinHandle<()>>,
    far: Vec<JoinHandle<()>>,
    /// Nobody wants anything read any more.
    closing: Arc<AtomicBool>,
}

impl std::fmt::Debug for Readers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Readers").field("threads", &self.threads.len()).finish_non_exhaustive()
    }
}

/// Asks the reader threads; cheap to clone, never blocks.
#[derive(Clone)]
pub struct ReaderHandle {
    requests: Sender<Request>,
    waiting: Arc<AtomicUsize>,
}

impl std::fmt::Debug for ReaderHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaderHandle").field("waiting", &self.waiting).finish_non_exhaustive()
    }
}

impl Readers {
    /// Starts `threads` threads (at least one) that read the journal `path`, and `archive` for what has left it. Each
    /// calls `settle` first, which says where it runs.
    ///
    /// # Errors
    /// When the journal cannot be opened or a thread cannot start.
    pub fn start(
        path: &Path,
        archive: &Arc<dyn Archive>,
        threads: usize,
        settle: impl Fn() + Clone + Send + 'static,
        telemetry: Arc<Telemetry>,
    ) -> Result<Self, JournalError> {
        let (requests, queue) = Queue::shared(Weak::new());
        let (to_far, far_queue) = Queue::shared(Arc::downgrade(&queue));
        let waiting = Arc::clone(&telemetry.writer.replay_waiting_requests);
        let closing = Arc::new(AtomicBool::new(false));
        let handle = ReaderHandle { requests, waiting: Arc::clone(&waiting) };
        let mut readers = Self { handle, threads: Vec::new(), far: Vec::new(), closing: Arc::clone(&closing) };
        let recent = Arc::new(Recent::new(Arc::clone(&telemetry)));
        let shares = Arc::new(Mutex::new(Shares::new(FAR_THREADS_A_PLACE)));
        let reader = |connection, queue: &Arc<Mutex<Queue>>, far| Reader {
            path: path.to_owned(),
            archive: Arc::clone(archive),
            connection,
            queue: Arc::clone(queue),
            far,
            shares: Arc::clone(&shares),
            recent: Arc::clone(&recent),
            closing: Arc::clone(&closing),
            waiting: Arc::clone(&waiting),
            telemetry: Arc::clone(&telemetry),
        };
        let start = |name: String, reader: Reader| {
            let settle = settle.clone();
            let run = move || {
                settle();
                reader.run();
            };
            let started = std::thread::Builder::new().name(name.clone()).spawn(run);
            started.map_err(|source| JournalError::Thread { name, source })
        };
        for index in 0..threads.max(1) {
            let connection = sql::open_reader(path).map_err(|source| JournalError::Sql {
                action: "open the file for reading",
                path: path.to_owned(),
                source,
            })?;
            let reader = reader(Some(connection), &queue, Some(to_far.clone()));
            readers.threads.push(start(format!("sc-reader-{index}"), reader)?);
        }
        for index in 0..FAR_THREADS {
            // They open the journal when somebody needs them.
            readers.far.push(start(format!("sc-far-{index}"), reader(None, &far_queue, None))?);
        }
        Ok(readers)
    }

    /// A handle to ask with.
    #[must_use]
    pub fn handle(&self) -> ReaderHandle {
        self.handle.clone()
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.closing.store(true, Relaxed);
        for _ in &self.threads {
            self.handle.send(Request::Stop);
        }
        if have_ended(&self.threads, NEAR_PATIENCE) {
            // Their queue has ended with these. One that waits for a bucket ends with the process.
            have_ended(&self.far, FAR_PATIENCE);
        } else {
            tracing::warn!("a directory or a disk does not answer; a replay that reads from it is not waited for");
        }
    }
}

/// Waits for the end of threads, `patience` at most. A panic there has been printed already and concerns nobody any more.
fn have_ended(threads: &[JoinHandle<()>], patience: Duration) -> bool {
    let until = Instant::now() + patience;
    while !threads.iter().all(JoinHandle::is_finished) {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    true
}

impl ReaderHandle {
    /// Finds out where a replay starts (wire.md sections 7.2 to 7.5). `reply` is called once, on a reader thread. Nothing is looked up
    /// for one who has dropped what is returned: it can take a sum over all holes, and peers come and go faster than that.
    #[must_use]
    pub fn resolve(&self, stream: u32, request: ResolveRequest, reply: Box<dyn FnOnce(Resolution) + Send>) -> Arc<()> {
        let asker = Arc::new(());
        self.send(Request::Resolve { stream, request, asker: Arc::downgrade(&asker), reply });
        asker
    }

    /// Whether many wait for the readers.
    #[must_use]
    pub fn are_busy(&self) -> bool {
        self.waiting.load(Relaxed) >= BUSY_REQUESTS
    }

    /// Reads one page.
    pub fn page(&self, request: PageRequest) {
        self.send(Request::Page(request));
    }

    fn send(&self, request: Request) {
        let waiting = self.waiting.fetch_add(1, Relaxed);
        if waiting >= MAX_WAITING_REQUESTS && !matches!(request, Request::Stop) {
            self.waiting.fetch_sub(1, Relaxed);
            refuse(request, "too many replays wait for the journal");
            return;
        }
        if let Err(refused) = self.requests.send(request) {
            refuse(refused.0, CLOSED);
        }
    }
}

fn refuse(request: Request, why: &str) {
    match request {
        Request::Stop => {}
        Request::Resolve { reply, .. } => reply(Resolution::Failed(why.to_owned())),
        Request::Page(PageRequest { reply, .. }) => reply(Page::Failed(why.to_owned())),
    }
}

struct Reader {
    path: PathBuf,
    archive: Arc<dyn Archive>,
    /// Absent after a failure, until it can be opened again.
    connection: Option<Connection>,
    queue: Arc<Mutex<Queue>>,
    /// Who reads what is far; nobody else if that is this one.
    far: Option<Sender<Request>>,
    /// How those share the places.
    shares: Arc<Mutex<Shares<Request>>>,
    recent: Arc<Recent>,
    closing: Arc<AtomicBool>,
    waiting: Arc<AtomicUsize>,
    telemetry: Arc<Telemetry>,
}

impl Reader {
    fn run(mut self) {
        let _vital = self.telemetry.vitals.of("a reader");
        let mut last = (Lane::default(), Duration::ZERO);
        while let Some((request, has_company)) = Queue::next(&self.queue, last, &self.recent) {
            last = match &request {
                Request::Stop => break,
                Request::Page(page) if self.far.is_none() => {
                    self.answer_far(&self.archive.far_place(page.stream, page.from), request)
                }
                _ => self.answer(request, has_company),
            };
        }
    }

    /// Answers a request and those that come to wait for its place meanwhile, unless that has its share of threads.
    fn answer_far(&mut self, place: &str, request: Request) -> (Lane, Duration) {
        let shares = Arc::clone(&self.shares);
        let shares = || shares.lock().unwrap_or_else(PoisonError::into_inner);
        let mut last = (request.lane(), Duration::ZERO);
        let mut next = shares().enter(place, last.0, request);
        while let Some(request) = next {
            last = self.answer(request, false);
            next = shares().next(place, last);
        }
        last
    }

    /// Returns where the request has waited, and how long it took.
    fn answer(&mut self, request: Request, has_company: bool) -> (Lane, Duration) {
        self.waiting.fetch_sub(1, Relaxed);
        let (lane, begun) = (request.lane(), Instant::now());
        match request {
            request if self.closing.load(Relaxed) => refuse(request, CLOSED),
            request if request.is_abandoned() => refuse(request, "nobody wants it any more"),
            Request::Stop => {}
            Request::Resolve { stream, request, reply, .. } => {
                let archive = Arc::clone(&self.archive);
                let resolution = self.ask(stream, |connection| page::resolve(connection, &*archive, stream, &request));
                reply(resolution.unwrap_or_else(Resolution::Failed));
            }
            Request::Page(request) => self.read_page(request, has_company),
        }
        (lane, begun.elapsed())
    }

    /// Answers with a page, or leaves that to those who read what is far.
    fn read_page(&mut self, request: PageRequest, has_company: bool) {
        let PageRequest { stream, from, until, max_bytes, allowance, .. } = request;
        let wanted = page::Wanted { stream, from, until, max_bytes, allowance, filter: request.filter.as_ref() };
        let (archive, recent, waiting) =
            (Arc::clone(&self.archive), Arc::clone(&self.recent), Arc::clone(&self.waiting));
        let only_near = self.far.is_some();
        let page = self.ask(stream, |connection| {
            if let Some(page) = recent.page(connection, &wanted)? {
                return Ok(Some(page));
            }
            let read = |wanted: &page::Wanted<'_>| page::read(connection, &*archive, wanted, only_near);
            if let Some(page) = recent.filtered_page(connection, &wanted, has_company.then_some(read))? {
                return Ok(Some(page));
            }
            let page = read(&wanted)?;
            // A replay that is alone is spared the copy.
            if let Some(page) = page.as_ref().filter(|_| waiting.load(Relaxed) > 0) {
                recent.keep(&wanted, page);
            }
            Ok(page)
        });
        let page = match (page, &self.far) {
            (Ok(None), Some(far)) => {
                self.waiting.fetch_add(1, Relaxed);
                if let Err(refused) = far.send(Request::Page(request)) {
                    refuse(refused.0, CLOSED);
                }
                return;
            }
            (Ok(Some(page)), _) => page,
            (Ok(None), None) => Page::Failed("nobody reads these rows".to_owned()),
            (Err(why), _) => Page::Failed(why),
        };
        if let Page::Rows { rows, .. } = &page {
            self.telemetry.writer.replay_pages_total.fetch_add(1, Relaxed);
            self.telemetry.writer.replay_rows_total.fetch_add(u64::from(*rows), Relaxed);
        }
        (request.reply)(page);
    }

    /// Asks the journal; opens it again next time if it fails. A panic is the answer to one request and no more: others wait
    /// for this thread.
    fn ask<T>(&mut self, stream: u32, question: impl FnOnce(&Connection) -> Result<T, PageError>) -> Result<T, String> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => sql::open_reader(&self.path).map_err(|error| error.to_string())?,
        };
        let explain = |error| page::explain(&connection, stream, error);
        let asked = catch_unwind(AssertUnwindSafe(|| question(&connection).map_err(explain)));
        let answer = asked.map_err(|_| "a defect; see the broker's standard error for where".to_owned())?;
        if let Err(PageError::Sql(error)) = &answer {
            tracing::error!(%error, journal = %self.path.display(), "the journal cannot be read");
        } else {
            self.connection = Some(connection);
        }
        answer.map_err(|error| error.to_string())
    }
}
