//! Inserting: a body becomes rows, the writer commits them, and the answer says what it did.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use streamcast_journal::{Append, Insert, Job, Keyed, Operation, Outcome, Receipt};
use streamcast_proto::schema::Schema;
use streamcast_proto::wire::{FrameParser, RowBatch};
use streamcast_session::ServedStream;
use streamcast_sys::telemetry::now_us;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::{self, InsertBody};
use super::error::ApiError;
use super::limits::{INLINE_BODY_BYTES, MAX_QUEUE_WAIT, MAX_STORED_BYTES, MAX_TABLE_WAIT, MAX_WAITING_INSERTS};
use super::render::Inserted;
use super::room;
use super::service::{Check, Service, Stream};
use super::signature::Signature;
use super::validator::Validator;

/// How long the validator may take for one batch.
const VALIDATION: Duration = Duration::from_secs(10);

/// How long a batch waits for its turn at that. One that had it just before its request is given up would be checked in vain, and so
/// would all behind it.
const MAX_VALIDATOR_WAIT: Duration = Duration::from_secs(20);

/// How often an insert whose validator has changed under way is checked again.
const MAX_STALE: usize = 100;

thread_local! {
    static PARSER: RefCell<FrameParser> = RefCell::new(FrameParser::new());
}

/// A body that was read and fits.
struct Parsed {
    body: InsertBody,
    keyed: Option<Keyed>,
    /// Room for its rows, which may be far longer than it: columns that an entry leaves out are written out.
    _room: Option<OwnedSemaphorePermit>,
}

fn changed_validator() -> ApiError {
    ApiError::unavailable("the stream's validator changes too often; try again")
}

impl Service {
    /// Inserts the entries of a body. Returns what it did and whether the answer lists the entries.
    ///
    /// # Errors
    /// Everything in docs/batches.md, "Inserting"; and that of `still_may`, which is asked after it has waited for the validator.
    pub async fn insert(
        &self,
        stream: &Arc<Stream>,
        body: Bytes,
        mut still_may: impl FnMut() -> Result<(), ApiError>,
    ) -> Result<(Inserted, bool), ApiError> {
        for _ in 0..MAX_STALE {
            let check = stream.check();
            let parsed = match stream.served.retired {
                Some(_) => Err(ApiError::retired()),
                None => self.parse(stream, &check, body.clone(), &mut still_may).await,
            };
            let Parsed { body: InsertBody { return_entry_ids, rows, .. }, keyed, _room } = match parsed {
                Ok(parsed) => parsed,
                Err(refusal) if matches!(refusal.status, 422 | 503) && stream.check().version != check.version => {
                    continue;
                }
                Err(refusal) => return self.inserted_before(stream, body, refusal).await,
            };
            still_may()?;
            match self.commit(stream, &check, rows, keyed).await? {
                Outcome::Inserted { first, count, ts_us, duplicate } => {
                    return Ok((Inserted { first, count, ts_us, duplicate }, return_entry_ids));
                }
                Outcome::KeyReused => return Err(ApiError::key_reused()),
                Outcome::ReceiptsFull => return Err(ApiError::too_many_keys()),
                Outcome::CommitFailed(detail) => {
                    self.still_served(stream)?;
                    return Err(ApiError::unavailable(format!("nothing was inserted: {detail}")));
                }
                // The writer knows a new validator first; here it is known a moment later.
                Outcome::Stale => tokio::time::sleep(Duration::from_millis(2)).await,
                Outcome::Ok { .. } | Outcome::Gap { .. } | Outcome::Lost => {
                    return Err(ApiError::unavailable("the writer gave no answer to an insert"));
                }
            }
        }
        Err(changed_validator())
    }

    /// A place among the inserts that wait for the published table; `None` where they do not.
    ///
    /// # Errors
    /// 429 when too many wait, before anything is inserted.
    pub fn place_for_waiting(&self, stream: &Stream) -> Result<Option<[OwnedSemaphorePermit; 2]>, ApiError> {
        if !stream.served.settings.inserts_wait {
            return Ok(None);
        }
        let busy = || ApiError::busy("too many inserts wait for the published table; try again");
        let place = |of: &Arc<Semaphore>| Arc::clone(of).try_acquire_owned().map_err(|_| busy());
        // As many as are free beside them, so that a bucket that is away does not keep the inserts of other streams out.
        let its_own = MAX_WAITING_INSERTS - stream.waiting_inserts.available_permits();
        if its_own >= self.waiting_inserts.available_permits() {
            return Err(busy());
        }
        Ok(Some([place(&stream.waiting_inserts)?, place(&self.waiting_inserts)?]))
    }

    /// Waits until what was inserted by a request that began at `began` is in the published table.
    ///
    /// # Errors
    /// 503 when it is not there in time.
    pub async fn acknowledge(&self, stream: &Stream, inserted: &Inserted, began: Instant) -> Result<(), ApiError> {
        match self.directory.published(stream.journal_id, inserted.end(), began + MAX_TABLE_WAIT) {
            Some(published) => published.await,
            // It was stopped meanwhile, and nobody publishes its rows until it is served again.
            None => Err(ApiError::unavailable(
                "the entries are stored on this machine, and the stream went out of service before they were in the published \
                 table; insert them again with the same idempotency key when it is back",
            )),
        }
    }

    /// What the same insert did that is refused now: since then the stream may have got another validator or other columns,
    /// or been retired.
    async fn inserted_before(
        &self,
        stream: &Stream,
        body: Bytes,
        refusal: ApiError,
    ) -> Result<(Inserted, bool), ApiError> {
        if !matches!(refusal.status, 409 | 413 | 422 | 503) {
            return Err(refusal);
        }
        let Some(Signature { keyed, return_entry_ids }) = self.sign(Operation::Insert, body).await? else {
            return Err(refusal);
        };
        let (id, body_hash) = (stream.journal_id, keyed.body_hash);
        match self.errand(move |office| office.receipt(id, &keyed, now_us())).await? {
            Some(Receipt { body_hash: known, first_offset: first, count, ts_us }) if known == body_hash => {
                Ok((Inserted { first, count, ts_us, duplicate: true }, return_entry_ids))
            }
            Some(_) => Err(ApiError::key_reused()),
            None => Err(refusal),
        }
    }

    /// The compiled validator, if there is one. The first insert since the start compiles it, apart from all who do not need it.
    ///
    /// # Errors
    /// 503 if the expression was good for an earlier version of the broker and is not for this one: nothing can be checked.
    async fn validator(&self, stream: &Stream, check: &Check) -> Result<Option<Arc<Validator>>, ApiError> {
        let Some(source) = &check.source else { return Ok(None) };
        let compile = || {
            let (source, stream) = (source.clone(), stream.served.name.clone());
            self.compiling.run(move || {
                Ok(Validator::compile(&source).map(Arc::new).map_err(|error| {
                    tracing::error!(%error, stream, "a recorded validator does not compile any more");
                    error.message
                }))
            })
        };
        match check.compiled.get_or_try_init(compile).await? {
            Ok(validator) => Ok(Some(Arc::clone(validator))),
            Err(why) => Err(ApiError::unavailable(format!(
                "the stream's validator does not compile in this version of the broker; replace it, or take it away: {why}",
            ))),
        }
    }

    /// Reads a body and checks its entries, on a thread of its own if that may take long.
    async fn parse(
        &self,
        stream: &Arc<Stream>,
        check: &Check,
        body: Bytes,
        still_may: impl FnOnce() -> Result<(), ApiError>,
    ) -> Result<Parsed, ApiError> {
        let validator = self.validator(stream, check).await?;
        let is_quick = validator.as_ref().is_none_or(|validator| validator.is_quick(body.len()));
        let blank_bytes = stream.served.schema.as_ref().map_or(0, Schema::blank_bytes);
        let objects = if blank_bytes == 0 { 0 } else { memchr::memchr_iter(b'{', &body).count() };
        // Before any room is taken, and for as long as the work goes on.
        let mut turn = None;
        if !is_quick {
            let place = |of: &Arc<Semaphore>| Arc::clone(of).acquire_owned();
            let places = async { (place(&stream.validating).await, place(&self.validating).await) };
            let busy = |_| ApiError::busy("too many batches wait for a validator; try again");
            turn = Some(tokio::time::timeout(MAX_VALIDATOR_WAIT, places).await.map_err(busy)?);
            // It may have been a long wait, and others wait behind it.
            still_may()?;
            self.still_served(stream)?;
            if stream.check().version != check.version {
                return Err(changed_validator());
            }
        }
        let (stream, body_bytes) = (Arc::clone(stream), body.len());
        let parse = move || {
            let _turn = turn;
            let (schema, until) = (stream.served.schema.as_ref(), Instant::now() + VALIDATION);
            let (parsed, misfits) = PARSER.with_borrow_mut(|parser| body::read_insert(&body, schema, parser))?;
            if !misfits.is_empty() {
                return Err(Validator::refusal(validator.as_deref(), &parsed.rows, misfits, until));
            }
            let keyed = parsed.key.clone().map(|key| Keyed {
                operation: Operation::Insert,
                key,
                body_hash: Sha256::digest(&body).into(),
            });
            if let Some(validator) = &validator {
                validator.check(&parsed.rows, until)?;
            }
            Ok((parsed, keyed))
        };
        // What is not needed is given back.
        let most = body_bytes.saturating_add(objects * blank_bytes).min(MAX_STORED_BYTES);
        let is_small = most <= INLINE_BODY_BYTES;
        let room = if is_small { None } else { Some(self.rows.take(most).await?) };
        let (body, keyed) = if is_small && is_quick { parse()? } else { self.apart(parse).await? };
        Ok(Parsed { _room: room.and_then(|room| room::keep(room, body.rows.body.len())), body, keyed })
    }

    /// Brings rows to the writer and waits for what becomes of them.
    async fn commit(
        &self,
        stream: &Stream,
        check: &Check,
        rows: RowBatch,
        keyed: Option<Keyed>,
    ) -> Result<Outcome, ApiError> {
        let (count, bytes) = (rows.count() as i64, rows.body.len());
        self.reserve(&stream.served, count, bytes).await?;
        let (token, outcome) = self.answers.ticket();
        let append = Append {
            stream: stream.journal_id,
            service: stream.served.counters.service,
            token,
            claim: None,
            first_seq: None,
            rows,
            frames: 1,
            ts_us: now_us(),
            insert: Some(Box::new(Insert { keyed, validator_version: check.version })),
        };
        if self.jobs.send(Job::Append(append)).is_err() {
            self.answers.forget(token);
            stream.served.counters.queued_rows.fetch_sub(count, Relaxed);
            self.telemetry.writer.queued_bytes.fetch_sub(bytes as i64, Relaxed);
            return Err(ApiError::unavailable("the broker stops"));
        }
        outcome.await.map_err(|_| ApiError::unavailable("the broker stops"))
    }

    /// Waits for room in the writer's queue.
    async fn reserve(&self, served: &ServedStream, rows: i64, bytes: usize) -> Result<(), ApiError> {
        let begun = Instant::now();
        let mut pause = Duration::from_millis(1);
        loop {
            if self.directory.catalog().reserve(served, rows, bytes, begun.elapsed()) {
                self.telemetry.writer.queued_bytes.fetch_add(bytes as i64, Relaxed);
                return Ok(());
            }
            if begun.elapsed() + pause > MAX_QUEUE_WAIT {
                return Err(ApiError::busy("the stream's queue is full; try again"));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }
}
