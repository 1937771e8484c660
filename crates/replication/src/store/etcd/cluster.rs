//! The members of one etcd cluster: failover between them, and the refusal of members of other clusters.
//!
//! Two clusters would each accept a claim. The bucket therefore records the id of the group's cluster, and no other
//! cluster gets a request or is believed.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use serde_json::Value;

use super::member::{GatewayResponse, Member};
use crate::error::{ReplicationError, Result};
use crate::settings::EtcdAccess;

pub(crate) struct EtcdCluster {
    members: Vec<Member>,
    /// Number of member switches so far, which selects the member in use.
    switches: AtomicUsize,
    /// Set before the first call.
    id: OnceLock<String>,
    has_reported_stranger: AtomicBool,
}

/// Switches to the next member when a request fails or is cancelled, which is how a frozen member is left.
struct FailoverGuard<'a> {
    switches: &'a AtomicUsize,
    switches_at_start: usize,
    is_answered: bool,
}

impl Drop for FailoverGuard<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            // Concurrent requests that fail on the same member switch only once.
            let _ =
                self.switches.compare_exchange(self.switches_at_start, self.switches_at_start + 1, Relaxed, Relaxed);
        }
    }
}

impl EtcdCluster {
    pub(crate) fn new(access: &EtcdAccess) -> Result<Self> {
        Ok(Self {
            members: Member::all(access)?,
            switches: AtomicUsize::new(0),
            id: OnceLock::new(),
            has_reported_stranger: AtomicBool::new(false),
        })
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn switch_member(&self) {
        self.switches.fetch_add(1, Relaxed);
    }

    /// Returns the id on which all members that answer agree.
    pub(super) async fn discover_id(&self) -> Result<String> {
        let sessions = join_all(self.members.iter().map(Member::session)).await;
        let mut id = None;
        let mut errors = Vec::new();
        for (member, session) in self.members.iter().zip(sessions) {
            match session {
                Ok(session) => {
                    check_id(member, &session.cluster_id, id.get_or_insert_with(|| session.cluster_id.clone()))?
                }
                Err(error) => errors.push(error),
            }
        }
        id.ok_or_else(|| most_hopeful(errors))
    }

    /// Accepts only the cluster `id` from now on, and selects the first of its members that answers.
    pub(super) async fn connect(&self, id: &str) -> Result<()> {
        let earlier = self.id.get_or_init(|| id.to_owned());
        if earlier != id {
            let reason = format!("the endpoints lead to the etcd clusters {earlier} and {id}");
            return Err(ReplicationError::InvalidBackend { reason });
        }
        let mut logins = FuturesUnordered::new();
        for (index, member) in self.members.iter().enumerate() {
            logins.push(async move { check_id(member, &member.session().await?.cluster_id, id).map(|()| index) });
        }
        let mut errors = Vec::new();
        while let Some(login) = logins.next().await {
            match login {
                Ok(index) => {
                    self.switches.store(index, Relaxed);
                    return Ok(());
                }
                Err(error) => errors.push(error),
            }
        }
        Err(most_hopeful(errors))
    }

    /// Calls `/v3/kv/METHOD` on the member in use.
    pub(super) async fn call(&self, method: &str, request: &Value) -> Result<GatewayResponse> {
        let switches_at_start = self.switches.load(Relaxed);
        let mut guard = FailoverGuard { switches: &self.switches, switches_at_start, is_answered: false };
        let member = &self.members[switches_at_start % self.members.len()];
        let method = format!("kv/{method}");
        let outcome = match self.call_member(member, &method, request).await {
            // The token may have expired.
            Err(ReplicationError::EtcdDenied { .. }) => self.call_member(member, &method, request).await,
            outcome => outcome,
        };
        if let Err(error @ ReplicationError::ForeignEtcdCluster { .. }) = &outcome
            && !self.has_reported_stranger.swap(true, Relaxed)
        {
            tracing::error!(%error, "ignoring an etcd endpoint");
        }
        guard.is_answered = outcome.is_ok();
        outcome
    }

    async fn call_member(&self, member: &Member, method: &str, request: &Value) -> Result<GatewayResponse> {
        let id = self.id.get().map_or("", String::as_str);
        let session = member.session().await?;
        if let Err(error) = check_id(member, &session.cluster_id, id) {
            // The endpoint may be repaired later.
            member.end_session(&session).await;
            return Err(error);
        }
        let response = member.call(&session, method, request).await?;
        // A member can be replaced, and a load balancer can hide several clusters.
        if let Some(found) = response.cluster_id()
            && let Err(error) = check_id(member, &found, id)
        {
            member.end_session(&session).await;
            return Err(error);
        }
        Ok(response)
    }
}

pub(super) fn check_id(member: &Member, found: &str, expected: &str) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(ReplicationError::ForeignEtcdCluster {
        endpoint: member.origin(),
        found: found.to_owned(),
        expected: expected.to_owned(),
    })
}

/// Returns the error of an unreachable member if there is one, because that member may yet accept the node.
fn most_hopeful(errors: Vec<ReplicationError>) -> ReplicationError {
    let error = errors.into_iter().max_by_key(|error| matches!(error, ReplicationError::Unavailable { .. }));
    error.unwrap_or_else(|| super::unavailable("has no members"))
}
