//! The broker as a service manager starts it: with a socket that is there already, and told of how it stands.

use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long anything may take before a test gives up.
const PATIENCE: Duration = Duration::from_secs(60);

/// As systemd does: the socket is descriptor 3, and the process that it is for is named by its id.
const AS_SYSTEMD: &str = r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@" 3<&0 </dev/null"#;

/// The same with a second socket.
const WITH_TWO: &str = r#"LISTEN_PID=$$ LISTEN_FDS=2 exec "$0" "$@" 3<&0 4<&2 </dev/null 2>/dev/null"#;

/// A broker that was started like that.
struct Service {
    broker: Child,
    told: UnixDatagram,
    directory: tempfile::TempDir,
}

impl Service {
    /// Starts one for a socket, by a line for the shell.
    fn start(line: &str, listener: &TcpListener, change: impl FnOnce(&mut Command)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let told = UnixDatagram::bind(directory.path().join("notify")).unwrap();
        told.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", line, env!("CARGO_BIN_EXE_streamcast-uring"), "serve", "--cores", "0", "--log", "error"]);
        // The address is the socket's: this one would be refused.
        command.args(["--listen", "127.0.0.1:1", "--root"]).arg(directory.path().join("data"));
        command.current_dir(directory.path()).env("NOTIFY_SOCKET", directory.path().join("notify"));
        command.stdin(Stdio::from(OwnedFd::from(listener.try_clone().unwrap()))).stdout(Stdio::null());
        change(&mut command);
        Self { broker: command.spawn().unwrap(), told, directory }
    }

    /// What it says next of how it stands.
    fn state(&self) -> String {
        let mut bytes = [0; 256];
        let count = self.told.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    }

    fn stop(&mut self) {
        // SAFETY: the child has not been waited for, so the id is still its own.
        unsafe { libc::kill(self.broker.id() as libc::pid_t, libc::SIGTERM) };
        assert_eq!(self.state(), "STOPPING=1");
        assert!(self.broker.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.broker.kill();
        let _ = self.broker.wait();
    }
}

fn ask(to: &TcpListener, path: &str) -> TcpStream {
    let mut client = TcpStream::connect(to.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.write_all(format!("GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n").as_bytes()).unwrap();
    client
}

#[track_caller]
fn is_well(mut client: TcpStream) {
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

#[test]
fn a_socket_that_is_passed_is_served_and_the_manager_is_told() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // Before there is a broker: whoever comes early waits in the socket's queue. The first shard may answer before all are ready.
    let early = ask(&listener, "/healthz");
    let mut service = Service::start(AS_SYSTEMD, &listener, |_| {});
    assert_eq!(service.state(), "READY=1");
    is_well(early);
    is_well(ask(&listener, "/readyz"));
    service.stop();
    // The manager still holds the socket: nobody is refused until the next broker.
    ask(&listener, "/readyz");
}

#[test]
fn a_start_that_waits_for_a_bucket_ends_when_it_is_asked() {
    let (listener, bucket) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = Service::start(AS_SYSTEMD, &listener, |command| {
        let schema = r#"{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}"#;
        let stream = format!("[[stream]]\nname = \"t\"\npublished = \"s3://b/pre\"\nschema = '{schema}'\n");
        std::fs::write(command.get_current_dir().unwrap().join("streamcast.toml"), stream).unwrap();
        let endpoint = format!("http://{}", bucket.local_addr().unwrap());
        command.env("AWS_ENDPOINT_URL", endpoint).env("AWS_ACCESS_KEY_ID", "x").env("AWS_SECRET_ACCESS_KEY", "x");
    });
    // It knows nothing of the stream, so it asks, and nobody answers.
    bucket.set_nonblocking(true).unwrap();
    let _asked = loop {
        if let Ok(asked) = bucket.accept() {
            break asked;
        }
        assert!(service.broker.try_wait().unwrap().is_none(), "it ended and asked nobody");
        std::thread::sleep(Duration::from_millis(10));
    };
    // SAFETY: the child has not been waited for, so the id is still its own.
    unsafe { libc::kill(service.broker.id() as libc::pid_t, libc::SIGTERM) };
    assert!(service.broker.wait().unwrap().success());
}

#[test]
fn a_profile_for_containers_that_cannot_be_read_is_told_with_where_there_is_one() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/seccomp");
    let make = |profile: &std::path::Path| Command::new("python3").arg(script).arg(profile).output().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let profile = directory.path().join("profile.json");
    for text in [None, Some("{"), Some("[]"), Some("{}")] {
        if let Some(text) = text {
            std::fs::write(&profile, text).unwrap();
        }
        let output = make(&profile);
        let told = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{text:?}");
        assert!(told.starts_with("error: ") && told.contains("Docker's is in"), "{text:?}: {told}");
    }
    std::fs::write(&profile, r#"{"syscalls": [{"names": ["read", "io_uring_setup"], "action": "X"}]}"#).unwrap();
    let made: serde_json::Value = serde_json::from_slice(&make(&profile).stdout).unwrap();
    assert_eq!(made["syscalls"][0]["names"], serde_json::json!(["read"]));
    assert_eq!(made["syscalls"][1]["names"][2], "io_uring_setup");
}

#[test]
fn every_socket_that_is_passed_is_served_however_few_shards_there_are() {
    let (first, second) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = Service::start(WITH_TWO, &first, |command| {
        command.stderr(Stdio::from(OwnedFd::from(second.try_clone().unwrap())));
    });
    assert_eq!(service.state(), "READY=1");
    for listener in [&second, &first, &second] {
        is_well(ask(listener, "/readyz"));
    }
    service.stop();
}

#[test]
fn more_sockets_than_were_passed_are_an_error_however_many() {
    // A list of so many would take 16 GiB, and the process may have 12.
    let line = r#"ulimit -v 12582912; LISTEN_PID=$$ LISTEN_FDS=4294967295 exec "$0" "$@" 3<&0 4</dev/null </dev/null"#;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = Service::start(line, &listener, |command| {
        command.stderr(Stdio::piped());
    });
    let told = std::io::read_to_string(service.broker.stderr.take().unwrap()).unwrap();
    assert!(told.contains("descriptor 4 from the service manager"), "{told}");
}

/// The disk of the log is full, or who collected it has ended: a line that is lost is no reason to serve nobody.
#[test]
fn a_broker_serves_whatever_becomes_of_what_it_says() {
    let full = || OpenOptions::new().write(true).open("/dev/full").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = Service::start(AS_SYSTEMD, &listener, |command| {
        command.env("STREAMCAST_LOG", "trace").stdout(full()).stderr(full());
    });
    assert_eq!(service.state(), "READY=1");
    for _ in 0..3 {
        is_well(ask(&listener, "/readyz"));
    }
    service.stop();
}

/// A pipe that is full, and its other end, which nobody reads.
fn clogged() -> (std::io::PipeWriter, std::io::PipeReader) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    // SAFETY: the descriptor is open, and the call takes nothing else.
    let size = unsafe { libc::fcntl(writer.as_raw_fd(), libc::F_GETPIPE_SZ) };
    writer.write_all(&vec![b'x'; size as usize]).unwrap();
    (writer, reader)
}

#[test]
fn outputs_that_nobody_reads_keep_a_broker_neither_from_telling_nor_from_ending() {
    let ((out, _unread), listener) = (clogged(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut service = Service::start(AS_SYSTEMD, &listener, |command| {
        command.stdout(out.try_clone().unwrap()).stderr(out);
    });
    assert_eq!(service.state(), "READY=1");
    let home = service.directory.path();
    std::fs::rename(home.join("data"), home.join("moved")).unwrap();
    assert_eq!(service.state(), "STOPPING=1");
    let began = std::time::Instant::now();
    while service.broker.try_wait().unwrap().is_none() {
        assert!(began.elapsed() < PATIENCE, "it goes on without its data root");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_broker_under_nohup_outlives_a_hangup() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut service = Service::start(&format!("trap '' HUP; {AS_SYSTEMD}"), &listener, |_| ());
    assert_eq!(service.state(), "READY=1");
    // SAFETY: the child has not been waited for, so the id is still its own.
    unsafe { libc::kill(service.broker.id() as libc::pid_t, libc::SIGHUP) };
    std::thread::sleep(Duration::from_millis(500));
    assert!(service.broker.try_wait().unwrap().is_none());
    is_well(ask(&listener, "/readyz"));
    service.stop();
}

#[test]
fn the_host_is_tuned_only_for_cores_and_interfaces_that_it_has() {
    let tune = |arguments: &[&str]| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/tune");
        Command::new(script).arg("--dry-run").args(arguments).output().unwrap()
    };
    for (arguments, told) in [
        (&["--cores", "0,x"][..], "invalid core list"),
        (&["--cores", "0,3-1"], "invalid core range 3-1"),
        (&["--cores", "0,9999"], "core 9999 is not online"),
        (&["--cores", "0", "--nic", "nope"], "unknown network interface nope"),
    ] {
        let output = tune(arguments);
        assert!(output.status.code() == Some(2) && output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(told), "{output:?}");
    }
    let output = tune(&["--cores", "0", "--nic", "lo"]);
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("lo has no MSI IRQs"),
        "{output:?}"
    );
}
