//! The kinds of quota, their configured limits and their defaults.

use std::collections::BTreeMap;
use std::time::Duration;

/// Number of [`Quota`] variants.
pub(super) const QUOTAS: usize = 8;

/// A resource of which each client may use a limited amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quota {
    /// Open WebSockets and waiting readers.
    Connections,
    /// Open event streams, long polls and downloads.
    WaitingReaders,
    /// Distinct combinations of stream, filter, conflation, columns and format among WebSocket subscriptions.
    Feeds,
    /// Published rows per second.
    PublishRows,
    /// Published bytes per second.
    PublishBytes,
    /// Existing streams that the principal created.
    Streams,
    /// Exactly-once publisher ids that the principal owns, over all streams.
    PublisherIds,
    /// Inserts with a new idempotency key per hour.
    IdempotencyKeys,
}

impl Quota {
    /// All quotas, in the order of their discriminants.
    pub const ALL: [Self; QUOTAS] = [
        Self::Connections,
        Self::WaitingReaders,
        Self::Feeds,
        Self::PublishRows,
        Self::PublishBytes,
        Self::Streams,
        Self::PublisherIds,
        Self::IdempotencyKeys,
    ];

    /// The quota's configuration key, which also names it in errors and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::WaitingReaders => "waiting_readers",
            Self::Feeds => "feeds",
            Self::PublishRows => "publish_rows_per_s",
            Self::PublishBytes => "publish_bytes_per_s",
            Self::Streams => "streams",
            Self::PublisherIds => "publisher_ids",
            Self::IdempotencyKeys => "idempotency_keys_per_hour",
        }
    }

    /// The period to which the limit of a rate refers. The amount of one period may be used at once.
    pub(super) fn period(self) -> Duration {
        Duration::from_secs(if self == Self::IdempotencyKeys { 3_600 } else { 1 })
    }

    /// The limit that applies if none is configured; 0 means unlimited.
    pub(super) fn default_limit(self, tenancy: Tenancy, capacity: BrokerCapacity) -> u64 {
        match (self, tenancy) {
            (_, Tenancy::NoPolicy) => 0,
            // Marks never expire, so even a single principal needs a bound.
            (Self::PublisherIds, _) => 10_000,
            (_, Tenancy::SinglePrincipal) | (Self::PublishRows | Self::PublishBytes, _) => 0,
            (Self::Connections, _) => capacity.connections - capacity.connections / 4,
            (Self::WaitingReaders, _) => capacity.waiting_readers.div_ceil(2),
            (Self::Feeds, _) => 4_096,
            (Self::Streams, _) => 1_000,
            (Self::IdempotencyKeys, _) => 1_000_000,
        }
    }
}

/// The broker's own limits, of which some default quotas are a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrokerCapacity {
    /// Maximum number of connections.
    pub connections: u64,
    /// Maximum number of event streams, downloads and long polls.
    pub waiting_readers: u64,
}

/// Which clients the broker admits. It selects the default limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tenancy {
    /// Clients are not authenticated.
    NoPolicy,
    /// All credentials belong to one principal.
    SinglePrincipal,
    /// There are several principals, a token issuer or anonymous access.
    Shared,
}

/// A configured limit for each [`Quota`]. A limit of 0 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuotaLimits([Option<u64>; QUOTAS]);

impl QuotaLimits {
    /// Returns these limits with that of `quota` replaced. `None` leaves the quota to its default.
    #[must_use]
    pub fn with(mut self, quota: Quota, limit: Option<u64>) -> Self {
        self.0[quota as usize] = limit;
        self
    }

    /// Returns the limit of `quota`, if one is configured.
    #[must_use]
    pub fn get(&self, quota: Quota) -> Option<u64> {
        self.0[quota as usize]
    }
}

/// The `[quotas]` section of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct QuotaConfig {
    /// Limits of each principal and of each anonymous client address.
    pub limits: QuotaLimits,
    /// Limits that take precedence for the named principals.
    pub principals: BTreeMap<String, QuotaLimits>,
}

/// A client has reached one of its quotas. The request can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("quota {} of {limit} is reached", quota.as_str())]
pub struct QuotaExceeded {
    /// The quota that is reached.
    pub quota: Quota,
    /// The client's limit.
    pub limit: u64,
    /// Time until a rate is below its limit again; zero for other quotas.
    pub retry_after: Duration,
}
