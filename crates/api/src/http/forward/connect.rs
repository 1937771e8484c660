//! Pooled HTTP/1.1 clients for other nodes, with or without TLS.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::BoxError;
use axum::http::Uri;
use axum::http::uri::Scheme;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, ServerConfig};
use streamcast_session::ReloadableTlsConfig;
use streamcast_streams::try_spawn_blocking;
use streamcast_sys::{LogRateLimiter, tls_client_config};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt as _, service_fn};

use super::upload::SharedRequestBody;
use crate::http::routing::UpstreamTrust;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time before the first TCP keepalive probe, and between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Time without an acknowledgement after which the kernel closes a connection (`TCP_USER_TIMEOUT`).
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which a node that failed is tried after the others.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// Time for which an unused connection is kept. It is short, because a request on a connection to a node that has
/// vanished cannot be repeated on another node.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of unused connections to one node. They do not count towards the connection limit.
const MAX_IDLE_CONNECTIONS: usize = 16;

type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

/// A client with a connection pool of its own, which its clones share.
pub(crate) type NodeClient = Client<Connector, SharedRequestBody>;

/// Creates a client for `https` URLs.
pub(crate) fn tls_client(config: ClientConfig) -> NodeClient {
    let https = HttpsConnector::from((tcp_connector(), config));
    pooled_client(Connector::new(service_fn(move |uri: Uri| {
        let connecting = timeout(CONNECT_TIMEOUT + TLS_HANDSHAKE_TIMEOUT, https.clone().oneshot(uri));
        async { connecting.await.unwrap_or_else(|elapsed| Err(elapsed.into())) }
    })))
}

fn plain_client() -> NodeClient {
    pooled_client(Connector::new(tcp_connector().map_response(MaybeHttpsStream::Http).map_err(BoxError::from)))
}

fn pooled_client(connector: Connector) -> NodeClient {
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
        .build(connector)
}

fn tcp_connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    connector.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT));
    connector
}

/// A TLS client, and the server configuration from the same version of the certificate files.
type CachedTlsClient = (Option<Arc<ServerConfig>>, NodeClient);

/// Selects the client for another node, and remembers which nodes failed recently.
pub(super) struct NodeConnector {
    plain: NodeClient,
    tls: tokio::sync::Mutex<Option<CachedTlsClient>>,
    failures: Mutex<(HashMap<String, Instant>, LogRateLimiter)>,
}

impl NodeConnector {
    pub(super) fn new() -> Self {
        Self { plain: plain_client(), tls: tokio::sync::Mutex::default(), failures: Mutex::default() }
    }

    /// Moves the URLs that failed recently to the end, with the latest failure last.
    pub(super) fn sort(&self, urls: &mut [String]) {
        let (failures, _) = &mut *self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|_, failed_at| failed_at.elapsed() < FAILURE_MEMORY);
        urls.sort_by_key(|url| failures.get(url).copied());
    }

    /// Records that the node at `url` did not serve a request.
    pub(super) fn record_failure(&self, url: &str, reason: &dyn std::fmt::Display) {
        let (failures, log) = &mut *self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.insert(url.to_owned(), Instant::now());
        if log.is_due(Instant::now()) {
            tracing::warn!(url, %reason, "a node did not serve a forwarded request");
        }
    }

    /// Returns the client for a request to `uri`.
    pub(super) async fn client(
        &self,
        uri: &Uri,
        trust: Option<&UpstreamTrust>,
        certificates: Option<&ReloadableTlsConfig>,
    ) -> io::Result<NodeClient> {
        match trust {
            _ if uri.scheme() != Some(&Scheme::HTTPS) => Ok(self.plain.clone()),
            Some(trust) => Ok(trust.0.clone()),
            None => self.group_tls_client(certificates).await,
        }
    }

    /// Returns the TLS client for this node's group, which is created at first use and after the certificates were
    /// reloaded.
    async fn group_tls_client(&self, certificates: Option<&ReloadableTlsConfig>) -> io::Result<NodeClient> {
        let mut cached = self.tls.lock().await;
        let server = certificates.map(ReloadableTlsConfig::current);
        if let Some((known, client)) = &*cached
            && known.as_ref().map(Arc::as_ptr) == server.as_ref().map(Arc::as_ptr)
        {
            return Ok(client.clone());
        }
        let certificates = certificates.cloned();
        let load = move || certificates.map_or_else(|| tls_client_config(None), |it| it.load_client_config());
        let loading = try_spawn_blocking(load).ok_or(io::ErrorKind::ResourceBusy)?;
        let client = tls_client(loading.await?.map_err(io::Error::other)?);
        *cached = Some((server, client.clone()));
        Ok(client)
    }
}
