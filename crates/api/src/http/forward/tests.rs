//! Tests of forwarding between real servers, and to a socket that the test answers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use axum::http::Request;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use streamcast_auth::{Authenticator, FORWARDED_HEADER, GroupSecret};
use streamcast_proto::WebSocketCloseReason;
use streamcast_session::{ReloadableTlsConfig, TlsFiles};
use streamcast_streams::AdminError;
use tokio::sync::watch;

use super::accept_forwarded;
use super::client::{MAX_SIGNATURE_AGE, OriginalClient};
use crate::http::auth::caller::PeerAddress;
use crate::http::tests::{TestServer, UPGRADE, connect, get, header, read_response, send, status, test_server};
use crate::{HttpSettings, NodeAdmin, RequestRouter, Route, RoutedRequest, Upstream};

const SECRET: [u8; 32] = [7; 32];
const TIMEOUT: Duration = Duration::from_secs(60);

struct FixedRouter(Mutex<Route>);

impl RequestRouter for FixedRouter {
    fn route<'a>(&'a self, _: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        std::future::ready(self.0.lock().unwrap().clone()).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        std::future::ready(true).boxed()
    }
}

/// Answers every admin operation with the node's name.
struct NamedAdmin(&'static str);

impl NodeAdmin for NamedAdmin {
    fn status(&self) -> Value {
        json!(self.0)
    }

    fn hand_over(&self, _: Option<String>) -> Result<Value, AdminError> {
        Ok(json!(self.0))
    }

    fn upgrade(&self, _: &[u8], _: u32) -> Result<Value, AdminError> {
        Ok(json!(self.0))
    }
}

struct Node {
    server: TestServer,
    router: Arc<FixedRouter>,
}

impl Node {
    /// Starts a node that gives control access to local clients only.
    fn start(name: &'static str, change: impl FnOnce(&mut HttpSettings)) -> Self {
        let router = Arc::new(FixedRouter(Mutex::new(Route::Local)));
        let server = test_server(4_096, |settings| {
            settings.authenticator = Authenticator::public_with_local_control();
            settings.authenticator.set_group_secret(&SECRET);
            settings.router = Some(router.clone());
            settings.admin = Some(Arc::new(NamedAdmin(name)));
            settings.limits.forward_upgrade_timeout = TIMEOUT;
            change(settings);
        });
        Self { server, router }
    }

    /// Forwards to `urls` until the result is dropped.
    fn follow(&self, urls: &[String]) -> watch::Sender<()> {
        let (leading, term) = watch::channel(());
        *self.router.0.lock().unwrap() =
            Route::Forward(Upstream { urls: urls.to_vec(), control_url: None, term, trust: None });
        leading
    }

    fn url(&self) -> String {
        url(self.server.address)
    }

    fn wait_for_metric(&self, line: &str) {
        let started = Instant::now();
        while !get(&self.server, "/metrics").1.lines().any(|found| found == line) {
            assert!(started.elapsed() < TIMEOUT, "{line}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn upgrade(&self) -> TcpStream {
        let mut socket = connect(&self.server);
        socket.write_all(UPGRADE.as_bytes()).unwrap();
        let response = read_response(&mut socket);
        assert_eq!((status(&response), header(&response, "upgrade")), (101, Some("websocket")));
        assert_eq!(header(&response, "sec-websocket-accept"), Some("s3pplmbitxaq9kygzzhzrbk+xoo="));
        socket
    }

    /// Returns the next WebSocket that this node would pass to a shard.
    fn upgraded(&self) -> TcpStream {
        let (socket, head, _) = self.server.upgraded.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(head.target, "/a%20b?offset=0");
        assert!(head.headers.contains(&("authorization".to_owned(), "Basic eA==".to_owned())));
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

/// A port on which nothing listens.
const REFUSING_URL: &str = "http://127.0.0.1:1";

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = url(listener.local_addr().unwrap());
    (listener, url)
}

fn accept(listener: &TcpListener) -> TcpStream {
    let (socket, _) = listener.accept().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn read_until(socket: &mut impl Read, end: &str) -> String {
    let (mut bytes, mut byte) = (Vec::new(), [0]);
    while !bytes.ends_with(end.as_bytes()) {
        socket.read_exact(&mut byte).unwrap();
        bytes.push(byte[0]);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn assert_closed_with(mut socket: TcpStream, reason: &WebSocketCloseReason) {
    let mut rest = Vec::new();
    socket.read_to_end(&mut rest).unwrap();
    assert_eq!((reason.code(), rest), (1013, reason.frame()));
}

fn admin_request(operation: &str, headers: &str) -> String {
    format!("POST /v1/admin/{operation} HTTP/1.1\r\n{headers}Content-Length: 0\r\n\r\n")
}

#[test]
fn bodies_stream_both_ways_and_an_event_stream_ends_with_the_term() {
    let (follower, (listener, url)) = (Node::start("follower", |_| {}), listen());
    let leading = follower.follow(&[REFUSING_URL.to_owned(), format!("{url}/prefix/")]);
    let mut client = connect(&follower.server);
    let head = "POST /v1/streams/r/entries?a=1 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer t\r\nConnection: hop\r\nHop: 1\r\n\
        X-Forwarded-For: 10.9.9.9\r\nStreamcast-Forwarded: forged\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";
    client.write_all(head.as_bytes()).unwrap();
    let mut leader = accept(&listener);
    let received = read_until(&mut leader, "first\r\n");
    assert!(received.starts_with("POST /prefix/v1/streams/r/entries?a=1 HTTP/1.1\r\n"), "{received}");
    for line in ["host: x", "authorization: Bearer t", "x-forwarded-for: 127.0.0.1", "via: 1.1 streamcast"] {
        assert!(received.lines().any(|found| found == line), "{received}");
    }
    assert!(["hop: ", "10.9.9.9", "forged"].iter().all(|text| !received.contains(text)), "{received}");
    client.write_all(b"4\r\nlast\r\n0\r\n\r\n").unwrap();
    read_until(&mut leader, "last\r\n0\r\n\r\n");
    let head =
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n";
    leader.write_all(format!("{head}8\r\ndata:1\n\n\r\n").as_bytes()).unwrap();
    assert!(!read_until(&mut client, "data:1\n\n\r\n").contains("close"));
    follower.wait_for_metric("streamcast_forward_connections 1");
    drop(leading);
    assert_eq!(read_until(&mut client, "\r\n\r\n"), "0\r\n\r\n");
    assert_eq!(leader.read(&mut [0]).unwrap(), 0);
    follower.wait_for_metric("streamcast_forward_connections 0");
}

#[test]
fn connection_is_reused_until_the_other_node_closes_it() {
    let (follower, (listener, url)) = (Node::start("follower", |_| {}), listen());
    let _leading = follower.follow(&[url]);
    let mut client = connect(&follower.server);
    for _ in 0..2 {
        let mut leader = None;
        for _ in 0..3 {
            client
                .write_all(b"POST /v1/streams/r/entries HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nrow")
                .unwrap();
            let leader = leader.get_or_insert_with(|| accept(&listener));
            read_until(leader, "row");
            leader.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
            assert_eq!(read_response(&mut client).1, "ok");
        }
        let mut leader = leader.unwrap();
        leader.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(leader.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn interrupted_response_does_not_look_complete() {
    let (follower, (listener, url)) = (Node::start("follower", |_| {}), listen());
    let leading = follower.follow(&[url]);
    let [(mut download, mut sender), (mut unanswered, _silent)] = [(); 2].map(|()| {
        let mut client = connect(&follower.server);
        client.write_all(b"GET /v1/streams/r/entries HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let mut leader = accept(&listener);
        read_until(&mut leader, "\r\n\r\n");
        (client, leader)
    });
    sender.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nrow\r\n").unwrap();
    read_until(&mut download, "row\r\n");
    drop(leading);
    assert_eq!(download.read(&mut [0]).unwrap(), 0);
    assert_eq!(status(&read_response(&mut unanswered)), 503);
}

#[test]
fn silent_node_times_out() {
    let timeouts = |settings: &mut HttpSettings| {
        settings.limits.forward_upgrade_timeout = Duration::from_millis(100);
        (settings.limits.request_timeout, settings.limits.drain_timeout) =
            (TIMEOUT, TIMEOUT - Duration::from_millis(100));
    };
    let (follower, (_listener, url)) = (Node::start("follower", timeouts), listen());
    let _leading = follower.follow(&[url]);
    assert_closed_with(follower.upgrade(), &WebSocketCloseReason::LeaderUnavailable);
    assert_eq!(status(&get(&follower.server, "/v1/streams")), 503);
}

#[test]
fn unavailable_is_503_in_the_format_of_the_route_or_close_code_1013() {
    let follower = Node::start("follower", |_| {});
    *follower.router.0.lock().unwrap() = Route::Unavailable;
    let mut _leading;
    for reason in ["no_leader", "unreachable"] {
        for (path, member, value) in [
            ("/v1/streams/r", "code", "unavailable"),
            ("/control/v1/streams", "code", "broker_unavailable"),
            ("/v1/admin/streams", "kind", "unavailable"),
            ("/v1/query", "code", "leader_unavailable"),
            ("/iceberg/v1/config", "type", "ServiceUnavailableException"),
        ] {
            let response = get(&follower.server, path);
            assert_eq!((status(&response), header(&response, "retry-after")), (503, Some("1")), "{path}");
            assert_eq!(serde_json::from_str::<Value>(&response.1).unwrap()["error"][member], value, "{path}");
        }
        assert_closed_with(follower.upgrade(), &WebSocketCloseReason::LeaderUnavailable);
        assert_eq!(["/healthz", "/metrics", "/"].map(|path| status(&get(&follower.server, path))), [200; 3]);
        follower.wait_for_metric(&format!("streamcast_forward_refused_total{{reason=\"{reason}\"}} 6"));
        _leading = follower.follow(&[REFUSING_URL.to_owned()]);
    }
}

#[test]
fn loop_between_nodes_is_cut_off() {
    let (one, other) = (Node::start("one", |_| {}), Node::start("other", |_| {}));
    let _leading = (one.follow(&[other.url()]), other.follow(&[one.url()]));
    assert_eq!(status(&get(&one.server, "/stats")), 503);
    other.wait_for_metric(r#"streamcast_forward_refused_total{reason="hops"} 1"#);
    one.wait_for_metric("streamcast_forward_total 5");
}

#[test]
fn client_has_the_same_rights_as_on_the_first_node() {
    let (leader, follower) = (Node::start("leader", |_| {}), Node::start("follower", |_| {}));
    let _leading = follower.follow(&[leader.url()]);
    let call = |node: &Node, operation, headers| send(&node.server, &admin_request(operation, headers));
    assert_eq!(call(&follower, "handover", "Host: localhost\r\n").1, r#""leader""#);
    assert_eq!(call(&follower, "status", "Host: localhost\r\n").1, r#""follower""#);
    for headers in [
        "Host: x\r\n",
        "Host: localhost\r\nX-Forwarded-For: 127.0.0.1\r\n",
        "Host: localhost\r\nVia: 1.1 proxy\r\nConnection: via\r\n",
    ] {
        assert_eq!(status(&call(&follower, "handover", headers)), 403, "{headers}");
    }
    let outsider = Node::start("outsider", |settings| {
        settings.authenticator = Authenticator::public();
        settings.authenticator.set_group_secret(&[8; 32]);
    });
    let _leading = outsider.follow(&[leader.url()]);
    assert_eq!(status(&call(&outsider, "handover", "Host: localhost\r\n")), 403);
}

#[test]
fn admin_socket_and_control_listener_keep_their_rights() {
    let leader = Node::start("leader", |settings| settings.has_control_listener = true);
    let follower = Node::start("follower", |settings| settings.has_control_listener = true);
    let _leading = follower.follow(&[leader.url()]);
    let request = admin_request("handover", "Host: localhost\r\n");
    assert_eq!(status(&send(&follower.server, &request)), 404);

    let (listener, _) = listen();
    let mut control = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    follower.server.handle.listen_for_control(listener).unwrap();
    control.write_all(request.as_bytes()).unwrap();
    assert_eq!(read_response(&mut control).1, r#""leader""#);

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    follower.server.handle.listen_for_admin(UnixListener::bind(&path).unwrap()).unwrap();
    for (operation, node) in [("handover", r#""leader""#), ("status", r#""follower""#)] {
        let (mut socket, mut response) = (UnixStream::connect(&path).unwrap(), String::new());
        socket.write_all(admin_request(operation, "Host: x\r\nConnection: close\r\n").as_bytes()).unwrap();
        socket.read_to_string(&mut response).unwrap();
        assert!(response.ends_with(node), "{response}");
    }

    let (listener, control_url) = listen();
    if let Route::Forward(upstream) = &mut *follower.router.0.lock().unwrap() {
        upstream.control_url = Some(control_url);
    }
    control.write_all(request.as_bytes()).unwrap();
    assert!(read_until(&mut accept(&listener), "\r\n").starts_with("POST /v1/admin/handover "));
}

#[test]
fn signature_is_bound_to_the_secret_method_target_and_time() {
    let authenticator = Authenticator::public();
    authenticator.set_group_secret(&SECRET);
    let (address, now) = ("203.0.113.9".parse().ok(), SystemTime::now());
    let peer_after = |secret, signed_at, method: &str, target: &str| {
        let mut request = Request::post("/a?b").extension(PeerAddress([127, 0, 0, 1].into())).body(()).unwrap();
        let client = OriginalClient { address, ..OriginalClient::default() };
        client.write_headers(&mut request, Some(&GroupSecret::new(secret)), signed_at);
        (*request.method_mut(), *request.uri_mut()) = (method.parse().unwrap(), target.parse().unwrap());
        streamcast_sys::block_on(accept_forwarded(&mut request, &authenticator)).unwrap();
        assert!(!request.headers().contains_key(FORWARDED_HEADER));
        let found = OriginalClient::of(&request, &authenticator);
        assert_eq!((found.hops, found.is_operator), (1, false));
        request.extensions().get::<PeerAddress>().map(|peer| peer.0)
    };
    assert_eq!(peer_after(&SECRET, now, "POST", "/a?b"), address);
    assert_ne!(peer_after(&[8; 32], now, "POST", "/a?b"), address);
    assert_ne!(peer_after(&SECRET, now, "PUT", "/a?b"), address);
    assert_ne!(peer_after(&SECRET, now, "POST", "/a?c"), address);
    assert_ne!(peer_after(&SECRET, now - MAX_SIGNATURE_AGE * 2, "POST", "/a?b"), address);
    assert_ne!(peer_after(&SECRET, now + MAX_SIGNATURE_AGE * 9, "POST", "/a?b"), address);
}

#[test]
fn tunnel_closes_with_1013_when_the_leader_is_lost_or_deposed_or_this_node_stops() {
    let (leader, follower) = (Node::start("leader", |_| {}), Node::start("follower", |_| {}));
    for cause in ["lost", "deposed", "stopped"] {
        let leading = follower.follow(&[leader.url()]);
        let (mut client, mut shard) = (follower.upgrade(), leader.upgraded());
        client.write_all(b"any bytes").unwrap();
        assert_eq!(read_until(&mut shard, "bytes"), "any bytes");
        shard.write_all(b"\x01\x05whole\x01\x09part").unwrap();
        assert_eq!(read_until(&mut client, "whole"), "\x01\x05whole");
        match cause {
            "lost" => drop(shard),
            "deposed" => drop(leading),
            _ => follower.server.handle.set_draining(),
        }
        assert_closed_with(client, &WebSocketCloseReason::LeaderUnavailable);
        follower.wait_for_metric("streamcast_forward_connections 0");
    }
}

#[test]
fn limit_refuses_further_requests_until_a_tunnel_closes() {
    let leader = Node::start("leader", |_| {});
    let follower = Node::start("follower", |settings| {
        settings.connection_limit = streamcast_shards::ConnectionLimit::new(3, usize::MAX, Vec::new());
    });
    let _leading = follower.follow(&[leader.url()]);
    let tunnel = (follower.upgrade(), leader.upgraded());
    assert!(follower.server.handle.connection_limit().http_sockets() >= 2);
    assert_closed_with(follower.upgrade(), &WebSocketCloseReason::TryAgainLater);
    assert_eq!(status(&get(&follower.server, "/stats")), 503);
    follower.wait_for_metric(r#"streamcast_forward_refused_total{reason="limit"} 2"#);
    drop(tunnel);
    follower.wait_for_metric("streamcast_forward_connections 0");
    assert_eq!(status(&get(&follower.server, "/stats")), 200);
}

#[test]
fn node_that_failed_is_tried_last() {
    let (leader, follower) = (Node::start("leader", |_| {}), Node::start("follower", |_| {}));
    let (listener, failing) = listen();
    let _leading = follower.follow(&[failing, leader.url()]);
    // A lost tunnel would count as a failure of the leader.
    let _tunnel = std::thread::scope(|scope| {
        scope.spawn(|| drop(accept(&listener)));
        (follower.upgrade(), leader.upgraded())
    });
    // The first URL would accept this request and never answer.
    assert_eq!(status(&get(&follower.server, "/stats")), 200);
}

#[test]
fn nodes_connect_with_mutual_tls() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tls");
    let (cert, key) = (fixtures.join("cert.pem"), fixtures.join("key.pem"));
    let certificates =
        ReloadableTlsConfig::load(&TlsFiles { client_ca: Some(cert.clone()), cert, key }, false).unwrap();
    let [leader, follower] =
        ["leader", "follower"].map(|name| Node::start(name, |it| it.certificates = Some(certificates.clone())));
    let untrusting = Node::start("untrusting", |_| {});
    let https = [format!("https://{}", leader.server.address)];
    let _leading = (follower.follow(&https), untrusting.follow(&https));
    let request = admin_request("handover", "Host: localhost\r\n");
    assert_eq!(status(&send(&untrusting.server, &request)), 503);

    let config = Arc::new(certificates.load_client_config().unwrap());
    let session = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let mut client = rustls::StreamOwned::new(session, connect(&follower.server));
    client.write_all(request.as_bytes()).unwrap();
    assert!(read_until(&mut client, "\r\n\r\n").starts_with("HTTP/1.1 200 "));
    read_until(&mut client, r#""leader""#);
}
