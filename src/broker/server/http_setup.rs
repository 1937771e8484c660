//! Starts the HTTP server and connects it to the shards: plain HTTP connections are handed off to it, and WebSocket
//! upgrades are handed back.

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_api::{
    HostHttpSettings, HttpLimits, HttpServerHandle, HttpSettings, HttpUpgradeRequest, RequestRouter, start_http_server,
};
use streamcast_auth::{AuthAction, Authenticator};
use streamcast_config::BrokerConfig;
use streamcast_proto::RowBatch;
use streamcast_session::{
    EstablishedTlsSession, KernelTls, LIVE_ORIGIN_NONE, NonDurableRowBatch, ReloadableTlsConfig, SessionInboxMessage,
    WebSocketAdmission,
};
use streamcast_shards::{
    ConnectionLimit, HttpHandoffCallback, ShardCommand, ShardHandle, ShardInboxSender, UpgradeRequest, choose_shard,
};
use streamcast_streams::StreamRegistry;
use streamcast_sys::{BackgroundNiceLevel, ProcessState, ThreadCpuAssignment, now_us};

use super::enter_background;
use crate::broker::embed::BrokerServices;
use crate::broker::error::BrokerError;
use crate::broker::host::limits;
use crate::broker::security;

/// Idle HTTP connections may use this fraction of `max_memory_bytes`.
const IDLE_MEMORY_DIVISOR: u64 = 16;

/// The same for HTTP connections whose peers do not read their responses.
const BLOCKED_MEMORY_DIVISOR: u64 = 16;

/// Least memory for those connections, enough for 64 slow downloads.
const MIN_BLOCKED_BYTES: usize = 16 << 20;

/// Starts the HTTP server. Connections that it upgrades to WebSockets are sent to a shard. A relay has no `services`.
pub(super) fn start_http(
    config: &BrokerConfig,
    registry: &StreamRegistry,
    process: &Arc<ProcessState>,
    plan: &ThreadCpuAssignment,
    peers: &[ShardHandle<SessionInboxMessage>],
    (authenticator, certificates, ktls): (&Authenticator, &Option<ReloadableTlsConfig>, Option<KernelTls>),
    (services, host, router): (Option<&BrokerServices>, &HostHttpSettings, Option<Arc<dyn RequestRouter>>),
) -> Result<HttpServerHandle, BrokerError> {
    let counts: Vec<_> = peers.iter().map(|peer| Arc::clone(&peer.connections)).collect();
    let connection_limit =
        ConnectionLimit::new(config.max_connections as usize, limits::possible_connections(peers.len()), counts);
    let limit = Arc::clone(&connection_limit);
    let mut http_limits = HttpLimits::default();
    if let Some(bytes) = config.memory.max_memory_bytes() {
        http_limits.max_idle_bytes = http_limits.max_idle_bytes.min((bytes / IDLE_MEMORY_DIVISOR) as usize);
        http_limits.max_blocked_bytes =
            ((bytes / BLOCKED_MEMORY_DIVISOR) as usize).clamp(MIN_BLOCKED_BYTES, http_limits.max_blocked_bytes);
    }
    let shards = peers.to_vec();
    let inbox_bytes = move || shards.iter().map(|peer| peer.inbox.queued_bytes()).collect::<Vec<_>>();
    let (peers, tracks_grants) = (peers.to_vec(), authenticator.has_policy());
    let on_upgrade = move |stream: TcpStream,
                           head: HttpUpgradeRequest,
                           rest: Vec<u8>,
                           tls_session: Option<EstablishedTlsSession>| {
        let is_subscriber = head.grant.action == AuthAction::DataRead;
        let tls_mode = match security::tls_mode(ktls.as_ref(), &stream, tls_session, is_subscriber) {
            Ok(tls_mode) => tls_mode,
            Err(error) => {
                tracing::error!(%error, "kernel TLS setup failed; dropping the connection and using user-space TLS from now on");
                return;
            }
        };
        let peer = &peers[choose_shard(&peers, fastrand::usize(..peers.len()))];
        peer.connections.fetch_add(1, Relaxed);
        let head = UpgradeRequest {
            target: head.target.into_bytes(),
            headers: head.headers.into_iter().map(|(name, value)| (name, value.into_bytes())).collect(),
            auth: WebSocketAdmission {
                grant: tracks_grants.then_some(head.grant),
                client: head.client,
                quota: head.quota,
            }
            .attach(),
            extension: head.extension,
            peer: head.peer,
        };
        peer.inbox.send_urgent(ShardCommand::Upgraded(stream, head, rest, tls_mode, limit.activate()));
    };
    let settings = HttpSettings {
        stats_path: config.stats.path().map(str::to_owned),
        registry: registry.clone(),
        has_control_listener: config.control_listen.is_some(),
        batches: services.map(|services| Arc::clone(&services.streams)),
        sql: services.and_then(|services| services.sql.clone()),
        admin: services.map(|services| Arc::clone(&services.node)),
        // The console is not served by a program that has its own routes or a path prefix.
        console: host.path_prefix.is_none() && host.routes.is_none(),
        host: host.clone(),
        router,
        authenticator: authenticator.clone(),
        certificates: certificates.clone(),
        compression: config.compression,
        connection_limit,
        limits: http_limits,
        inbox_bytes: Box::new(inbox_bytes),
        ..HttpSettings::new(Arc::new(on_upgrade))
    };
    let plan = plan.clone();
    Ok(start_http_server(settings, Arc::clone(process), move || enter_background(&plan, BackgroundNiceLevel::Lowest))?)
}

/// The callback with which a shard passes a non-WebSocket connection to the HTTP server.
pub(super) fn handoff(http: &HttpServerHandle) -> HttpHandoffCallback {
    let http = http.clone();
    Arc::new(move |stream: TcpStream, bytes: Vec<u8>, client| {
        if let Err(error) = http.adopt_proxied(stream, bytes, client) {
            tracing::debug!(%error, "HTTP connection rejected");
        }
    })
}

/// Starts publishing telemetry samples to the console's stream, which has the index `stream` and is ordered by `shard`.
pub(super) fn start_console_sampler(
    http: &HttpServerHandle,
    shard: ShardInboxSender<ShardCommand<SessionInboxMessage>>,
    stream: u32,
) {
    http.start_sampler(move |mut row| {
        row.push(b'\n');
        let rows = RowBatch { ends: vec![row.len() as u32], body: row };
        let live = NonDurableRowBatch { stream, origin: LIVE_ORIGIN_NONE, rows, ts_us: now_us() };
        shard.send(ShardCommand::App(SessionInboxMessage::Live(live)), 0);
    });
}
