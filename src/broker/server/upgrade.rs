//! Takes the connections out of a broker that is upgraded in place, and resumes them in the next one.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_auth::{AuthAction, PrincipalIdentity, WebSocketAuthorization};
use streamcast_journal::{ReservedDataRoot, WriterJob};
use streamcast_proto::{
    PublisherProcessIdentity, RUN_HEADER, Schema, WebSocketCloseReason, push_close_frame, target_access,
};
use streamcast_session::{
    ExportedConnection, ExportedSession, ExportedState, HandoverStep, ResumedSession, SessionInboxMessage,
    UPGRADE_CLOSE, WebSocketAdmission,
};
use streamcast_shards::{DetachedConnection, ShardCommand, TlsMode, UpgradeRequest, choose_shard};
use streamcast_sys::{failpoint, now_us};

use super::RunningBroker;
use super::shutdown::{HANDSHAKE_DRAIN_TIMEOUT, HTTP_DRAIN_TIMEOUT};
use crate::broker::upgrade::{AcceptedUpgrade, ConnectionCloser, Executable, Handover, UpgradeOutcome, UpgradeSummary};

/// Interval at which the shards are asked whether their publishers are answered.
const SUSPEND_POLL: Duration = Duration::from_millis(1);

/// A checked upgrade, and what was taken out of the broker before it stopped.
pub(crate) struct PreparedUpgrade {
    pub binary: Executable,
    pub summary: UpgradeSummary,
    pub root: Option<ReservedDataRoot>,
    pub connections: Vec<ExportedConnection>,
}

impl RunningBroker {
    /// Takes out everything that outlives this broker, which must be stopped next.
    ///
    /// A replicated broker keeps its connections and closes them when it stops: it may come back in another role, and
    /// its clients can continue on another node meanwhile.
    pub(super) fn prepare_upgrade(
        &self,
        AcceptedUpgrade { id, binary, spread_ms }: AcceptedUpgrade,
    ) -> PreparedUpgrade {
        tracing::info!("upgrading in place");
        // A control API operation may restart a stream, so let it end while clients are still served.
        self.registry.close(self.stop_timeout);
        self.set_accepting(false);
        self.wait_while(Instant::now() + HANDSHAKE_DRAIN_TIMEOUT, || self.http.has_handshakes());
        let mut summary = UpgradeSummary { id, spread_ms, paused_us: now_us(), ..UpgradeSummary::default() };
        let mut connections = Vec::new();
        if self.replication.is_none() {
            self.suspend_publishers();
            failpoint("upgrade: publishers answered");
            // Validators run on the HTTP thread, so it stops after the publishers. It may still upgrade connections.
            self.streams.end_watches();
            if let Err(error) = self.http.stop(HTTP_DRAIN_TIMEOUT) {
                tracing::warn!(%error, "the HTTP server did not stop gracefully");
            }
            self.set_accepting(false);
            for exported in self.ask_shards(HandoverStep::Export).into_iter().flatten() {
                summary.dropped += usize::from(exported.is_none());
                connections.extend(exported);
            }
            summary.streams = self.stream_checksums();
            failpoint("upgrade: connections detached");
        }
        PreparedUpgrade { binary, summary, root: ReservedDataRoot::of(self.streams.root()), connections }
    }

    /// Stops reading publishers, and waits until their frames are answered and their rows have reached every shard.
    fn suspend_publishers(&self) {
        let deadline = Instant::now() + self.stop_timeout;
        let is_settled = || self.ask_shards(HandoverStep::Suspend).into_iter().all(|is_settled| is_settled);
        is_settled();
        // A stopped writer has no frames left.
        let _ = self.streams.jobs().send(WriterJob::Drain { stream: None });
        // One shard may answer a publisher before another has the rows, so it takes two rounds.
        while !(is_settled() && is_settled()) {
            if Instant::now() >= deadline || self.failed_component().is_some() {
                return tracing::warn!("timed out answering publishers; dropping them (see stop_timeout_s)");
            }
            std::thread::sleep(SUSPEND_POLL);
        }
    }

    /// Sends a command to every shard, and collects the replies until all have dropped their sender.
    fn send_to_shards<T>(&self, command: impl Fn(mpsc::Sender<T>) -> ShardCommand<SessionInboxMessage>) -> Vec<T> {
        let (reply, replies) = mpsc::channel();
        self.peers.iter().for_each(|peer| peer.inbox.send(command(reply.clone()), 0));
        drop(reply);
        std::iter::from_fn(|| replies.recv_timeout(self.stop_timeout.max(Duration::from_secs(10))).ok()).collect()
    }

    fn ask_shards<T>(&self, step: fn(mpsc::Sender<T>) -> HandoverStep) -> Vec<T> {
        self.send_to_shards(|reply| ShardCommand::App(SessionInboxMessage::Handover(step(reply))))
    }

    fn set_accepting(&self, accepts: bool) {
        self.send_to_shards(|done| ShardCommand::SetAccepting(accepts, done));
    }

    /// For each served stream, a checksum of what its clients know from their greetings.
    fn stream_checksums(&self) -> BTreeMap<String, u32> {
        let table = self.streams.table();
        let checksums = table.served().map(|stream| {
            let (id, schema) = (stream.stream_id.as_deref(), stream.schema.as_ref().map(Schema::canonical));
            let text = format!("{} {} {}", id.unwrap_or(""), stream.floor.unwrap_or(0), schema.unwrap_or(""));
            (stream.name.clone(), crc32fast::hash(text.as_bytes()))
        });
        checksums.collect()
    }

    /// Continues the connections of `handover`, then starts accepting new ones.
    pub(super) fn resume(&self, handover: Handover) -> (UpgradeOutcome, ConnectionCloser) {
        failpoint("upgrade: broker started");
        let Handover { summary, connections, .. } = handover;
        let mut unchanged = self.stream_checksums();
        unchanged.retain(|name, checksum| summary.streams.get(name) == Some(&*checksum));
        let (limit, total) = (self.http.connection_limit(), connections.len());
        let (mut accepted, mut closing) = (Vec::new(), Vec::new());
        for (index, ExportedConnection { mut transport, state }) in connections.into_iter().enumerate() {
            let session = match state {
                ExportedState::Open(session) => *session,
                ExportedState::Accepted => {
                    accepted.push(transport);
                    continue;
                }
                ExportedState::Closing => {
                    closing.push(transport);
                    continue;
                }
            };
            match self.admit_again(session, &mut transport, &unchanged) {
                Ok(head) => {
                    let (socket, input) = (transport.socket.into(), transport.input);
                    self.assign(
                        index,
                        ShardCommand::Upgraded(socket, head, input, TlsMode::Plaintext, limit.activate()),
                    );
                }
                Err(reason) => {
                    match reason {
                        Some(reason) => transport.output.extend(reason.frame()),
                        None => push_close_frame(&mut transport.output, UPGRADE_CLOSE.0, UPGRADE_CLOSE.1),
                    }
                    closing.push(transport);
                }
            }
        }
        // No row may be published to a live-only stream until all its subscribers are back.
        self.set_accepting(false);
        for peer in &self.peers {
            peer.inbox.send(ShardCommand::App(SessionInboxMessage::Handover(HandoverStep::Resume)), 0);
        }
        self.set_accepting(true);
        for (index, DetachedConnection { socket, peer, input, .. }) in accepted.into_iter().enumerate() {
            if input.is_empty() && peer.is_none() {
                self.assign(index, ShardCommand::Connection(socket));
            } else if let Err(error) = self.http.adopt_proxied(socket.into(), input, peer) {
                tracing::debug!(%error, "HTTP connection rejected");
            }
        }
        let outcome = UpgradeOutcome {
            id: summary.id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            resumed: total - closing.len(),
            closed: closing.len(),
            dropped: summary.dropped,
            pause_ms: now_us().saturating_sub(summary.paused_us).max(0).unsigned_abs() / 1_000,
            error: summary.error,
            is_rejoining: false,
        };
        failpoint("upgrade: connections resumed");
        (outcome, ConnectionCloser::start(closing, summary.spread_ms.map(Duration::from_millis), &limit))
    }

    /// Sends the command that carries a connection to one of the shards.
    fn assign(&self, index: usize, command: ShardCommand<SessionInboxMessage>) {
        let peer = &self.peers[choose_shard(&self.peers, index % self.peers.len())];
        peer.connections.fetch_add(1, Relaxed);
        peer.inbox.send(command, 0);
    }

    /// Checks a session against this broker's streams, policy and quotas, and returns the request that resumes it.
    ///
    /// # Errors
    /// The reason to close the connection with; `None` for [`UPGRADE_CLOSE`].
    fn admit_again(
        &self,
        ExportedSession { target, run, principal, client, position }: ExportedSession,
        transport: &mut DetachedConnection,
        unchanged_streams: &BTreeMap<String, u32>,
    ) -> Result<UpgradeRequest, Option<WebSocketCloseReason>> {
        let (stream, publishes) = target_access(&target);
        if stream.as_ref().is_some_and(|stream| !unchanged_streams.contains_key(stream)) {
            return Err(None);
        }
        let action = if publishes { AuthAction::DataPublish } else { AuthAction::DataRead };
        let principal = principal.unwrap_or_else(PrincipalIdentity::public).into_principal();
        let mut grant = WebSocketAuthorization { principal, action, stream };
        grant.principal = self.authenticator.revalidate(&grant).ok_or(WebSocketCloseReason::CredentialsExpired)?;
        let Some(admission) = WebSocketAdmission::try_new(&self.authenticator, &grant.principal, client) else {
            return Err(None);
        };
        let admission = WebSocketAdmission { grant: self.authenticator.has_policy().then_some(grant), ..admission };
        // A greeted publisher holds its id, so its claim must not be taken for that of a reconnecting one.
        let run = PublisherProcessIdentity { after: run.after.filter(|_| position.is_none()), ..run };
        let headers = (run.id != 0).then(|| (RUN_HEADER.to_owned(), run.to_header_value().into_bytes()));
        let output = std::mem::take(&mut transport.output);
        let auth = Some(ResumedSession { admission: Arc::new(admission), position, output }.attach());
        Ok(UpgradeRequest { target, headers: Vec::from_iter(headers), auth, extension: None, peer: transport.peer })
    }
}
