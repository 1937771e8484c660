//! Settings and limits of the HTTP server.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use streamcast_auth::{Authenticator, QuotaAccount, QuotaPermit, WebSocketAuthorization};
use streamcast_session::{EstablishedTlsSession, ReloadableTlsConfig};
use streamcast_shards::ConnectionLimit;
use streamcast_streams::{StreamRegistry, StreamRegistrySettings, StreamService};

use super::host::HostHttpSettings;
use super::routing::RequestRouter;
use crate::admin::NodeAdmin;
use crate::query::SqlService;

/// Callback that returns a connection to a shard after it has upgraded from HTTP to WebSocket.
///
/// The `101` response has already been written. The arguments are the non-blocking socket, the request, any bytes
/// received after the request, and the TLS session if there is one. Runs on the HTTP thread and must not block.
pub type UpgradeCallback =
    Arc<dyn Fn(TcpStream, HttpUpgradeRequest, Vec<u8>, Option<EstablishedTlsSession>) + Send + Sync>;

/// The HTTP request that upgraded a connection to a WebSocket.
#[derive(Debug)]
pub struct HttpUpgradeRequest {
    /// Path and query, still percent-encoded, with any ticket removed.
    pub target: String,
    /// Lower-case header names and their values. Invalid UTF-8 is replaced.
    pub headers: Vec<(String, String)>,
    /// Result of authorizing the WebSocket upgrade: the principal, and the action that it may perform on the stream.
    pub grant: WebSocketAuthorization,
    /// The `Sec-WebSocket-Extensions` response value, if compression was negotiated.
    pub extension: Option<&'static str>,
    /// Address of the connection's peer, or the client address of its PROXY protocol header.
    pub peer: Option<std::net::SocketAddr>,
    /// Address of the client, after trusted proxies.
    pub client: Option<std::net::IpAddr>,
    /// The client's quota account and the permit for this connection; `None` if no quota applies.
    pub quota: Option<(QuotaAccount, QuotaPermit)>,
}

/// Configuration of the HTTP server, and its callbacks into the broker.
pub struct HttpSettings {
    /// Path of the statistics document; `None` disables it.
    pub stats_path: Option<String>,
    /// Whether the console page is served at `/`.
    pub console: bool,
    /// Limits on memory, request sizes and timeouts.
    pub limits: HttpLimits,
    /// Verifies the credentials of incoming HTTP requests.
    pub authenticator: Authenticator,
    /// The stream registry behind `/control/v1`.
    pub registry: StreamRegistry,
    /// If true, `/control/v1`, `/v1/admin` and `/openapi.json` are served only on the listener passed to
    /// [`HttpServerHandle::listen_for_control`](crate::HttpServerHandle::listen_for_control).
    pub has_control_listener: bool,
    /// The batch API; `None` disables it.
    pub batches: Option<Arc<StreamService>>,
    /// The operations on the process. With `batches`, they make up the admin API.
    pub admin: Option<Arc<dyn NodeAdmin>>,
    /// Executes SQL queries; with `None`, `/v1/query` answers 501.
    pub sql: Option<Arc<dyn SqlService>>,
    /// TLS certificates. If set, every TCP connection must use TLS.
    pub certificates: Option<ReloadableTlsConfig>,
    /// Whether `permessage-deflate` is negotiated with subscribers that offer it.
    pub compression: bool,
    /// The limit on connections, shared with the shards.
    pub connection_limit: Arc<ConnectionLimit>,
    /// Returns the bytes of rows queued in each shard's inbox. Read at scrape time, because a lagging shard would
    /// report them late.
    pub inbox_bytes: Box<dyn Fn() -> Vec<u64> + Send + Sync>,
    /// Additions of a program that embeds the broker.
    pub host: HostHttpSettings,
    /// Decides which requests are forwarded to another node; with `None`, none are.
    pub router: Option<Arc<dyn RequestRouter>>,
    /// Receives connections that have upgraded to WebSocket.
    pub on_upgrade: UpgradeCallback,
}

impl HttpSettings {
    /// Returns the defaults: `/stats` and the console enabled, default limits, and no policy, TLS, registry or batch
    /// API.
    #[must_use]
    pub fn new(on_upgrade: UpgradeCallback) -> Self {
        Self {
            stats_path: Some("/stats".to_owned()),
            console: true,
            limits: HttpLimits::default(),
            authenticator: Authenticator::public(),
            registry: StreamRegistry::disabled(StreamRegistrySettings::new(1 << 20)),
            has_control_listener: false,
            batches: None,
            admin: None,
            sql: None,
            certificates: None,
            compression: false,
            connection_limit: ConnectionLimit::new(65_536, usize::MAX, Vec::new()),
            inbox_bytes: Box::new(Vec::new),
            host: HostHttpSettings::default(),
            router: None,
            on_upgrade,
        }
    }
}

/// Memory limits, size limits and timeouts of the HTTP server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpLimits {
    /// Maximum estimated memory of connections that wait for a request or a TLS handshake. Above it, the oldest are closed.
    pub max_idle_bytes: usize,
    /// The same for connections whose peers do not read their responses.
    pub max_blocked_bytes: usize,
    /// Time allowed for another node to answer a forwarded WebSocket upgrade.
    pub forward_upgrade_timeout: Duration,
    /// Maximum size of the request line and headers in bytes. Larger requests get 431.
    pub max_head_bytes: usize,
    /// Maximum number of request headers. Requests with more get 431.
    pub max_header_count: usize,
    /// Maximum body size in bytes outside the control and batch APIs. Larger bodies get 413.
    pub max_body_bytes: usize,
    /// Time allowed from the first byte of a request to the end of its headers.
    pub head_timeout: Duration,
    /// Time allowed from the end of the request headers to the response.
    pub request_timeout: Duration,
    /// Time allowed between requests, and for a peer that has stopped reading its response.
    pub idle_timeout: Duration,
    /// Time spent discarding an unread request body before responding with `Connection: close` instead.
    pub drain_timeout: Duration,
    /// Time spent discarding input after the last response before the connection is reset.
    pub linger: Duration,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            max_idle_bytes: 256 << 20,
            max_blocked_bytes: 1 << 30,
            forward_upgrade_timeout: Duration::from_secs(5),
            max_head_bytes: 65_536,
            max_header_count: 128,
            max_body_bytes: 262_144,
            head_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(45),
            idle_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(1),
            linger: Duration::from_secs(2),
        }
    }
}
