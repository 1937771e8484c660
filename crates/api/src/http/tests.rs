//! Tests of the HTTP server over real sockets, with a thread in place of the shard that hands off connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_session::{ReloadableTlsConfig, TlsFiles};
use streamcast_sys::{ProcessState, SharedStreamState};

use super::{HttpServerError, HttpServerHandle, HttpSettings, HttpUpgradeRequest, start_http_server};

pub(super) type UpgradedConnection = (TcpStream, HttpUpgradeRequest, Vec<u8>);

pub(super) struct TestServer {
    pub address: SocketAddr,
    pub handle: HttpServerHandle,
    pub upgraded: mpsc::Receiver<UpgradedConnection>,
}

/// Starts a server whose connections are handed off after up to `read_first` bytes have been read.
pub(super) fn test_server(read_first: usize, change: impl FnOnce(&mut HttpSettings)) -> TestServer {
    let process = Arc::new(ProcessState::new(2));
    process.add_stream(Arc::new(SharedStreamState::new("r", true, Some(1))));
    let (upgrades, upgraded) = mpsc::channel();
    let mut settings = HttpSettings::new(Arc::new(move |socket, head, leftover, _| {
        let _ = upgrades.send((socket, head, leftover));
    }));
    change(&mut settings);
    let handle = start_http_server(settings, process, || {}).expect("started");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("an address");
    let adopting = handle.clone();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let mut socket = socket.expect("accepted");
            let mut first = vec![0; read_first];
            let count = if read_first > 0 { socket.read(&mut first).unwrap_or(0) } else { 0 };
            first.truncate(count);
            socket.set_nonblocking(true).expect("non-blocking");
            let _ = adopting.adopt(socket, first);
        }
    });
    TestServer { address, handle, upgraded }
}

pub(super) fn connect(test_server: &TestServer) -> TcpStream {
    let socket = TcpStream::connect(test_server.address).expect("connected");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    socket
}

/// Reads one response and returns its lower-cased head and its body.
pub(super) fn read_response(socket: &mut TcpStream) -> (String, String) {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        match socket.read_exact(&mut byte) {
            Ok(()) => head.push(byte[0]),
            Err(end) if end.kind() == std::io::ErrorKind::UnexpectedEof => {
                return (String::from_utf8_lossy(&head).into_owned(), String::new());
            }
            Err(error) => panic!("no byte: {error}"),
        }
    }
    let head = String::from_utf8(head).expect("ascii").to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
    let mut body = vec![0; length.parse().expect("a length")];
    socket.read_exact(&mut body).expect("a body");
    (head, String::from_utf8(body).expect("text"))
}

pub(super) fn send(test_server: &TestServer, request: &str) -> (String, String) {
    let mut socket = connect(test_server);
    socket.write_all(request.as_bytes()).expect("sent");
    read_response(&mut socket)
}

pub(super) fn get(test_server: &TestServer, target: &str) -> (String, String) {
    send(test_server, &format!("GET {target} HTTP/1.1\r\nHost: x\r\n\r\n"))
}

pub(super) fn status(response: &(String, String)) -> u16 {
    response.0.get(9..12).and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

pub(super) fn header<'a>(response: &'a (String, String), name: &str) -> Option<&'a str> {
    response.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

pub(super) const UPGRADE: &str = "GET /a%20b?offset=0 HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\nAuthorization: Basic eA==\r\n\r\n";

#[test]
fn every_route_works_for_any_prefix_length() {
    for read_first in [0, 1, 9, 4_096] {
        let test_server = test_server(read_first, |_| {});
        let stats = get(&test_server, "/stats?anything=1");
        assert_eq!((status(&stats), header(&stats, "content-type")), (200, Some("application/json")));
        assert!(stats.1.starts_with("{\"served_at\":") && stats.1.contains("\"name\":\"r\""), "{}", stats.1);
        let metrics = get(&test_server, "/metrics");
        assert_eq!(status(&metrics), 200);
        assert!(metrics.1.contains("streamcast_stream_end_offset{stream=\"r\"} 1"), "{}", metrics.1);
        for alerted in [r#"{route="batches",status="429"} 0"#, r#"{route="websocket",status="503"} 0"#] {
            assert!(metrics.1.contains(alerted), "series must start at 0: {alerted}");
        }
        assert!(metrics.1.contains("streamcast_http_answers_total{route=\"stats\",status=\"200\"} 1"));
        assert_eq!(get(&test_server, "/healthz").1, r#"{"status":"ok"}"#);
        assert_eq!((status(&get(&test_server, "/%73tats")), status(&get(&test_server, "/%68ealthz"))), (200, 200));
        assert_eq!(get(&test_server, "/console/history").1, "[]");
        let page = get(&test_server, "/");
        assert_eq!((status(&page), header(&page, "content-type")), (200, Some("text/html; charset=utf-8")));
        let unknown = get(&test_server, "/r");
        assert_eq!((status(&unknown), &*unknown.1), (404, r#"{"detail":"Not Found"}"#));
    }
}

#[test]
fn unsupported_methods_get_405_with_allow() {
    let test_server = test_server(0, |_| {});
    for (method, path, allow) in [
        ("POST", "/stats", "get"),
        ("PUT", "/stats", "get"),
        ("DELETE", "/stats", "get"),
        ("HEAD", "/stats", "get"),
        ("POST", "/metrics", "get, head"),
        ("DELETE", "/", "get, head"),
    ] {
        let mut socket = connect(&test_server);
        write!(socket, "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            .expect("sent");
        let mut all = String::new();
        socket.read_to_string(&mut all).expect("a response");
        let found = (all.to_ascii_lowercase(), String::new());
        assert_eq!((status(&found), header(&found, "allow")), (405, Some(allow)), "{method} {path}");
        assert_eq!(method == "HEAD", all.ends_with("\r\n\r\n"), "{method} {path}: {all}");
    }
}

#[test]
fn stats_path_can_be_moved_or_disabled() {
    let moved = test_server(0, |settings| settings.stats_path = Some("/s/{t}".to_owned()));
    assert_eq!(status(&get(&moved, "/s/{t}")), 200);
    assert_eq!(get(&moved, "/stats").1, r#"{"detail":"Not Found"}"#);
    let off = test_server(0, |settings| settings.stats_path = None);
    let response = get(&off, "/stats");
    assert_eq!(status(&response), 404);
    assert_eq!(
        response.1,
        r#"{"error":{"code":"not_found","message":"not found","retryable":false,"operation_id":null}}"#
    );
}

#[test]
fn readiness_follows_the_broker() {
    let test_server = test_server(0, |_| {});
    assert_eq!(status(&get(&test_server, "/readyz")), 503);
    test_server.handle.set_ready();
    assert_eq!(get(&test_server, "/readyz").1, r#"{"status":"ready"}"#);
    test_server.handle.set_draining();
    let draining = get(&test_server, "/readyz");
    assert_eq!((status(&draining), &*draining.1), (503, r#"{"status":"draining"}"#));
}

#[test]
fn late_upgrade_returns_the_socket_with_all_bytes() {
    for read_first in [0, 30] {
        let test_server = test_server(read_first, |_| {});
        let mut socket = connect(&test_server);
        for _ in 0..2 {
            socket.write_all(b"GET /stats HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
            assert_eq!(status(&read_response(&mut socket)), 200);
        }
        socket.write_all(format!("{UPGRADE}frames").as_bytes()).expect("sent");
        let switched = read_response(&mut socket);
        assert_eq!(status(&switched), 101);
        assert_eq!(header(&switched, "sec-websocket-accept"), Some("s3pplmbitxaq9kygzzhzrbk+xoo="));
        let (mut server, head, mut got) =
            test_server.upgraded.recv_timeout(Duration::from_secs(60)).expect("handed back");
        assert_eq!(head.target, "/a%20b?offset=0");
        assert!(head.headers.contains(&("authorization".to_owned(), "Basic eA==".to_owned())));
        socket.write_all(b" and more").expect("sent");
        socket.shutdown(Shutdown::Write).expect("shut");
        server.set_nonblocking(false).expect("blocking");
        server.read_to_end(&mut got).expect("the rest");
        assert_eq!(got, b"frames and more");
        server.write_all(b"hello").expect("sent");
        drop(server);
        let mut heard = String::new();
        socket.read_to_string(&mut heard).expect("heard");
        assert_eq!(heard, "hello");
        assert_eq!(test_server.handle.connection_limit().http_sockets(), 0);
    }
}

#[test]
fn invalid_upgrades_are_rejected() {
    let test_server = test_server(0, |_| {});
    for (from, to, expected) in [
        ("dGhlIHNhbXBsZSBub25jZQ==", "AA==", 400),
        ("Version: 13", "Version: 8", 426),
        ("GET", "POST", 405),
        ("HTTP/1.1", "HTTP/1.0", 400),
        ("websocket", "h2c", 404),
        ("Host: x\r\n", "", 400),
        ("Host: x", "Host: x\r\nHost: y", 400),
    ] {
        assert_eq!(status(&send(&test_server, &UPGRADE.replacen(from, to, 1))), expected, "{to}");
    }
    assert_eq!(status(&send(&test_server, "GET /stats HTTP/1.1\r\n\r\n")), 400);
    assert_eq!(status(&send(&test_server, "GET /stats HTTP/1.0\r\n\r\n")), 200);
    assert_eq!(status(&get(&test_server, "/stats")), 200);
}

#[test]
fn unknown_transfer_encodings_are_rejected() {
    let test_server = test_server(0, |_| {});
    for (codings, expected) in [
        ("Transfer-Encoding: chunked", 405),
        ("Transfer-Encoding:  Chunked ", 405),
        ("Transfer-Encoding: gzip, chunked", 501),
        ("Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked", 501),
        ("Transfer-Encoding: chunked, chunked", 501),
        ("Transfer-Encoding: chunked, gzip", 400),
    ] {
        let request = format!("POST /stats HTTP/1.1\r\nHost: x\r\n{codings}\r\n\r\n0\r\n\r\n");
        assert_eq!(status(&send(&test_server, &request)), expected, "{codings}");
    }
}

#[test]
fn oldest_idle_connections_are_closed_above_their_memory_limit() {
    let testdata = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tls");
    let files = TlsFiles { cert: testdata.join("cert.pem"), key: testdata.join("key.pem"), client_ca: None };
    for certificates in [None, Some(ReloadableTlsConfig::load(&files, false).expect("certificates"))] {
        let test_server = test_server(0, |settings| {
            settings.certificates = certificates;
            settings.limits.max_idle_bytes = 2 * super::connection::idle::CONNECTION_BYTES;
            (settings.limits.head_timeout, settings.limits.idle_timeout) =
                (Duration::from_secs(600), Duration::from_secs(600));
        });
        let mut held: Vec<TcpStream> = (0..5).map(|_| connect(&test_server)).collect();
        for socket in &mut held[..3] {
            assert_eq!(socket.read(&mut [0]).expect("closed"), 0);
        }
        assert_eq!(test_server.handle.connection_limit().evicted_total(), 3);
        drop(held);
        let deadline = Instant::now() + Duration::from_secs(60);
        while test_server.handle.has_handshakes() || test_server.handle.connection_limit().http_sockets() > 0 {
            assert!(Instant::now() < deadline, "closed connections are still counted");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn heads_and_bodies_have_limits() {
    let test_server = test_server(0, |settings| {
        settings.limits.max_head_bytes = 8_192;
        settings.limits.max_body_bytes = 100;
        settings.limits.max_header_count = 10;
    });
    let long = format!("GET /stats HTTP/1.1\r\nHost: x\r\nA: {}\r\n\r\n", "b".repeat(20_000));
    let many = format!("GET /stats HTTP/1.1\r\nHost: x\r\n{}\r\n", "A: b\r\n".repeat(20));
    let body = format!("POST /healthz HTTP/1.1\r\nHost: x\r\nContent-Length: 101\r\n\r\n{}", "x".repeat(101));
    for (request, expected) in [(long, 431), (many, 431), (body, 413)] {
        assert_eq!(status(&send(&test_server, &request)), expected);
    }
}

#[test]
fn early_response_drains_the_body_or_closes() {
    // Long timeouts, so that late bodies arrive in time even on a loaded machine.
    let long_timeouts = |settings: &mut HttpSettings| {
        settings.limits.max_body_bytes = 100;
        settings.limits.drain_timeout = Duration::from_secs(60);
        settings.limits.linger = Duration::from_secs(60);
    };
    let waits = test_server(0, long_timeouts);
    let healthy = |socket: &mut TcpStream| {
        socket.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
        status(&read_response(socket))
    };
    // A body that arrives some time after its headers.
    let mut socket = connect(&waits);
    for (target, length, expected) in
        [("healthz", 5_000, 413), ("stats", 5_000, 405), ("nowhere", 50, 404), ("control/v1/streams", 50, 405)]
    {
        let head = format!("POST /{target} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
        socket.write_all(head.as_bytes()).expect("sent");
        std::thread::sleep(Duration::from_millis(50));
        socket.write_all(" ".repeat(length).as_bytes()).expect("the connection is still open");
        let refused = read_response(&mut socket);
        assert_eq!((status(&refused), header(&refused, "connection")), (expected, None), "{target}");
        assert_eq!(healthy(&mut socket), 200, "{target}");
    }
    // A body too long to drain: the response still arrives, with `Connection: close`.
    for head in ["Content-Length: 2000000", "Transfer-Encoding: chunked"] {
        let mut socket = connect(&waits);
        socket.write_all(format!("POST /stats HTTP/1.1\r\nHost: x\r\n{head}\r\n\r\n").as_bytes()).expect("sent");
        for _ in 0..20 {
            socket.write_all(format!("186a0\r\n{}\r\n", "x".repeat(99_991)).as_bytes()).expect("input is still read");
        }
        let refused = read_response(&mut socket);
        assert_eq!(header(&refused, "connection"), Some("close"), "{head}");
        assert!([405, 413].contains(&status(&refused)), "{head}");
        assert_eq!(socket.read_to_end(&mut Vec::new()).expect("the end, and no reset"), 0, "{head}");
    }
    // A body that never arrives, and one that waits for `100 Continue`.
    let test_server = test_server(0, |settings| settings.limits.max_body_bytes = 100);
    for expect in ["", "Expect: 100-continue\r\n"] {
        let mut socket = connect(&test_server);
        let head = format!("POST /stats HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n{expect}\r\n");
        socket.write_all(head.as_bytes()).expect("sent");
        let refused = read_response(&mut socket);
        assert_eq!((status(&refused), header(&refused, "connection")), (405, Some("close")), "{expect}");
        assert_eq!(socket.read_to_end(&mut Vec::new()).expect("the end"), 0);
    }
}

#[test]
fn half_closed_client_gets_its_response() {
    let test_server = test_server(1, |_| {});
    for _ in 0..50 {
        let mut socket = connect(&test_server);
        socket.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
        socket.shutdown(Shutdown::Write).expect("shut");
        let mut all = String::new();
        socket.read_to_string(&mut all).expect("a response, then EOF");
        assert!(all.starts_with("HTTP/1.1 200") && all.ends_with(r#"{"status":"ok"}"#), "{all:?}");
    }
}

#[test]
fn stalled_clients_time_out() {
    let short = Duration::from_secs(1);
    // The header timeout applies regardless of the idle timeout.
    let heads = test_server(0, |settings| {
        settings.limits.head_timeout = short;
        settings.limits.idle_timeout = Duration::from_secs(600);
    });
    // Waiting for the first byte before the hand-off ensures that the request arrives before the idle timeout starts.
    let [idle, asked] =
        [0, 1].map(|read_first| test_server(read_first, |settings| settings.limits.idle_timeout = short));
    for (test_server, sent, answered) in [
        (&heads, "GET /stats HT", false),
        (&idle, "", false),
        (&asked, "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n", true),
    ] {
        let mut socket = connect(test_server);
        socket.write_all(sent.as_bytes()).expect("sent");
        let mut all = String::new();
        socket.read_to_string(&mut all).expect("cut off before the test's own timeout");
        assert_eq!(all.starts_with("HTTP/1.1 200"), answered, "{sent:?} got {all:?}");
    }
}

#[test]
fn a_stop_ends_idle_connections_at_once_and_stuck_ones_at_the_deadline() {
    let test_server = test_server(0, |_| {});
    let mut idle = connect(&test_server);
    idle.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
    assert_eq!(status(&read_response(&mut idle)), 200);
    let mut stuck = connect(&test_server);
    stuck.write_all(b"GET /heal").expect("sent");
    while test_server.handle.connection_limit().http_sockets() < 2 {
        std::thread::yield_now();
    }
    let began = Instant::now();
    test_server.handle.stop(Duration::from_millis(300)).expect("clean stop");
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    for socket in [&mut idle, &mut stuck] {
        let mut rest = Vec::new();
        let _ = socket.read_to_end(&mut rest);
        assert!(rest.is_empty());
    }
    test_server.handle.stop(Duration::from_secs(1)).expect("nothing is left to do");
}

#[test]
fn panicked_thread_is_reported() {
    let settings = HttpSettings::new(Arc::new(|_, _, _, _| {}));
    let handle =
        start_http_server(settings, Arc::new(ProcessState::new(1)), || panic!("for this test")).expect("started");
    while !handle.has_ended() {
        std::thread::yield_now();
    }
    assert!(matches!(handle.stop(Duration::ZERO), Err(HttpServerError::Panicked)));
    assert!(!test_server(0, |_| {}).handle.has_ended());
}

#[test]
fn the_sampler_publishes_rows_that_the_history_keeps() {
    let test_server = test_server(0, |_| {});
    let (rows, published) = mpsc::channel();
    test_server.handle.start_sampler(move |row| {
        let _ = rows.send(row);
    });
    let row = published.recv_timeout(Duration::from_secs(60)).expect("a row");
    let row: serde_json::Value = serde_json::from_slice(&row).expect("json");
    assert_eq!(row["streams"][0]["name"], "r");
    let history: serde_json::Value = serde_json::from_str(&get(&test_server, "/console/history").1).expect("json");
    assert_eq!(history[0], row);
}

#[test]
fn control_api_can_use_a_separate_listener() {
    let test_server = test_server(0, |settings| settings.has_control_listener = true);
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let control = listener.local_addr().expect("an address");
    test_server.handle.listen_for_control(listener).expect("accepting");
    for path in ["/control/v1", "/openapi.json"] {
        assert_eq!(status(&get(&test_server, path)), 404, "{path}");
        let mut socket = TcpStream::connect(control).expect("connected");
        socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).expect("sent");
        // By default no caller may use the control API, but any admitted caller may read its description.
        assert_eq!(status(&read_response(&mut socket)), if path == "/control/v1" { 403 } else { 200 }, "{path}");
    }
    assert_eq!(status(&get(&test_server, "/stats")), 200);
}
