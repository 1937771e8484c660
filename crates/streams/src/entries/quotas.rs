//! Enforces the quotas of HTTP requests: waiting readers, the publish rate, idempotency keys and streams.

use std::time::{Duration, Instant};

use serde_json::json;
use streamcast_auth::{PoolShare, Quota, QuotaAccount, QuotaExceeded, QuotaPermit};
use streamcast_journal::{Command, CommandOutcome};
use streamcast_session::SCHEMA_MEMORY_FACTOR;
use streamcast_sys::{BudgetReservation, MemoryConsumer, WAITING_READER_BYTES};

use super::error::RequestError;
use super::service::StreamService;
use crate::ErrorKind;

/// Member of an error's `details` with the value of its `Retry-After` header.
pub const RETRY_AFTER_DETAIL: &str = "retryAfterSeconds";

/// The memory budget's reserve for small schemas is kept for principals with fewer streams than this.
const MAX_STREAMS_USING_RESERVE: u64 = 16;

/// Interval at which a request that waits for its client's share of a pool checks it again.
const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Grows `share` to `amount`, waiting up to `timeout` for the client's other requests. `None` on timeout.
pub async fn wait_for_share(mut share: PoolShare, amount: usize, timeout: Duration) -> Option<PoolShare> {
    let deadline = Instant::now() + timeout;
    while !share.try_resize(amount) {
        if Instant::now() >= deadline {
            share.count_refusal();
            return None;
        }
        tokio::time::sleep(SHARE_POLL_INTERVAL).await;
    }
    Some(share)
}

impl From<QuotaExceeded> for RequestError {
    fn from(exceeded: QuotaExceeded) -> Self {
        let QuotaExceeded { quota, limit, retry_after } = exceeded;
        let retry_after_s = (retry_after.as_secs_f64().ceil() as u64).max(1);
        Self::new(ErrorKind::Busy, "quota_exceeded", exceeded.to_string())
            .with_details(json!({"quota": quota.as_str(), "limit": limit, RETRY_AFTER_DETAIL: retry_after_s}))
    }
}

/// The quota permits and memory of an event stream, a download or a long poll.
pub struct WaitingReaderPermit {
    _quotas: Option<[QuotaPermit; 2]>,
    _memory: BudgetReservation,
}

/// The rate limits of one insert. It is admitted while its client is within them, and charged as its size becomes
/// known.
#[derive(Default)]
pub struct InsertRateLimits(pub Option<QuotaAccount>);

impl InsertRateLimits {
    /// Checks the publish rate, and charges the body. An invalid body is charged too.
    pub fn admit_body(&self, bytes: usize) -> Result<(), QuotaExceeded> {
        let Some(account) = self.0.as_ref().filter(|account| account.has_publish_rate()) else { return Ok(()) };
        let now = Instant::now();
        account.check_rates(&[Quota::PublishRows, Quota::PublishBytes], now)?;
        account.charge(Quota::PublishBytes, bytes as u64, now);
        Ok(())
    }

    /// Charges the rows of a valid body, and its idempotency key if it has one. That happens before the commit, which a
    /// client need not wait for.
    pub fn admit_rows(&self, rows: usize, has_key: bool) -> Result<(), QuotaExceeded> {
        let Some(account) = &self.0 else { return Ok(()) };
        let now = Instant::now();
        if has_key {
            account.check_rates(&[Quota::IdempotencyKeys], now)?;
            account.charge(Quota::IdempotencyKeys, 1, now);
        }
        account.charge(Quota::PublishRows, rows as u64, now);
        Ok(())
    }
}

impl StreamService {
    /// Admits a waiting reader, which also counts as a connection.
    ///
    /// # Errors
    /// `Busy` at the client's quotas, or if the memory budget is exhausted.
    pub fn admit_reader(&self, account: Option<QuotaAccount>) -> Result<WaitingReaderPermit, RequestError> {
        let held_bytes =
            account.as_ref().map_or(0, |it| it.permits(Quota::WaitingReaders) as usize) * WAITING_READER_BYTES;
        let quotas = match account {
            Some(account) => Some([account.acquire(Quota::WaitingReaders)?, account.acquire(Quota::Connections)?]),
            None => None,
        };
        if !self.process.memory.admits(MemoryConsumer::WaitingReaders, WAITING_READER_BYTES, held_bytes) {
            self.process.memory.count_refusals(MemoryConsumer::WaitingReaders, 1);
            return Err(RequestError::busy("the memory budget for waiting readers is exhausted; retry later"));
        }
        let memory = self.process.memory.reservation(MemoryConsumer::WaitingReaders);
        memory.grow(WAITING_READER_BYTES);
        Ok(WaitingReaderPermit { _quotas: quotas, _memory: memory })
    }

    /// Counts the stream `name` against the quota of `owner`, unless it exists. The permit must be held until the
    /// creation has ended. `schema_bytes` is the length of its schema's text.
    ///
    /// # Errors
    /// `Busy` if the principal may create no more streams or memory is short, `Unavailable` if the journal cannot be
    /// written.
    pub async fn reserve_stream(
        &self,
        owner: Option<(&str, QuotaAccount)>,
        (name, schema_bytes): (&str, usize),
    ) -> Result<Option<QuotaPermit>, RequestError> {
        let (memory, bytes) = (&self.process.memory, schema_bytes * SCHEMA_MEMORY_FACTOR);
        let out_of_memory = || {
            memory.count_refusals(MemoryConsumer::Schemas, 1);
            RequestError::busy("the memory budget for schemas is exhausted; delete streams or retry later")
        };
        if bytes > 0 && !memory.admits(MemoryConsumer::Schemas, bytes, bytes) {
            return Err(out_of_memory());
        }
        let Some((owner, account)) = owner else { return Ok(None) };
        let Some(quota) = account.limit(Quota::Streams) else { return Ok(None) };
        let needs_reserve = bytes > 0 && !memory.admits(MemoryConsumer::Schemas, bytes, usize::MAX);
        let max_streams = if needs_reserve { quota.min(MAX_STREAMS_USING_RESERVE) } else { quota };
        // The permits count the creations in progress, and the journal counts the streams.
        let permit = account.acquire(Quota::Streams)?;
        let is_only_request = account.permits(Quota::Streams) == 1;
        let (name, owner) = (name.to_owned(), owner.to_owned());
        match self.run_command(Command::ReserveStream { name, owner, max_streams, is_only_request }, None).await? {
            CommandOutcome::QuotaExceeded if max_streams < quota => Err(out_of_memory()),
            CommandOutcome::QuotaExceeded => Err(account.refuse(Quota::Streams).into()),
            _ => Ok(Some(permit)),
        }
    }
}
