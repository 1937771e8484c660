//! Enforces the quotas of HTTP requests: waiting readers, the publish rate, idempotency keys and streams.

use std::time::Instant;

use serde_json::json;
use streamcast_auth::{Quota, QuotaAccount, QuotaExceeded, QuotaPermit};
use streamcast_journal::{Command, CommandOutcome};
use streamcast_sys::{BudgetReservation, MemoryConsumer, WAITING_READER_BYTES};

use super::error::BatchApiError;
use super::service::HttpBatchApiBackend;

/// Member of an error's `details` with the value of its `Retry-After` header.
pub(crate) const RETRY_AFTER_DETAIL: &str = "retryAfterSeconds";

impl From<QuotaExceeded> for BatchApiError {
    fn from(exceeded: QuotaExceeded) -> Self {
        let QuotaExceeded { quota, limit, retry_after } = exceeded;
        let retry_after_s = (retry_after.as_secs_f64().ceil() as u64).max(1);
        Self::new(429, "quota_exceeded", exceeded.to_string())
            .with_details(json!({"quota": quota.as_str(), "limit": limit, RETRY_AFTER_DETAIL: retry_after_s}))
    }
}

/// What an event stream, a download or a long poll holds until it ends.
pub(crate) struct WaitingReaderPermit {
    _quotas: Option<[QuotaPermit; 2]>,
    _memory: BudgetReservation,
}

/// The rate limits of one insert. It is admitted while its client is within them, and charged as its size becomes known.
#[derive(Default)]
pub(crate) struct InsertRateLimits(pub Option<QuotaAccount>);

impl InsertRateLimits {
    /// Checks the publish rate, and charges the body. An invalid body is charged too.
    pub(crate) fn admit_body(&self, bytes: usize) -> Result<(), QuotaExceeded> {
        let Some(account) = self.0.as_ref().filter(|account| account.has_publish_rate()) else { return Ok(()) };
        let now = Instant::now();
        account.check_rates(&[Quota::PublishRows, Quota::PublishBytes], now)?;
        account.charge(Quota::PublishBytes, bytes as u64, now);
        Ok(())
    }

    /// Charges the rows of a valid body, and its idempotency key if it has one. That happens before the commit, which a
    /// client need not wait for.
    pub(super) fn admit_rows(&self, rows: usize, has_key: bool) -> Result<(), QuotaExceeded> {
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

impl HttpBatchApiBackend {
    /// Admits a waiting reader, which also counts as a connection.
    ///
    /// # Errors
    /// 429 at the client's quotas, or if the memory budget is exhausted.
    pub(crate) fn admit_reader(&self, account: Option<QuotaAccount>) -> Result<WaitingReaderPermit, BatchApiError> {
        let quotas = match account {
            Some(account) => Some([account.acquire(Quota::WaitingReaders)?, account.acquire(Quota::Connections)?]),
            None => None,
        };
        let mut memory = self.telemetry.memory.reservation(MemoryConsumer::WaitingReaders);
        if !memory.try_resize(WAITING_READER_BYTES) {
            self.telemetry.memory.count_refusals(MemoryConsumer::WaitingReaders, 1);
            return Err(BatchApiError::busy("the memory budget for waiting readers is exhausted; retry later"));
        }
        Ok(WaitingReaderPermit { _quotas: quotas, _memory: memory })
    }

    /// Counts the stream `name` against the quota of `owner`, unless it exists. The permit must be held until the
    /// creation has ended.
    ///
    /// # Errors
    /// 429 if the principal may create no more streams, 503 if the journal cannot be written.
    pub(crate) async fn reserve_stream(
        &self,
        owner: Option<(&str, QuotaAccount)>,
        name: &str,
    ) -> Result<Option<QuotaPermit>, BatchApiError> {
        let Some((owner, account)) = owner else { return Ok(None) };
        let Some(max_streams) = account.limit(Quota::Streams) else { return Ok(None) };
        // The permits count the creations in progress, and the journal counts the streams.
        let permit = account.acquire(Quota::Streams)?;
        let is_only_request = account.permits(Quota::Streams) == 1;
        let (name, owner) = (name.to_owned(), owner.to_owned());
        match self.run_command(Command::ReserveStream { name, owner, max_streams, is_only_request }, None).await? {
            CommandOutcome::QuotaExceeded => Err(account.refuse(Quota::Streams).into()),
            _ => Ok(Some(permit)),
        }
    }
}
