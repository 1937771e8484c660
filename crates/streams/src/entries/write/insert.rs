//! The insert path: parse and validate a body, queue its rows for the writer, and wait for the commit.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use streamcast_journal::{
    AppendOutcome, AppendRequest, HttpInsertPreconditions, IdempotencyKey, IdempotencyReceipt, IdempotentRequestKind,
    PublishFrames, ReplacementRows, WriterJob,
};
use streamcast_proto::{PublishFrameParser, RowBatch, Schema};
use streamcast_session::ServedStream;
use streamcast_sys::{Backoff, now_us};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::fingerprint::RequestFingerprint;
use super::ndjson;
use crate::ErrorKind;
use crate::entries::body::ParsedInsertRequest;
use crate::entries::error::RequestError;
use crate::entries::limits::{
    INLINE_BODY_BYTES, MAX_PUBLISH_WAIT, MAX_QUEUE_WAIT, MAX_STORED_BYTES, MAX_WAITING_INSERTS, VALIDATION_TIMEOUT,
};
use crate::entries::quotas::InsertRateLimits;
use crate::entries::service::{DurableStream, StreamService, VersionedRowValidator};
use crate::entries::validator::CelValidator;
use crate::entries::{body, memory_budget};

/// Maximum wait of a batch for a validation slot. Well below the request timeout, so that no batch is validated for a
/// request that is about to time out.
const MAX_VALIDATOR_WAIT: Duration = Duration::from_secs(20);

/// Maximum number of attempts for an insert whose validator keeps changing between validation and commit.
const MAX_STALE_RETRIES: usize = 100;

thread_local! {
    static PARSER: RefCell<PublishFrameParser> = RefCell::new(PublishFrameParser::new());
}

/// Syntax of the body of an insert.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsertBodyFormat {
    /// The request object of the batch API.
    Json,
    /// One row per line, without an idempotency key.
    Ndjson,
}

/// Offsets and timestamp of a committed insert.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedBatch {
    /// Offset of the batch's first entry.
    pub first: i64,
    /// Number of entries in the batch.
    pub count: u32,
    /// Commit timestamp in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// True if an earlier request with the same idempotency key committed the batch.
    pub duplicate: bool,
    /// Number of the request's entries that the stream's unique key dropped.
    pub dropped: u32,
    /// Their ascending indexes in the request; unknown, and empty, for a `duplicate`.
    pub dropped_indexes: Vec<u32>,
}

impl CommittedBatch {
    /// Offset after the batch's last entry.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.first + i64::from(self.count)
    }
}

/// An insert request whose rows have passed both the stream's schema check and its CEL validator.
struct ValidatedInsert {
    body: ParsedInsertRequest,
    keyed: Option<IdempotencyKey>,
    /// Memory reserved for the canonical rows, which can be much larger than the body because omitted columns are
    /// written out.
    _permit: Option<OwnedSemaphorePermit>,
}

pub(super) fn validator_changed() -> RequestError {
    RequestError::unavailable("the stream's validator changed during the insert; retry")
}

impl StreamService {
    /// Inserts the entries in `body`. Returns the committed batch and whether the response should list its entries.
    ///
    /// # Errors
    /// Those in `docs/reference/http-api.md`, "Inserting", and any error of `reauthorize`, which is called after
    /// waiting for the validator and before the commit.
    pub async fn insert(
        &self,
        stream: &Arc<DurableStream>,
        (body, format): (Bytes, InsertBodyFormat),
        rates: &InsertRateLimits,
        mut reauthorize: impl FnMut() -> Result<(), RequestError>,
    ) -> Result<(CommittedBatch, bool), RequestError> {
        if stream.served.view.is_some() {
            return Err(RequestError::is_view());
        }
        for _ in 0..MAX_STALE_RETRIES {
            let current = stream.validator();
            let parsed = match stream.served.retired {
                Some(_) => Err(RequestError::retired()),
                None => self.parse(stream, &current, (body.clone(), format), &mut reauthorize).await,
            };
            let ValidatedInsert { body: ParsedInsertRequest { return_entry_ids, rows, .. }, keyed, _permit } =
                match parsed {
                    Ok(parsed) => parsed,
                    Err(error)
                        if matches!(error.kind, ErrorKind::Unprocessable | ErrorKind::Unavailable)
                            && stream.validator().version != current.version =>
                    {
                        continue;
                    }
                    Err(error) if format == InsertBodyFormat::Ndjson => return Err(error),
                    Err(error) => return self.replay_insert_or(stream, body, error).await,
                };
            reauthorize()?;
            if let Err(exceeded) = rates.admit_rows(rows.count(), keyed.is_some()) {
                return self.replay_insert_or(stream, body, exceeded.into()).await;
            }
            let entries = rows.count() as u32;
            let checks =
                HttpInsertPreconditions { idempotency_key: keyed, validator_version: current.version, view: None };
            match self.commit(stream, rows, checks).await? {
                AppendOutcome::Inserted { first, count, ts_us, duplicate, dropped: dropped_indexes } => {
                    let dropped = entries.saturating_sub(count);
                    return Ok((
                        CommittedBatch { first, count, ts_us, duplicate, dropped, dropped_indexes },
                        return_entry_ids,
                    ));
                }
                AppendOutcome::KeyReused => return Err(RequestError::key_reused()),
                AppendOutcome::ReceiptsFull => return Err(RequestError::too_many_keys()),
                AppendOutcome::CommitFailed(detail) => {
                    self.check_served(stream)?;
                    return Err(RequestError::unavailable(format!("nothing was inserted: {detail}")));
                }
                AppendOutcome::Unavailable => {
                    let detail = "the replication log did not confirm the insert; its rows may or may not be stored";
                    return Err(RequestError::unavailable(detail));
                }
                // The batch was checked with an outdated validator, so get the current one from the writer.
                AppendOutcome::StaleValidator => {
                    let id = stream.journal_id;
                    stream.sync_validator(&self.query(move |journal| journal.validator(id)).await?);
                }
                AppendOutcome::Ok { .. }
                | AppendOutcome::Refused { .. }
                | AppendOutcome::Gap { .. }
                | AppendOutcome::Fenced => {
                    return Err(RequestError::unavailable("the writer returned no result for the insert"));
                }
            }
        }
        Err(validator_changed())
    }

    /// Checks the JSON array `entries` like the rows of an insert, for an amendment. The permit covers their memory.
    pub(super) async fn check_replacements(
        &self,
        stream: &Arc<DurableStream>,
        entries: &[u8],
    ) -> Result<(ReplacementRows, Option<OwnedSemaphorePermit>), RequestError> {
        if stream.served.retired.is_some() {
            return Err(RequestError::retired());
        }
        let id = stream.journal_id;
        stream.sync_validator(&self.query(move |journal| journal.validator(id)).await?);
        let current = stream.validator();
        let body = [br#"{"entries":"#, entries, b"}"].concat().into();
        let checked = self.parse(stream, &current, (body, InsertBodyFormat::Json), || Ok(())).await?;
        let generation = stream.served.shared.generation;
        Ok((
            ReplacementRows { rows: checked.body.rows, generation, validator_version: current.version },
            checked._permit,
        ))
    }

    /// Reserves a slot for an insert that waits until its rows are in the Iceberg table. Returns `None` if the stream's
    /// inserts do not wait.
    ///
    /// # Errors
    /// `Busy` if too many inserts are waiting. Nothing has been inserted at that point.
    pub fn reserve_publish_wait(
        &self,
        stream: &DurableStream,
    ) -> Result<Option<[OwnedSemaphorePermit; 2]>, RequestError> {
        if !stream.served.settings.inserts_wait {
            return Ok(None);
        }
        let busy = || RequestError::busy("too many inserts are waiting for an Iceberg commit; retry later");
        let acquire = |semaphore: &Arc<Semaphore>| Arc::clone(semaphore).try_acquire_owned().map_err(|_| busy());
        // Limit one stream's inserts that wait for an Iceberg commit to the number of permits still free, so that one
        // unreachable bucket cannot block inserts into other streams.
        let held_by_stream = MAX_WAITING_INSERTS - stream.waiting_inserts.available_permits();
        if held_by_stream >= self.waiting_inserts.available_permits() {
            return Err(busy());
        }
        Ok(Some([acquire(&stream.waiting_inserts)?, acquire(&self.waiting_inserts)?]))
    }

    /// Waits until a committed batch is in the stream's Iceberg table. The timeout counts from `started`, the start of
    /// the request.
    ///
    /// # Errors
    /// `Unavailable` if the batch is not published in time.
    pub async fn wait_published(
        &self,
        stream: &DurableStream,
        inserted: &CommittedBatch,
        started: Instant,
    ) -> Result<(), RequestError> {
        self.wait_for_takeover(&stream.served.name, false).await;
        match self.manager.wait_published(stream.journal_id, inserted.end(), started + MAX_PUBLISH_WAIT) {
            Some(published) => published.await,
            // Report an error: the stream was stopped after the rows were committed to the journal, so they will not
            // reach the Iceberg table until it is started again.
            None => Err(RequestError::unavailable(
                "the entries are committed to the journal, but the stream was stopped before they reached \
                 the Iceberg table; retry with the same idempotency key once it is served again",
            )),
        }
    }

    /// Returns the result of an earlier identical insert, or else `error`. A retry can be rejected although the
    /// original succeeded, if the validator or schema has changed, the stream was retired or a quota was reached since.
    async fn replay_insert_or(
        &self,
        stream: &DurableStream,
        body: Bytes,
        error: RequestError,
    ) -> Result<(CommittedBatch, bool), RequestError> {
        if !matches!(
            error.kind,
            ErrorKind::Conflict | ErrorKind::TooLarge | ErrorKind::Unprocessable | ErrorKind::Unavailable
        ) && error.code != "quota_exceeded"
        {
            return Err(error);
        }
        let Some(RequestFingerprint { keyed, return_entry_ids }) =
            self.fingerprint(IdempotentRequestKind::Insert, body).await?
        else {
            return Err(error);
        };
        let (id, body_hash) = (stream.journal_id, keyed.body_hash);
        match self.query(move |journal| journal.receipt(id, &keyed, now_us())).await? {
            Some(IdempotencyReceipt { body_hash: known, first_offset: first, count, ts_us }) if known == body_hash => {
                Ok((
                    CommittedBatch { first, count, ts_us, duplicate: true, dropped: 0, dropped_indexes: Vec::new() },
                    return_entry_ids,
                ))
            }
            Some(_) => Err(RequestError::key_reused()),
            None => Err(self.refuse_without_receipt(error).await),
        }
    }

    /// Returns the stream's compiled validator, if it has one. The first insert after startup or eviction compiles it
    /// on a blocking thread.
    ///
    /// # Errors
    /// `Unavailable` if a validator stored by an earlier broker version no longer compiles, `Busy` if memory is short.
    pub(super) async fn validator(
        &self,
        stream: &DurableStream,
        current: &VersionedRowValidator,
    ) -> Result<Option<Arc<CelValidator>>, RequestError> {
        let Some(source) = &current.source else { return Ok(None) };
        if let Some(validator) = current.compiled.get() {
            return Ok(Some(validator));
        }
        let mut compile_error = current.compile_error.lock().await;
        if compile_error.is_none() {
            // Another request may have compiled it meanwhile.
            if let Some(validator) = current.compiled.get() {
                return Ok(Some(validator));
            }
            let (source, memory) = (source.clone(), Arc::clone(&self.validator_memory));
            match self.compile_pool.run(move || CelValidator::compile_stored(&source, &memory).map(Arc::new)).await {
                Ok(validator) => {
                    self.validator_memory.cache(&current.compiled, Arc::clone(&validator));
                    return Ok(Some(validator));
                }
                Err(error) if error.kind != ErrorKind::Invalid => return Err(error),
                Err(error) => {
                    tracing::error!(%error, stream = stream.served.name, "stored validator no longer compiles");
                    *compile_error = Some(error.message);
                }
            }
        }
        Err(RequestError::unavailable(format!(
            "the stream's validator does not compile in this broker version; replace or remove it: {}",
            compile_error.as_deref().unwrap_or_default()
        )))
    }

    /// Parses a body and validates its entries: inline if that is cheap, otherwise on a blocking thread.
    async fn parse(
        &self,
        stream: &Arc<DurableStream>,
        current: &VersionedRowValidator,
        (body, format): (Bytes, InsertBodyFormat),
        reauthorize: impl FnOnce() -> Result<(), RequestError>,
    ) -> Result<ValidatedInsert, RequestError> {
        let validator = self.validator(stream, current).await?;
        let is_quick = validator.as_ref().is_none_or(|validator| validator.can_run_inline(body.len()));
        let blank_bytes = stream.served.schema.as_ref().map_or(0, Schema::max_null_fill_bytes);
        let objects = if blank_bytes == 0 { 0 } else { memchr::memchr_iter(b'{', &body).count() };
        // A slow validator run needs a per-stream and a global permit. Acquire both before reserving memory, and hold
        // them until validation ends.
        let mut validator_permits = None;
        if !is_quick {
            let acquire = |semaphore: &Arc<Semaphore>| Arc::clone(semaphore).acquire_owned();
            let permits = async { (acquire(&stream.validation_slots).await, acquire(&self.validation_slots).await) };
            let busy = |_| RequestError::busy("too many batches are waiting for validation; retry later");
            validator_permits = Some(tokio::time::timeout(MAX_VALIDATOR_WAIT, permits).await.map_err(busy)?);
            // Waiting for the validation permits may have taken long, so re-check authorization, stream state and
            // validator version before doing the expensive work.
            reauthorize()?;
            self.check_served(stream)?;
            if stream.validator().version != current.version {
                return Err(validator_changed());
            }
        }
        let (stream, body_bytes) = (Arc::clone(stream), body.len());
        let parse = move || {
            let _validator_permits = validator_permits;
            let (schema, deadline) = (stream.served.schema.as_ref(), Instant::now() + VALIDATION_TIMEOUT);
            let (parsed, invalid) = PARSER.with_borrow_mut(|parser| {
                let parser = parser.limit_rows(stream.served.settings.max_row_bytes);
                match format {
                    InsertBodyFormat::Json => body::parse_insert_partial(&body, schema, parser),
                    InsertBodyFormat::Ndjson => ndjson::parse_lines(&body, schema, parser),
                }
            })?;
            if !invalid.is_empty() {
                return Err(CelValidator::combined_error(
                    validator.as_deref(),
                    &parsed.rows,
                    schema,
                    invalid,
                    deadline,
                ));
            }
            let keyed = parsed.key.clone().map(|key| IdempotencyKey {
                operation: IdempotentRequestKind::Insert,
                key,
                body_hash: Sha256::digest(&body).into(),
            });
            if let Some(validator) = &validator {
                validator.check(&parsed.rows, schema, deadline)?;
            }
            Ok((parsed, keyed))
        };
        // Reserve memory for the worst-case size of the parsed rows; the excess is released after parsing.
        let max_bytes = body_bytes.saturating_add(objects * blank_bytes).min(MAX_STORED_BYTES);
        let is_small = max_bytes <= INLINE_BODY_BYTES;
        let permit = if is_small { None } else { Some(self.row_budget.reserve(max_bytes).await?) };
        let (body, keyed) = if is_small && is_quick { parse()? } else { self.run_blocking(parse).await? };
        Ok(ValidatedInsert {
            _permit: permit.and_then(|permit| memory_budget::shrink_to(permit, body.rows.body.len())),
            body,
            keyed,
        })
    }

    /// Queues rows for the writer and waits for the outcome of their commit.
    pub(crate) async fn commit(
        &self,
        stream: &DurableStream,
        rows: RowBatch,
        checks: HttpInsertPreconditions,
    ) -> Result<AppendOutcome, RequestError> {
        let (count, bytes) = (rows.count() as i64, rows.body.len());
        self.reserve(&stream.served, count, bytes).await?;
        let (token, outcome) = self.waiters.register();
        let append = AppendRequest {
            stream: stream.journal_id,
            generation: stream.served.shared.generation,
            token,
            claim: None,
            first_seq: None,
            rows,
            frames: PublishFrames::default(),
            ts_us: now_us(),
            insert: Some(Box::new(checks)),
        };
        if self.jobs.send(WriterJob::Append(append)).is_err() {
            self.waiters.unregister(token);
            stream.served.shared.queued_rows.fetch_sub(count, Relaxed);
            self.process.load.queued_bytes.fetch_sub(bytes as i64, Relaxed);
            return Err(RequestError::unavailable("the broker is shutting down"));
        }
        outcome.await.map_err(|_| RequestError::unavailable("the broker is shutting down"))
    }

    /// Reserves capacity in the writer's queue, polling with exponential backoff for up to [`MAX_QUEUE_WAIT`].
    async fn reserve(&self, served: &ServedStream, rows: i64, bytes: usize) -> Result<(), RequestError> {
        let started = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));
        loop {
            if self.manager.table().reserve(served, rows, bytes, started.elapsed()) {
                self.process.load.queued_bytes.fetch_add(bytes as i64, Relaxed);
                return Ok(());
            }
            let delay = backoff.next_delay();
            if started.elapsed() + delay > MAX_QUEUE_WAIT {
                return Err(RequestError::busy("the stream's write queue is full; retry later"));
            }
            tokio::time::sleep(delay).await;
        }
    }
}
