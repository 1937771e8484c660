//! The broker under a service manager: socket activation, `sd_notify` and the deployment scripts.

#![expect(clippy::disallowed_methods, reason = "test code")]

use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Upper bound on every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Shell command that imitates systemd socket activation: the listener is descriptor 3, and `LISTEN_PID` is the
/// broker's pid.
const ACTIVATE_ONE_SOCKET: &str = r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@" 3<&0 </dev/null"#;

/// Shell command that passes two listeners, as descriptors 3 and 4.
const ACTIVATE_TWO_SOCKETS: &str = r#"LISTEN_PID=$$ LISTEN_FDS=2 exec "$0" "$@" 3<&0 4<&2 </dev/null 2>/dev/null"#;

/// A socket-activated broker process and the socket that receives its `sd_notify` messages.
struct SocketActivatedBroker {
    broker: Child,
    notifications: UnixDatagram,
    directory: tempfile::TempDir,
}

impl SocketActivatedBroker {
    /// Starts a broker through the shell command `line`, with `listener` as the shell's stdin.
    fn start(line: &str, listener: &TcpListener, change: impl FnOnce(&mut Command)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let notifications = UnixDatagram::bind(directory.path().join("notify")).unwrap();
        notifications.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", line, env!("CARGO_BIN_EXE_streamcast-uring"), "serve", "--cores", "0", "--log", "error"]);
        // The passed socket must take precedence over this unusable address.
        command.args(["--listen", "127.0.0.1:1", "--root"]).arg(directory.path().join("data"));
        command.current_dir(directory.path()).env("NOTIFY_SOCKET", directory.path().join("notify"));
        command.stdin(Stdio::from(OwnedFd::from(listener.try_clone().unwrap()))).stdout(Stdio::null());
        change(&mut command);
        Self { broker: command.spawn().unwrap(), notifications, directory }
    }

    /// Receives the broker's next `sd_notify` message.
    fn next_notification(&self) -> String {
        let mut bytes = [0; 256];
        let count = self.notifications.recv(&mut bytes).unwrap();
        str::from_utf8(&bytes[..count]).unwrap().trim_end().to_owned()
    }

    fn stop(&mut self) {
        // SAFETY: the child has not been reaped, so the pid is still the child's.
        unsafe { libc::kill(self.broker.id() as libc::pid_t, libc::SIGTERM) };
        assert_eq!(self.next_notification(), "STOPPING=1");
        assert!(self.broker.wait().unwrap().success());
    }
}

impl Drop for SocketActivatedBroker {
    fn drop(&mut self) {
        let _ = self.broker.kill();
        let _ = self.broker.wait();
    }
}

fn send_get(to: &TcpListener, path: &str) -> TcpStream {
    let mut client = TcpStream::connect(to.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(format!("GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n").as_bytes()).unwrap();
    client
}

#[track_caller]
fn assert_http_200(mut client: TcpStream) {
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[test]
fn socket_activation_serves_and_notifies_readiness() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // A client that connects before the broker starts waits in the accept queue. It asks for /healthz, because the
    // first shard may answer before all shards are ready.
    let early = send_get(&listener, "/healthz");
    let mut service = SocketActivatedBroker::start(ACTIVATE_ONE_SOCKET, &listener, |_| {});
    assert_eq!(service.next_notification(), "READY=1");
    assert_http_200(early);
    assert_http_200(send_get(&listener, "/readyz"));
    service.stop();
    // The service manager still holds the socket, so connections queue until the next broker starts.
    send_get(&listener, "/readyz");
}

#[test]
fn sigterm_ends_a_startup_that_waits_for_s3() {
    let (listener, bucket) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = SocketActivatedBroker::start(ACTIVATE_ONE_SOCKET, &listener, |command| {
        let schema = r#"{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}"#;
        let stream = format!("[[stream]]\nname = \"t\"\npublished = \"s3://b/pre\"\nschema = '{schema}'\n");
        std::fs::write(command.get_current_dir().unwrap().join("streamcast.toml"), stream).unwrap();
        let endpoint = format!("http://{}", bucket.local_addr().unwrap());
        command.env("AWS_ENDPOINT_URL", endpoint).env("AWS_ACCESS_KEY_ID", "x").env("AWS_SECRET_ACCESS_KEY", "x");
    });
    // The stream is new, so the broker queries the bucket, which never responds.
    bucket.set_nonblocking(true).unwrap();
    let _connection = loop {
        if let Ok(connection) = bucket.accept() {
            break connection;
        }
        assert!(service.broker.try_wait().unwrap().is_none(), "the broker exited without contacting the bucket");
        std::thread::sleep(Duration::from_millis(10));
    };
    // SAFETY: the child has not been reaped, so the pid is still the child's.
    unsafe { libc::kill(service.broker.id() as libc::pid_t, libc::SIGTERM) };
    assert!(service.broker.wait().unwrap().success());
}

#[test]
fn seccomp_script_rejects_invalid_profiles_and_allows_io_uring() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/seccomp");
    let make = |profile: &std::path::Path| Command::new("python3").arg(script).arg(profile).output().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let profile = directory.path().join("profile.json");
    for text in [None, Some("{"), Some("[]"), Some("{}")] {
        if let Some(text) = text {
            std::fs::write(&profile, text).unwrap();
        }
        let output = make(&profile);
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{text:?}");
        assert!(message.starts_with("error: ") && message.contains("Docker's is in"), "{text:?}: {message}");
    }
    std::fs::write(&profile, r#"{"syscalls": [{"names": ["read", "io_uring_setup"], "action": "X"}]}"#).unwrap();
    let generated: serde_json::Value = serde_json::from_slice(&make(&profile).stdout).unwrap();
    assert_eq!(generated["syscalls"][0]["names"], serde_json::json!(["read"]));
    assert_eq!(generated["syscalls"][1]["names"][2], "io_uring_setup");
}

#[test]
fn one_shard_serves_all_passed_sockets() {
    let (first, second) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = SocketActivatedBroker::start(ACTIVATE_TWO_SOCKETS, &first, |command| {
        command.stderr(Stdio::from(OwnedFd::from(second.try_clone().unwrap())));
    });
    assert_eq!(service.next_notification(), "READY=1");
    for listener in [&second, &first, &second] {
        assert_http_200(send_get(listener, "/readyz"));
    }
    service.stop();
}

#[test]
fn excessive_listen_fds_is_an_error() {
    // A vector of that many descriptors would take 16 GiB, and the address space is limited to 12 GiB.
    let line = r#"ulimit -v 12582912; LISTEN_PID=$$ LISTEN_FDS=4294967295 exec "$0" "$@" 3<&0 4</dev/null </dev/null"#;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = SocketActivatedBroker::start(line, &listener, |command| {
        command.stderr(Stdio::piped());
    });
    let message = std::io::read_to_string(service.broker.stderr.take().unwrap()).unwrap();
    assert!(message.contains("descriptor 4 from the service manager"), "{message}");
}

/// A full log disk or a dead log collector loses log lines but does not stop the broker.
#[test]
fn broker_serves_when_log_writes_fail() {
    let full = || OpenOptions::new().write(true).open("/dev/full").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = SocketActivatedBroker::start(ACTIVATE_ONE_SOCKET, &listener, |command| {
        command.env("STREAMCAST_LOG", "trace").stdout(full()).stderr(full());
    });
    assert_eq!(service.next_notification(), "READY=1");
    for _ in 0..3 {
        assert_http_200(send_get(&listener, "/readyz"));
    }
    service.stop();
}

/// Returns a pipe whose buffer is full, so that the next write blocks.
fn full_pipe() -> (std::io::PipeWriter, std::io::PipeReader) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    // SAFETY: the descriptor is open, and `F_GETPIPE_SZ` takes no argument.
    let size = unsafe { libc::fcntl(writer.as_raw_fd(), libc::F_GETPIPE_SZ) };
    writer.write_all(&vec![b'x'; size as usize]).unwrap();
    (writer, reader)
}

#[test]
fn full_output_pipes_block_neither_notifications_nor_exit() {
    let ((out, _unread), listener) = (full_pipe(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = SocketActivatedBroker::start(ACTIVATE_ONE_SOCKET, &listener, |command| {
        command.stdout(out.try_clone().unwrap()).stderr(out);
    });
    assert_eq!(service.next_notification(), "READY=1");
    let home = service.directory.path();
    std::fs::rename(home.join("data"), home.join("moved")).unwrap();
    assert_eq!(service.next_notification(), "STOPPING=1");
    let started = std::time::Instant::now();
    while service.broker.try_wait().unwrap().is_none() {
        assert!(started.elapsed() < TIMEOUT, "the broker keeps running without its data root");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn broker_under_nohup_survives_sighup() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = SocketActivatedBroker::start(&format!("trap '' HUP; {ACTIVATE_ONE_SOCKET}"), &listener, |_| ());
    assert_eq!(service.next_notification(), "READY=1");
    // SAFETY: the child has not been reaped, so the pid is still the child's.
    unsafe { libc::kill(service.broker.id() as libc::pid_t, libc::SIGHUP) };
    std::thread::sleep(Duration::from_millis(500));
    assert!(service.broker.try_wait().unwrap().is_none());
    assert_http_200(send_get(&listener, "/readyz"));
    service.stop();
}

#[test]
fn tune_script_validates_cores_and_interfaces() {
    let tune = |arguments: &[&str]| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/tune");
        Command::new(script).arg("--dry-run").args(arguments).output().unwrap()
    };
    for (arguments, message) in [
        (&["--cores", "0,x"][..], "invalid core list"),
        (&["--cores", "0,3-1"], "start is greater than end"),
        (&["--cores", "0,9999"], "core 9999 is not online"),
        (&["--cores", "0", "--nic", "nope"], "unknown network interface nope"),
    ] {
        let output = tune(arguments);
        assert!(output.status.code() == Some(2) && output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
    let output = tune(&["--cores", "0", "--nic", "lo"]);
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("lo has no MSI IRQs"),
        "{output:?}"
    );
}
