//! Streams that come and go while the broker runs.
//!
//! Coming: the writer takes the stream up, its documents are written, and last it is put into the catalog, where
//! connections find it. Going is the way back: out of the catalog first, then its publishers are closed, then its
//! subscribers, and the writer lets go of it when they are gone.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use streamcast_api::batches::{Answers, FirstValidator};
use streamcast_api::registry::Registry;
use streamcast_journal::reader::{Page, PageRequest, ReaderHandle};
use streamcast_journal::{Deleted, Errand, Job, JobSender, Office, StreamRecord};
use streamcast_lake::documents::{check_new, may_have_claimed};
use streamcast_lake::mover::Lake;
use streamcast_proto::wire::row::row_of_frame;
use streamcast_session::{Catalog, CatalogCell, Remote, ServedStream};
use streamcast_shards::Command;
use streamcast_shards::inbox::InboxSender;
use streamcast_sys::runtime::Parcel;
use streamcast_sys::telemetry::Telemetry;

use super::batches::Asked;
use super::build::{self, Parts};
use super::claims::{Claim, Claims};
use super::error::BrokerError;
use super::remains;
use super::restraint::{Change, Restraint};
use super::tables::{self, Place};
use crate::config::{Config, StreamConfig};

/// How long the readers may take for one row.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the subscribers of a stream that stops wait for shards to pass its last rows on.
const LAST_ROWS_PATIENCE: Duration = Duration::from_secs(2);

/// How often a stop looks whether everybody is gone.
const STOP_POLL: Duration = Duration::from_millis(2);

/// Where the streams of a running broker are started and stopped. Its calls wait for the writer, for the disk and
/// for peers: they belong on a background thread.
pub struct Streams {
    config: Config,
    root: PathBuf,
    catalog: Arc<CatalogCell>,
    jobs: JobSender,
    inboxes: Vec<InboxSender<Command<Remote>>>,
    telemetry: Arc<Telemetry>,
    readers: ReaderHandle,
    lake: Arc<Lake>,
    /// How many streams came into service.
    started: AtomicU64,
    /// What is declared at run time, from when it is brought back.
    registry: OnceLock<Registry>,
    /// Where requests wait for rows.
    answers: OnceLock<Answers>,
    /// The names whose streams are being changed.
    claims: Claims,
    restraint: Restraint,
    unfinished: Mutex<HashMap<String, Asked>>,
}

impl std::fmt::Debug for Streams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Streams").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Streams {
    pub(super) fn new(
        config: Config,
        catalog: Arc<CatalogCell>,
        jobs: JobSender,
        inboxes: Vec<InboxSender<Command<Remote>>>,
        telemetry: Arc<Telemetry>,
        readers: ReaderHandle,
        lake: Arc<Lake>,
    ) -> Self {
        let started = AtomicU64::new(config.streams.len() as u64);
        let root = lake.root().to_owned();
        let restraint = Restraint::new(Arc::clone(&telemetry));
        let (registry, answers, claims) = (OnceLock::new(), OnceLock::new(), Claims::default());
        Self {
            config,
            root,
            catalog,
            jobs,
            inboxes,
            telemetry,
            readers,
            lake,
            started,
            registry,
            answers,
            claims,
            restraint,
            unfinished: Mutex::default(),
        }
    }

    /// Streams that were to be created over HTTP and stay recorded though that has failed, by name. The next request to create one
    /// completes it, unless `serve_again` or the next start does.
    pub(super) fn unfinished(&self) -> MutexGuard<'_, HashMap<String, Asked>> {
        self.unfinished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From here on streams that this registry declares are its own to create, and nobody's to delete.
    pub(super) fn managed_by(&self, registry: &Registry) {
        // Only the first one counts; a broker has one.
        let _known = self.registry.set(registry.clone());
    }

    /// From here on requests that wait here for rows of a stream hear of it when it goes out of service.
    pub(super) fn heard_by(&self, answers: &Answers) {
        // Only the first one counts; a broker has one.
        let _known = self.answers.set(answers.clone());
    }

    /// The broker stops: who waits for rows is answered now, as subscribers are sent home.
    pub(super) fn end_watches(&self) {
        self.answers.get().into_iter().for_each(Answers::end_watches);
    }

    /// The writer has ended: requests whose jobs it did not take are answered.
    pub(super) fn end_answers(&self) {
        self.answers.get().into_iter().for_each(Answers::end);
    }

    /// Whether a stream of this name is declared through the control API, served or not.
    pub(super) fn is_managed(&self, name: &str) -> bool {
        self.registry.get().is_some_and(|registry| registry.declares(name))
    }

    /// How many streams came into service in this process, those of the configuration included.
    #[must_use]
    pub fn started(&self) -> u64 {
        self.started.load(Relaxed)
    }

    /// From here on connections to these names are closed 1001 and not 4404 as long as they are not served
    /// (wire.md section 9.3), until they are served or released.
    pub fn hold(&self, names: &[String]) {
        self.catalog.change(|catalog| catalog.holding(names));
    }

    /// A name that was held and is not served is unknown from here on.
    pub fn release(&self, name: &str) {
        self.catalog.change(|catalog| catalog.releasing(name));
    }

    /// What the journal records of a stream, served or not.
    ///
    /// # Errors
    /// When the writer has stopped or the journal refuses.
    pub fn record(&self, name: &str) -> Result<Option<StreamRecord>, BrokerError> {
        let name = name.to_owned();
        Ok(self.errand(move |office| office.record(&name))??)
    }

    /// The stored text of the row at an offset, if the log has it.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn row(&self, stream: u32, offset: i64) -> Result<Option<String>, BrokerError> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.readers.page(PageRequest {
            stream,
            from: offset,
            until: offset.saturating_add(1),
            max_bytes: usize::MAX,
            allowance: None,
            filter: None,
            asker: None,
            reply: Box::new(move |page| {
                // Nobody waits any more after the time-out.
                let _ = answer.send(page);
            }),
        });
        match answered.recv_timeout(ROW_TIMEOUT).map_err(|_| BrokerError::ReadersGone)? {
            Page::Failed(detail) => Err(BrokerError::Unreadable { detail }),
            Page::Rows { frames, rows, .. } if rows > 0 => {
                Ok(Some(String::from_utf8_lossy(row_of_frame(&frames)).into_owned()))
            }
            Page::Rows { .. } => Ok(None),
        }
    }

    /// The streams in service now.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.current()
    }

    /// The stream that is served under a name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Arc<ServedStream>> {
        self.catalog.current().find(name).cloned()
    }

    /// The files and tables behind the streams.
    #[must_use]
    pub fn lake(&self) -> &Arc<Lake> {
        &self.lake
    }

    /// Where jobs for the writer go.
    #[cfg(test)]
    pub(crate) fn jobs(&self) -> &JobSender {
        &self.jobs
    }

    /// The configuration that the broker was started with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The data root.
    #[must_use]
    pub fn root(&self) -> &std::path::Path {
        &self.root
    }

    /// Waits until nobody else changes the stream of a name.
    pub(super) fn claim(&self, name: &str) -> Claim<'_> {
        self.claims.take(name)
    }

    /// The same for no longer than `patience`.
    pub(super) fn claim_within(&self, name: &str, patience: Duration) -> Option<Claim<'_>> {
        self.claims.take_within(name, patience)
    }

    /// Waits until a change may have the writer and the disk.
    pub(super) fn begin_change(&self) -> Change<'_> {
        self.restraint.begin()
    }

    /// Takes a stream into service: creates its log, or opens it if there is one.
    ///
    /// # Errors
    /// When a stream of that name is served already, its declaration is not valid or differs from its log, or the
    /// disk refuses. It is not served then, and if it was new, there is none.
    pub fn start(&self, declared: &StreamConfig) -> Result<Arc<ServedStream>, BrokerError> {
        let _claim = self.claim(&declared.name);
        self.start_claimed(declared, None)
    }

    /// As [`Streams::start`], for whoever has the [claim](Streams::claim). A durable stream that is created has `validator`
    /// from the beginning.
    pub(super) fn start_claimed(
        &self,
        declared: &StreamConfig,
        validator: Option<FirstValidator>,
    ) -> Result<Arc<ServedStream>, BrokerError> {
        build::check_name(declared)?;
        let _change = self.begin_change();
        if self.find(&declared.name).is_some() {
            return Err(BrokerError::Served { name: declared.name.clone() });
        }
        let (deletions, is_new) =
            if declared.durable { self.clear_the_way(&declared.name)? } else { (Vec::new(), false) };
        remains::check_place(&self.root, &deletions, &declared.name, declared.published.as_deref())?;
        if is_new {
            check_new(&self.root, &declared.name, declared.published.as_deref())?;
        }
        let schema = build::compile(declared, is_new)?;
        let (record, counters) = match build::spec(declared, schema.as_ref()) {
            None => (None, build::counters_of(declared, None)),
            Some(spec) => {
                let declaration = declared.clone();
                let (source, recorded) = validator.map(|first| (first.source, first.recorded)).unzip();
                let (record, counters) = self.errand(move |office| {
                    let mut counters = None;
                    let record = office.attach(&spec, source.as_deref(), |record| {
                        let made = build::counters_of(&declaration, Some(record));
                        Arc::clone(counters.insert(made))
                    });
                    record.map(|record| (record, counters))
                })??;
                if let Some(recorded) = recorded {
                    recorded(record.id);
                }
                let counters = counters.unwrap_or_else(|| build::counters_of(declared, Some(&record)));
                (Some(record), counters)
            }
        };
        let settled = record.as_ref().zip(schema.as_ref()).map(|(record, schema)| {
            let place = Place { config: &self.config, declared, root: &self.root };
            place.settle(&self.lake, record, schema, &counters)
        });
        let documents = match settled.transpose() {
            Ok(documents) => documents,
            Err(error) => {
                if let Some(record) = record {
                    // Without documents and a claim nothing is left of a new stream, and its name stays free.
                    let has_claim = declared.published.as_deref().is_some_and(|place| may_have_claimed(&record, place));
                    let forgets = is_new && !has_claim && !tables::has_documents(&self.root, &record);
                    let forgotten = self.errand(move |office| {
                        office.detach(record.id);
                        if forgets { office.forget(record.id) } else { Ok(()) }
                    })?;
                    if let Err(error) = forgotten {
                        tracing::warn!(%error, stream = declared.name, "a stream that cannot be served stays recorded");
                    }
                }
                return Err(error);
            }
        };
        let parts = Parts { schema, record, documents, counters: Arc::clone(&counters) };
        let settings = build::settings(&self.config, declared);
        let catalog = self.catalog.change(|catalog| {
            let place = catalog.next_place();
            let mut served = build::served(declared, settings, place, self.inboxes.len(), parts);
            let before = served.journal_id.and_then(|id| catalog.of_journal(id));
            if let Some(before) = before.filter(|before| before.stream_id == served.stream_id) {
                // Blocks of its earlier places may still wait for a late shard.
                served.erased = Arc::clone(&before.erased);
            }
            catalog.with([Arc::new(served)])
        });
        self.telemetry.add_stream(counters);
        self.started.fetch_add(1, Relaxed);
        tracing::info!(stream = declared.name, "a stream came into service");
        catalog.find(&declared.name).cloned().ok_or_else(|| BrokerError::NotServed { name: declared.name.clone() })
    }

    /// Records whether the rows of a stream that is about to be served may be numbered.
    pub(super) fn choose_exactly_once(&self, record: &StreamRecord, numbered: bool) -> Result<(), BrokerError> {
        let id = record.id;
        if record.exactly_once != numbered {
            self.errand(move |office| office.choose_exactly_once(id, numbered))??;
        }
        Ok(())
    }

    /// Takes what deleted streams called `name` may have left out of the way of the next one. Returns them, and whether the name
    /// is free.
    pub(super) fn clear_the_way(&self, name: &str) -> Result<(Vec<Deleted>, bool), BrokerError> {
        let (deletions, is_recorded) = self.holders_of(name)?;
        remains::clear_the_way(&self.root, self.lake.catalog(), &deletions, is_recorded)?;
        Ok((deletions, !is_recorded))
    }

    /// The deleted streams called `name`, and whether one of that name is recorded.
    pub(super) fn holders_of(&self, name: &str) -> Result<(Vec<Deleted>, bool), BrokerError> {
        let known = name.to_owned();
        let (deletions, recorded) = self.errand(move |office| (office.deletions_of(&known), office.record(&known)))?;
        Ok((deletions?, recorded?.is_some()))
    }

    /// Takes a stream out of service: who comes from now on is told that it is unknown, who is connected gets a
    /// 1001, publishers after the answers they are owed, and requests that wait for rows are answered. Returns when
    /// peers are gone, or after `patience`, and then frames that are still under way are refused.
    ///
    /// # Errors
    /// When no stream of that name is served, the writer has stopped, or rows could not be published; in the last
    /// case the stream is out of service nevertheless.
    pub fn stop(&self, name: &str, patience: Duration) -> Result<(), BrokerError> {
        let _claim = self.claim(name);
        let Some(stream) = self.find(name) else { return Err(BrokerError::NotServed { name: name.to_owned() }) };
        self.send_home(&stream);
        if let (Some(answers), Some(journal_id)) = (self.answers.get(), stream.journal_id) {
            stream.is_over.store(true, SeqCst);
            answers.wake(journal_id);
        }
        if !all_left(&stream, patience) {
            tracing::warn!(stream = name, "some peers did not close in time; the stream stops without them");
        }
        let _change = self.begin_change();
        if let Some(id) = stream.journal_id {
            // Everything that was queued before is committed when the errand is run.
            self.errand(|_| ())?;
            // What cannot be published now waits in the journal; the stream stops nevertheless.
            let flushed = self.lake.leave(id, patience);
            self.let_go(&stream);
            self.errand(move |office| office.detach(id))?;
            flushed?;
        } else {
            self.let_go(&stream);
        }
        tracing::info!(stream = name, "a stream went out of service");
        Ok(())
    }

    /// Takes a stream out of the catalog and has its connections closed.
    pub(super) fn send_home(&self, stream: &ServedStream) {
        self.catalog.change(|catalog| catalog.without(&stream.name));
        // Inserts over HTTP may have found it already, and be waiting for their bodies.
        stream.counters.is_leaving.store(true, SeqCst);
        if !self.stop_publishers(Some(stream), LAST_ROWS_PATIENCE) && stream.durable() {
            // If it is the disk that is late, the stream cannot stop before it anyway. A writer that is gone acknowledges nothing.
            let _ = self.errand(|_| ());
        }
        for inbox in &self.inboxes {
            inbox.send(Command::App(Remote::StopSubscribers { stream: Some(stream.index) }), 0);
        }
    }

    /// Ends the publishers of a stream, or of all, and waits until their last rows are on the way to every shard, for `patience` at
    /// most. Subscribers that are closed after this have had the whole stream: after a migration, or without a log, they could not
    /// come back for the rest. False if the time was not enough.
    pub(super) fn stop_publishers(&self, stream: Option<&ServedStream>, patience: Duration) -> bool {
        let deadline = Instant::now() + patience;
        if stream.is_none_or(ServedStream::durable) {
            // A writer that is gone has nothing to pass on, here and below.
            let _ = self.jobs.send(Job::Hurry(stream.and_then(|stream| stream.journal_id)));
        }
        let stream = stream.map(|stream| stream.index);
        // Rows are with the writer or their home shard after one round, and these have passed them on after another.
        let round = || {
            let (done, all_done) = mpsc::channel();
            for inbox in &self.inboxes {
                inbox.send(Command::App(Remote::StopPublishers { stream, done: done.clone() }), 0);
            }
            let _ = self.jobs.send(Job::Errand(Errand::new(move |_| drop(done))));
            all_done.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                != Err(mpsc::RecvTimeoutError::Timeout)
        };
        round();
        round()
    }

    /// Gives up what moves and counts the rows of a stream that takes no more. Waits for the step that is under way.
    pub(super) fn let_go(&self, stream: &ServedStream) {
        if let Some(id) = stream.journal_id {
            self.lake.remove(id);
            self.catalog.change(|catalog| catalog.emptied(stream));
        }
        self.unlist(stream);
    }

    /// Takes a stream out of statistics and metrics, if it is there still.
    pub(super) fn unlist(&self, stream: &ServedStream) {
        self.telemetry.remove_stream(&stream.counters);
    }

    /// Has the writer do something between two transactions, and waits for what comes of it, however long the disk takes: it is
    /// done in any case, and only the caller can carry on from there.
    ///
    /// # Errors
    /// When the writer has stopped.
    pub fn errand<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Office<'_>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.errand_within(Duration::MAX, work)
    }

    /// As [`Streams::errand`], for whoever cannot wait, and has nothing to do about what comes of it.
    pub(super) fn errand_within<T: Send + 'static>(
        &self,
        patience: Duration,
        work: impl FnOnce(&mut Office<'_>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let (answer, answered) = mpsc::sync_channel(1);
        let errand = Errand::new(move |office| {
            // Nobody waits any more after the time-out.
            let _ = answer.send(Parcel::new(work(office)));
        });
        self.jobs.send(Job::Errand(errand)).map_err(|_| BrokerError::WriterGone)?;
        answered.recv_timeout(patience).map(Parcel::open).map_err(|_| BrokerError::WriterGone)
    }
}

/// Waits until the peers of a stream that were sent home have left; false if some are still there after `patience`.
pub(super) fn all_left(stream: &ServedStream, patience: Duration) -> bool {
    let deadline = Instant::now() + patience;
    let counters = &stream.counters;
    while counters.subscribers.load(Relaxed) > 0 || counters.publishers.load(Relaxed) > 0 {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(STOP_POLL);
    }
    true
}
