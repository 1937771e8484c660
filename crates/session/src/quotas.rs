//! Enforces the quotas of WebSocket connections: distinct feeds, publisher ids, and the publish rate.
//!
//! A publisher above its rate is not closed. The shard stops reading from it, which applies TCP backpressure.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use streamcast_auth::{PoolShare, Quota, QuotaAccount, QuotaExceeded, QuotaPermit};
use streamcast_proto::WebSocketCloseReason;
use streamcast_shards::{ConnId, UpgradeRequest};

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::grants::WebSocketAdmission;

/// The quota state of a shard's open connections.
#[derive(Default)]
pub(super) struct ConnectionQuotaTable {
    by_conn: HashMap<ConnId, ConnectionQuotaState>,
    /// Publishers that are above their rate, by the time at which they are read again. Has one entry per connection at
    /// most.
    throttled: BTreeMap<(Instant, u64), ConnId>,
}

struct ConnectionQuotaState {
    admission: Arc<WebSocketAdmission>,
    _feed: Option<QuotaPermit>,
    _filter: Option<PoolShare>,
    throttled_until: Option<Instant>,
}

impl ConnectionQuotaTable {
    /// Keeps the connection permit attached to an upgrade request.
    pub(super) fn insert(&mut self, id: ConnId, head: &UpgradeRequest) {
        if let Some(admission) = WebSocketAdmission::of(head).filter(|admission| admission.quota.is_some()) {
            self.by_conn
                .insert(id, ConnectionQuotaState { admission, _feed: None, _filter: None, throttled_until: None });
        }
    }

    /// Applies the quotas of `carrier` to its channel `id`.
    pub(super) fn extend(&mut self, carrier: ConnId, id: ConnId) {
        if let Some(admission) = self.by_conn.get(&carrier).map(|state| Arc::clone(&state.admission)) {
            self.by_conn
                .insert(id, ConnectionQuotaState { admission, _feed: None, _filter: None, throttled_until: None });
        }
    }

    /// Takes another connection permit from the client of `id`, if quotas apply to it.
    pub(super) fn acquire_connection(&self, id: ConnId) -> Result<Option<QuotaPermit>, WebSocketCloseReason> {
        self.account(id).map(|account| account.acquire(Quota::Connections)).transpose().map_err(close_reason)
    }

    /// Releases the permits of a closed connection.
    pub(super) fn remove(&mut self, id: ConnId) {
        if let Some(until) = self.by_conn.remove(&id).and_then(|state| state.throttled_until) {
            self.throttled.remove(&(until, id.to_word()));
        }
    }

    /// Returns the account of the connection's client, if quotas apply to it.
    pub(super) fn account(&self, id: ConnId) -> Option<&QuotaAccount> {
        self.by_conn.get(&id)?.admission.quota.as_ref().map(|(account, _)| account)
    }

    /// Keeps a subscriber's share of the filter memory until the connection is closed.
    pub(super) fn hold_filter_share(&mut self, id: ConnId, share: PoolShare) {
        self.by_conn.entry(id).and_modify(|state| state._filter = Some(share));
    }

    /// Returns the address of the connection's client, if quotas apply to it.
    pub(super) fn client(&self, id: ConnId) -> Option<std::net::IpAddr> {
        self.by_conn.get(&id)?.admission.client
    }

    /// Counts a subscriber's `feed` against its client's quota until the connection is closed.
    pub(super) fn acquire_feed(&mut self, id: ConnId, feed: impl Hash) -> Result<(), WebSocketCloseReason> {
        let Some(account) = self.account(id) else { return Ok(()) };
        let permit = account.acquire_feed(feed).map_err(close_reason)?;
        self.by_conn.entry(id).and_modify(|state| state._feed = Some(permit));
        Ok(())
    }
}

fn close_reason(exceeded: QuotaExceeded) -> WebSocketCloseReason {
    WebSocketCloseReason::QuotaExceeded { quota: exceeded.quota.as_str() }
}

impl PubSubSessionHandler {
    /// Charges a publish frame to its client. If that is above its rate, pauses the publisher until it no longer is.
    pub(super) fn charge_publish_rate(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        rows: usize,
        bytes: usize,
    ) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let Some(account) = &session.rate_limited else { return };
        let now = Instant::now();
        account.charge(Quota::PublishRows, rows as u64, now);
        account.charge(Quota::PublishBytes, bytes as u64, now);
        let Err(exceeded) = account.check_rates(&[Quota::PublishRows, Quota::PublishBytes], now) else { return };
        let Some(state) = self.quotas.by_conn.get_mut(&id) else { return };
        let until = now + exceeded.retry_after;
        if let Some(before) = state.throttled_until.replace(until) {
            self.quotas.throttled.remove(&(before, id.to_word()));
        }
        self.quotas.throttled.insert((until, id.to_word()), id);
        session.is_throttled = true;
        engine.pause_reading(id);
        engine.wake_at(until);
    }

    /// Resumes the throttled publishers whose pause is over, and sets the alarm for the next one.
    pub(super) fn resume_throttled(&mut self, engine: &mut PubSubShardEngine) {
        while let Some(entry) = self.quotas.throttled.first_entry() {
            let (until, _) = *entry.key();
            if until > Instant::now() {
                return engine.wake_at(until);
            }
            let id = entry.remove();
            if let Some(ConnectionSession::Publisher(session)) = engine.session(id) {
                session.is_throttled = false;
                self.resume_if_allowed(engine, id);
            }
        }
    }

    /// Closes a publisher that asked for a new id although its principal may own no more.
    pub(super) fn on_claim_over_quota(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let Some(exceeded) = self.quotas.account(id).map(|account| account.refuse(Quota::PublisherIds)) else { return };
        self.end_publisher(engine, id, close_reason(exceeded));
    }
}
