//! Opens HTTP/1.1 connections to other nodes, with or without TLS.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::Uri;
use axum::http::uri::Scheme;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use socket2::{SockRef, TcpKeepalive};
use streamcast_session::ReloadableTlsConfig;
use streamcast_streams::try_spawn_blocking;
use streamcast_sys::{LogRateLimiter, tls_client_config};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::http::routing::UpstreamTrust;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time before the first TCP keepalive probe, and between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Time without an acknowledgement after which the kernel closes a connection (`TCP_USER_TIMEOUT`).
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which a node that failed is tried after the others.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// The task that drives a connection to another node. Dropping it closes the connection, unless that was upgraded.
pub(super) struct ConnectionTask(AbortHandle);

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A client configuration, and the server configuration from the same version of the certificate files.
type CachedTlsConfig = (Option<Arc<ServerConfig>>, Arc<ClientConfig>);

/// Connects to other nodes, and remembers which of them failed recently.
#[derive(Default)]
pub(super) struct NodeConnector {
    tls: tokio::sync::Mutex<Option<CachedTlsConfig>>,
    failures: Mutex<(HashMap<String, Instant>, LogRateLimiter)>,
}

impl NodeConnector {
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

    /// Opens a connection for one request.
    pub(super) async fn connect(
        &self,
        base: &Uri,
        trust: Option<&UpstreamTrust>,
        certificates: Option<&ReloadableTlsConfig>,
    ) -> io::Result<(SendRequest<Body>, ConnectionTask)> {
        let is_tls = base.scheme() == Some(&Scheme::HTTPS);
        let host = base.host().ok_or(io::ErrorKind::InvalidInput)?.trim_matches(['[', ']']);
        let port = base.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await??;
        socket.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
        SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
        SockRef::from(&socket).set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
        if !is_tls {
            return start_http(Box::new(socket)).await;
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(match trust {
            Some(trust) => Arc::clone(&trust.0),
            None => self.tls_config(certificates).await?,
        });
        start_http(Box::new(timeout(TLS_HANDSHAKE_TIMEOUT, connector.connect(name, socket)).await??)).await
    }

    /// Returns the TLS client configuration, which is loaded at first use and after the certificates were reloaded.
    async fn tls_config(&self, certificates: Option<&ReloadableTlsConfig>) -> io::Result<Arc<ClientConfig>> {
        let (mut cached, server) = (self.tls.lock().await, certificates.map(ReloadableTlsConfig::current));
        let is_current =
            |(known, _): &&CachedTlsConfig| known.as_ref().map(Arc::as_ptr) == server.as_ref().map(Arc::as_ptr);
        if let Some((_, config)) = cached.as_ref().filter(is_current) {
            return Ok(Arc::clone(config));
        }
        let certificates = certificates.cloned();
        let load = move || certificates.map_or_else(|| tls_client_config(None), |it| it.load_client_config());
        let loading = try_spawn_blocking(load).ok_or(io::ErrorKind::ResourceBusy)?;
        let config = Arc::new(loading.await?.map_err(io::Error::other)?);
        *cached = Some((server, Arc::clone(&config)));
        Ok(config)
    }
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

async fn start_http(socket: Box<dyn Transport>) -> io::Result<(SendRequest<Body>, ConnectionTask)> {
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    // A connection error is reported through the response or its body.
    Ok((sender, ConnectionTask(tokio::spawn(connection.with_upgrades()).abort_handle())))
}
