//! The bounded table of the clients' quota accounts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use super::account::{ExceededCounters, QuotaAccount, QuotaUsage};
use super::limits::{BrokerCapacity, QUOTAS, Quota, QuotaConfig, QuotaLimits, Tenancy};
use super::share::SharedPool;
use crate::principal::Principal;
use crate::verify::limiter::rate_limit_key;

/// Size below which the table is not searched for unused accounts.
const MIN_SWEEP_ACCOUNTS: usize = 1_024;

/// Maximum number of accounts that are kept only for their recent rates. Beyond it, those rates are forgotten. Every
/// other account belongs to an open connection.
pub(super) const MAX_IDLE_ACCOUNTS: usize = 32_768;

/// The client to which usage is attributed.
#[derive(Debug, PartialEq, Eq, Hash)]
enum QuotaKey {
    Principal(Box<str>),
    /// An IPv4 address or an IPv6 /64 network.
    Address(IpAddr),
}

/// The quota accounts of all clients of one broker process.
#[derive(Debug, Default)]
pub struct QuotaTable {
    /// The configuration and the broker's connection limit.
    settings: OnceLock<(QuotaConfig, BrokerCapacity)>,
    accounts: Mutex<AccountMap>,
    exceeded: Arc<ExceededCounters>,
}

#[derive(Debug, Default)]
struct AccountMap {
    by_key: HashMap<QuotaKey, Arc<QuotaUsage>>,
    /// Size at which unused accounts are removed next.
    sweep_at: usize,
}

impl AccountMap {
    fn sweep(&mut self, now: Instant) {
        let mut idle = 0;
        self.by_key.retain(|_, usage| {
            let is_held = Arc::strong_count(usage) > 1;
            let is_limited = !is_held && idle < MAX_IDLE_ACCOUNTS / 2 && usage.has_recent_rate(now);
            idle += usize::from(is_limited);
            is_held || is_limited
        });
        let kept = self.by_key.len();
        self.sweep_at = kept + kept.clamp(MIN_SWEEP_ACCOUNTS, MAX_IDLE_ACCOUNTS / 2);
    }
}

impl QuotaTable {
    /// Enables the quotas. Some defaults are shares of `capacity`. Later calls do nothing.
    pub fn configure(&self, config: QuotaConfig, capacity: BrokerCapacity) {
        self.settings.get_or_init(|| (config, capacity));
    }

    /// Whether the configuration sets a limit for all clients. Only such limits apply without a policy.
    #[must_use]
    pub fn has_configured_limits(&self) -> bool {
        self.settings.get().is_some_and(|(config, _)| config.limits != QuotaLimits::default())
    }

    /// Returns the number of requests that `quota` has refused or delayed.
    #[must_use]
    pub fn exceeded_total(&self, quota: Quota) -> u64 {
        self.exceeded[quota as usize].load(Relaxed)
    }

    /// Returns the number of requests that were refused because their client held its whole share of `pool`.
    #[must_use]
    pub fn share_exceeded_total(&self, pool: SharedPool) -> u64 {
        self.exceeded[QUOTAS + pool as usize].load(Relaxed)
    }

    /// Returns the number of accounts in the table.
    #[must_use]
    pub fn accounts(&self) -> usize {
        self.accounts.lock().unwrap_or_else(PoisonError::into_inner).by_key.len()
    }

    /// Returns the account of `principal`, or that of `client` if the principal is not authenticated.
    pub(crate) fn account(
        &self,
        principal: &Principal,
        client: Option<IpAddr>,
        tenancy: Tenancy,
        now: Instant,
    ) -> Option<QuotaAccount> {
        let has_policy = tenancy != Tenancy::NoPolicy;
        let (config, capacity) = self.settings.get().filter(|_| has_policy || self.has_configured_limits())?;
        let own = config.principals.get(principal.name());
        let limits = Quota::ALL.map(|quota| {
            let configured = own.and_then(|own| own.get(quota)).or(config.limits.get(quota));
            configured.unwrap_or_else(|| quota.default_limit(tenancy, *capacity))
        });
        let key = match client.filter(|_| !has_policy || principal.is_anonymous()) {
            Some(client) => QuotaKey::Address(rate_limit_key(client)),
            None => QuotaKey::Principal(principal.name().into()),
        };
        let mut accounts = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
        if accounts.by_key.len() >= accounts.sweep_at {
            accounts.sweep(now);
        }
        let create = || Arc::new(QuotaUsage::new(Arc::clone(&self.exceeded), now));
        let usage = Arc::clone(accounts.by_key.entry(key).or_insert_with(create));
        Some(QuotaAccount { usage, limits, is_shared: tenancy == Tenancy::Shared })
    }
}
