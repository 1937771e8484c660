//! Authorizes WebSocket upgrades on a shard, and closes connections whose credentials expire or are revoked.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use streamcast_auth::{
    AccessEvent, AuthAction, AuthRequestHead, AuthResource, Authenticator, FORWARDED_HEADER, NonBlockingAuthResult,
    Principal, PrincipalIdentity, Quota, QuotaAccount, QuotaPermit, WebSocketAuthorization, without_ticket,
};
use streamcast_proto::{WebSocketCloseReason, percent_decode, target_access};
use streamcast_shards::{
    ConnId, OpaqueUpgradeAuthorization as Attached, ShardCommand, UpgradeDecision, UpgradeRequest,
};

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::console_view::ConsoleView;
use crate::handover::ResumedSession;
use crate::message::SessionInboxMessage;

/// Access grants of a shard's open connections. Empty if no policy is configured.
#[derive(Default)]
pub(super) struct ConnectionGrantTable {
    by_conn: HashMap<ConnId, ConnectionAccessGrant>,
    /// Connections whose access grants have not been revalidated yet. The policy may have changed between their
    /// authorization and the WebSocket upgrade.
    unchecked: Vec<ConnId>,
    /// Connections whose asynchronous credential check has finished and whose admission is being retried.
    pub(super) checked: HashSet<ConnId>,
    /// Grants with an expiry time, ordered by that time.
    expiring: BTreeMap<(SystemTime, u64), ConnId>,
    /// Policy generation against which all grants were last validated.
    generation: u64,
}

struct ConnectionAccessGrant {
    grant: WebSocketAuthorization,
    /// Address of the client, after trusted proxies.
    client: Option<IpAddr>,
    /// Time at which the connection's authorization expires, which is also its key in the index ordered by expiry.
    expires_at: Option<SystemTime>,
}

impl ConnectionGrantTable {
    /// Stores the grant attached to an upgrade request.
    pub(super) fn insert(&mut self, id: ConnId, head: &UpgradeRequest) {
        let Some(admission) = WebSocketAdmission::of(head) else { return };
        let Some(grant) = admission.grant.clone() else { return };
        self.by_conn.insert(id, ConnectionAccessGrant { grant, client: admission.client, expires_at: None });
        self.unchecked.push(id);
    }

    /// Gives the channel `id` a grant to read `stream`, if the principal of its `carrier` has one under the current
    /// policy. Returns whether it may read.
    pub(super) fn extend(
        &mut self,
        authenticator: &Authenticator,
        (carrier, id): (ConnId, ConnId),
        stream: Option<&str>,
    ) -> bool {
        let Some(ConnectionAccessGrant { grant, client, .. }) = self.by_conn.get(&carrier) else { return true };
        let (wanted, client) = (WebSocketAuthorization { stream: stream.map(str::to_owned), ..grant.clone() }, *client);
        let principal = authenticator.revalidate(&wanted);
        authenticator.log_access(&AccessEvent {
            principal: Some(&wanted.principal),
            presented: None,
            peer: client,
            operation: "subscribe",
            resource: stream.unwrap_or("/"),
            status: if principal.is_some() { 101 } else { 403 },
        });
        let Some(principal) = principal else { return false };
        let grant = WebSocketAuthorization { principal, ..wanted };
        self.by_conn.insert(id, ConnectionAccessGrant { grant, client, expires_at: None });
        self.unchecked.push(id);
        true
    }

    /// Returns the connection's principal under the current policy; `None` without a policy or after a revocation.
    pub(super) fn current_principal(&self, authenticator: &Authenticator, id: ConnId) -> Option<Principal> {
        authenticator.revalidate(&self.by_conn.get(&id)?.grant)
    }

    /// Whether the connection's principal may also access `stream`, and so may be shown its name.
    pub(super) fn allows_stream(&self, id: ConnId, stream: &str) -> bool {
        self.by_conn.get(&id).is_none_or(|ConnectionAccessGrant { grant, .. }| {
            grant.principal.allows(grant.action, AuthResource::Stream(stream))
        })
    }

    /// Returns the part of the console's stream that a connection to it may see; `None` for all of it.
    pub(super) fn console_view(&self, id: ConnId) -> Option<ConsoleView> {
        ConsoleView::of(&self.by_conn.get(&id)?.grant)
    }

    /// Returns the name of the connection's principal, or `None` without a policy.
    pub(super) fn principal(&self, id: ConnId) -> Option<&str> {
        Some(self.by_conn.get(&id)?.grant.principal.name())
    }

    /// Returns the identity of the connection's principal and the client's address, or `None` without a policy.
    pub(super) fn identity(&self, id: ConnId) -> Option<(PrincipalIdentity, Option<IpAddr>)> {
        self.by_conn.get(&id).map(|tracked| (PrincipalIdentity::of(&tracked.grant.principal), tracked.client))
    }

    /// Removes the grant of a closed connection.
    pub(super) fn remove(&mut self, id: ConnId) {
        if let Some(expires_at) = self.by_conn.remove(&id).and_then(|tracked| tracked.expires_at) {
            self.expiring.remove(&(expires_at, id.to_word()));
        }
    }

    /// Returns the connections whose grants have expired or were revoked by a policy reload.
    pub(super) fn take_expired(&mut self, authenticator: &Authenticator, now: SystemTime) -> Vec<ConnId> {
        let generation = authenticator.generation();
        let mut to_check = std::mem::take(&mut self.unchecked);
        if generation != self.generation {
            self.generation = generation;
            to_check = self.by_conn.keys().copied().collect();
        }
        for id in to_check {
            self.revalidate(authenticator, id);
        }
        let mut expired = Vec::new();
        while let Some(entry) = self.expiring.first_entry() {
            if entry.key().0 > now {
                break;
            }
            expired.push(entry.remove());
        }
        expired
    }

    /// Whether a connection whose grant has expired may connect again with the same credentials.
    fn may_reconnect(&self, authenticator: &Authenticator, id: ConnId) -> bool {
        self.by_conn.get(&id).is_some_and(|tracked| authenticator.revalidate(&tracked.grant).is_some())
    }

    /// Recomputes a grant's expiry under the current policy. A revoked grant expires immediately, and so does one
    /// whose console view has changed.
    fn revalidate(&mut self, authenticator: &Authenticator, id: ConnId) {
        let Some(tracked) = self.by_conn.get_mut(&id) else { return };
        let updated = authenticator.revalidate(&tracked.grant);
        let updated = updated.map(|principal| WebSocketAuthorization { principal, ..tracked.grant.clone() });
        let expires_at = match updated {
            Some(updated) if ConsoleView::of(&updated) == ConsoleView::of(&tracked.grant) => {
                updated.principal.expires()
            }
            _ => Some(SystemTime::UNIX_EPOCH),
        };
        if expires_at == tracked.expires_at {
            return;
        }
        if let Some(before) = std::mem::replace(&mut tracked.expires_at, expires_at) {
            self.expiring.remove(&(before, id.to_word()));
        }
        if let Some(expires_at) = expires_at {
            self.expiring.insert((expires_at, id.to_word()), id);
        }
    }
}

/// The result of admitting a WebSocket upgrade, which the connection keeps.
#[derive(Default)]
pub struct WebSocketAdmission {
    /// The connection's grant; `None` without a policy.
    pub grant: Option<WebSocketAuthorization>,
    /// Address of the client, after trusted proxies.
    pub client: Option<IpAddr>,
    /// The client's quota account and the permit for this connection; `None` if no quota applies.
    pub quota: Option<(QuotaAccount, QuotaPermit)>,
}

impl WebSocketAdmission {
    /// Wraps the admission for an upgrade request. Returns `None` if it has neither a grant nor a permit.
    #[must_use]
    pub fn attach(self) -> Option<Attached> {
        (self.grant.is_some() || self.quota.is_some()).then(|| Attached(Arc::new(self)))
    }

    pub(super) fn of(head: &UpgradeRequest) -> Option<Arc<Self>> {
        let resumed = || Some(Arc::clone(&ResumedSession::of(head)?.admission));
        Arc::clone(&head.auth.as_ref()?.0).downcast().ok().or_else(resumed)
    }

    /// Takes a connection permit. Returns `None` if the client is at its quota. The HTTP server then refuses the
    /// upgrade, because it frees the connection without waiting for the client's close frame.
    #[must_use]
    pub fn try_new(authenticator: &Authenticator, principal: &Principal, client: Option<IpAddr>) -> Option<Self> {
        let quota = match authenticator.quota_account(principal, client) {
            Some(account) => Some(account.try_acquire(Quota::Connections).map(|permit| (account, permit))?),
            None => None,
        };
        Some(Self { grant: None, client, quota })
    }
}

impl PubSubSessionHandler {
    /// Decides on an upgrade without blocking. Expensive credential checks run on another thread, and admission is then
    /// retried.
    pub(super) fn authorize_upgrade(
        &mut self,
        engine: &PubSubShardEngine,
        id: ConnId,
        head: &mut UpgradeRequest,
    ) -> UpgradeDecision {
        if self.context.hands_off_upgrades || self.context.node.get().is_follower() {
            return UpgradeDecision::HandOff;
        }
        if self.context.relay.is_some() {
            let (stream, publish) = target_access(&head.target);
            if publish || stream.is_some_and(|stream| self.streams.find(&stream).is_none()) {
                return UpgradeDecision::HandOff;
            }
            // Without a policy, a ticket is the upstream server's, and a subscriber needs none.
            if !self.context.authenticator.has_policy() {
                head.target = without_ticket(&head.target);
            }
        }
        if self.context.node.get().is_replicated() {
            // The router lets the request wait if a new leader has yet to take over the stream.
            if let (Some(stream), _) = target_access(&head.target)
                && self.streams.find(&stream).map_or(self.streams.is_reserved(&stream), |stream| stream.is_replica)
            {
                return UpgradeDecision::HandOff;
            }
        }
        if let Some(is_foreign) = &self.context.is_foreign_stream {
            let path = head.target.split(|byte| *byte == b'?').next().unwrap_or_default();
            if is_foreign(percent_decode(path, false).trim_start_matches('/')) {
                return UpgradeDecision::HandOff;
            }
        }
        let authenticator = &self.context.authenticator;
        let fields = head.headers.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
        if !authenticator.has_policy() && !authenticator.quotas().has_configured_limits() {
            return match authenticator.accepts_without_policy(&AuthRequestHead::new("GET", &head.target, fields, None))
            {
                true => UpgradeDecision::Accept,
                false => UpgradeDecision::HandOff,
            };
        }
        // The HTTP server finds the client of a forwarded request, whose failed logins must not count against the node.
        if authenticator.group_secret().is_some() && head.values(FORWARDED_HEADER).next().is_some() {
            return UpgradeDecision::HandOff;
        }
        // Failed logins are rate-limited by peer address, and a reset connection has none. Hand it to the HTTP server
        // instead of checking its credentials here.
        let peer @ Some(_) = engine.peer_address(id).map(|address| address.ip()) else {
            return UpgradeDecision::HandOff;
        };
        let is_reattempt = self.grants.checked.remove(&id);
        let request = AuthRequestHead { is_reattempt, ..AuthRequestHead::new("GET", &head.target, fields, peer) };
        match authenticator.try_authenticate(&request) {
            NonBlockingAuthResult::Authenticated(principal) => {
                let (stream, publish) = target_access(&head.target);
                let action = if publish { AuthAction::DataPublish } else { AuthAction::DataRead };
                let grant = WebSocketAuthorization { principal, action, stream };
                if !grant.is_granted_to(&grant.principal) {
                    return UpgradeDecision::HandOff;
                }
                let client = authenticator.client_address(&request);
                let Some(admission) = WebSocketAdmission::try_new(authenticator, &grant.principal, client) else {
                    return UpgradeDecision::HandOff;
                };
                if !authenticator.has_policy() {
                    head.auth = admission.attach();
                    return UpgradeDecision::Accept;
                }
                authenticator.log_access(&AccessEvent {
                    principal: Some(&grant.principal),
                    presented: None,
                    peer: client,
                    operation: if publish { "publish" } else { "subscribe" },
                    resource: grant.stream.as_deref().unwrap_or("/"),
                    status: 101,
                });
                head.target = without_ticket(&head.target);
                head.auth = WebSocketAdmission { grant: Some(grant), ..admission }.attach();
                UpgradeDecision::Accept
            }
            NonBlockingAuthResult::NeedsVerification(check) => {
                let inbox = self.context.inboxes[self.context.shard].clone();
                let on_done =
                    move || inbox.send(ShardCommand::App(SessionInboxMessage::CredentialChecked { conn: id }), 0);
                if authenticator.verify(check, on_done) { UpgradeDecision::Wait } else { UpgradeDecision::HandOff }
            }
            NonBlockingAuthResult::NeedsSlowPath => UpgradeDecision::HandOff,
        }
    }

    /// Closes a publisher whose id belongs to another principal.
    pub(super) fn on_claim_denied(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        if let Some(ConnectionAccessGrant { grant, client, .. }) = self.grants.by_conn.get(&id) {
            self.context.authenticator.log_access(&AccessEvent {
                principal: Some(&grant.principal),
                presented: None,
                peer: *client,
                operation: "claim_publisher",
                resource: grant.stream.as_deref().unwrap_or_default(),
                status: 403,
            });
        }
        if let Some(ConnectionSession::Publisher(publisher)) = engine.session(id) {
            publisher.detach_from_stream();
        }
        self.close(engine, id, &WebSocketCloseReason::PublisherOwned);
    }

    /// Closes the connections whose grants have expired.
    pub(super) fn close_expired_sessions(&mut self, engine: &mut PubSubShardEngine) {
        // Any finished credential checks still recorded belong to closed connections. Forgetting one at worst repeats
        // the check.
        self.grants.checked.clear();
        for id in self.grants.take_expired(&self.context.authenticator, SystemTime::now()) {
            match engine.session(id) {
                Some(ConnectionSession::Publisher(_)) => {
                    self.end_publisher(engine, id, WebSocketCloseReason::CredentialsExpired)
                }
                _ if self.grants.may_reconnect(&self.context.authenticator, id) => {
                    self.close(engine, id, &WebSocketCloseReason::TryAgainLater)
                }
                _ => self.close(engine, id, &WebSocketCloseReason::CredentialsExpired),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use streamcast_auth::{AuthPolicyPaths, GrantSet};
    use streamcast_sys::PanicMonitor;

    use super::*;

    fn attach_grant(grant: WebSocketAuthorization) -> Attached {
        WebSocketAdmission { grant: Some(grant), ..WebSocketAdmission::default() }.attach().expect("a grant")
    }

    fn head(expires: Option<SystemTime>) -> UpgradeRequest {
        let principal = Principal::new("p", GrantSet::all(), expires);
        let grant = attach_grant(WebSocketAuthorization {
            principal,
            action: AuthAction::DataRead,
            stream: Some("r".to_owned()),
        });
        UpgradeRequest { target: b"/r".to_vec(), headers: Vec::new(), auth: Some(grant), extension: None, peer: None }
    }

    #[test]
    fn grants_expire_on_time_unless_removed() {
        let (mut grants, authenticator, now) =
            (ConnectionGrantTable::default(), Authenticator::public(), SystemTime::now());
        let id = |index| ConnId { index, generation: 1 };
        let later = now + Duration::from_secs(5);
        grants.insert(id(0), &head(None));
        grants.insert(id(1), &head(Some(later)));
        grants.insert(id(2), &head(Some(later)));
        grants.insert(id(3), &UpgradeRequest { auth: None, ..head(None) });
        grants.remove(id(2));
        assert_eq!(grants.by_conn.len(), 2);
        assert!(grants.take_expired(&authenticator, later - Duration::from_secs(1)).is_empty());
        assert_eq!(grants.take_expired(&authenticator, later), [id(1)]);
        assert!(grants.take_expired(&authenticator, later).is_empty());
        grants.remove(id(1));
        grants.remove(id(0));
        assert!(grants.by_conn.is_empty() && grants.expiring.is_empty());
    }

    #[test]
    fn grant_issued_before_policy_reload_is_revalidated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("policy.toml");
        std::fs::write(&path, "[anonymous.grants]\n\"data.read\" = \"r\"\n").expect("written");
        let authenticator = Authenticator::open(
            &AuthPolicyPaths { policy: Some(path.clone()), keys: None },
            || (),
            &PanicMonitor::default(),
        )
        .expect("a policy");
        let NonBlockingAuthResult::Authenticated(principal) =
            authenticator.try_authenticate(&AuthRequestHead::new("GET", b"/r", [].into_iter(), None))
        else {
            panic!("anonymous access is denied")
        };
        let request = || {
            let grant = WebSocketAuthorization {
                principal: principal.clone(),
                action: AuthAction::DataRead,
                stream: Some("r".to_owned()),
            };
            UpgradeRequest { auth: Some(attach_grant(grant)), ..head(None) }
        };
        let (mut grants, now) = (ConnectionGrantTable::default(), SystemTime::now());
        let id = |index| ConnId { index, generation: 1 };
        grants.insert(id(0), &request());
        assert!(grants.take_expired(&authenticator, now).is_empty());
        std::fs::write(&path, "").expect("written");
        authenticator.reload().expect("another policy");
        assert_eq!(grants.take_expired(&authenticator, now), [id(0)]);
        grants.insert(id(1), &request());
        assert_eq!(grants.take_expired(&authenticator, now), [id(1)]);
        assert!(grants.take_expired(&authenticator, now).is_empty());
    }
}
