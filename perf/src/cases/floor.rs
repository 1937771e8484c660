//! The `floor` case: measures the kernel's cost of a send, using a minimal process that only writes prebuilt frames to
//! sockets.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use socket2::SockRef;

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, open_subscribers};
use super::window::observe;
use crate::clock;
use crate::load::LoadDriver;
use crate::results::BenchmarkCaseResult;
use crate::scenario::{STREAM, SocketSendBenchmark};
use crate::server::{ServerLaunchSpec, ServerUnderTest};
use crate::wire::ProtocolKind;

/// Command-line arguments of the `floor` sender process.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SocketBenchmarkSenderArgs {
    #[arg(long)]
    pub port: u16,
    #[arg(long)]
    pub subscribers: usize,
    #[arg(long)]
    pub frames: u32,
    #[arg(long)]
    pub bytes: u32,
    #[arg(long)]
    pub rate: f64,
    #[arg(long)]
    pub congestion: Option<String>,
}

/// Starts the sender process and measures it like a server.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &SocketSendBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let program = std::env::current_exe()
        .map_err(|error| BenchmarkCaseError::Io("cannot locate the current executable", error))?;
    let argv = |port: u16| {
        let mut argv = vec![program.display().to_string(), "floor-sender".to_owned()];
        for (key, value) in [
            ("--port", port.to_string()),
            ("--subscribers", case.subscribers.to_string()),
            ("--frames", case.frames_per_send.to_string()),
            ("--bytes", case.frame_bytes.to_string()),
            ("--rate", case.rate.to_string()),
        ] {
            argv.extend([key.to_owned(), value]);
        }
        if let Some(congestion) = &case.congestion {
            argv.extend(["--congestion".to_owned(), congestion.clone()]);
        }
        argv
    };
    let root = runner.options.data.join(format!("{}-floor", std::process::id()));
    let describe = |port| ServerLaunchSpec {
        wire: ProtocolKind::Streamcast,
        version: "send()".into(),
        argv: argv(port),
        env: BTreeMap::new(),
        tls: None,
        table: None,
        shared: None,
    };
    let server = ServerUnderTest::start_builtin("floor", &root, &runner.options.run.server_cores, STREAM, describe)?;
    let mut load = runner.load(&server)?;
    open_subscribers(&mut load, STREAM, case.subscribers, case.sample_every)?;
    let start = clock::now_ns() + clock::seconds_ns(runner.seconds(case.warm_s));
    let end = start + clock::seconds_ns(runner.seconds(case.measure_s));
    load.open_window(start..end);
    let observed = observe(&mut load, || server.usage(), (start, end), LoadDriver::is_broken)?;
    load.run_until(end + clock::seconds_ns(0.5), |_| false)?;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    let group = &load.groups[0];
    let frames = group.messages_in_window;
    outcome.set("deliveries_per_s", frames as f64 / observed.seconds);
    outcome.set("cpu_us_per_frame", observed.cpu_ns_per(frames) / 1e3);
    outcome.set("cpu_ns_per_frame", observed.cpu_ns_per(frames));
    outcome.set("cpu_us_per_send", observed.cpu_ns_per(frames) * f64::from(case.frames_per_send) / 1e3);
    outcome.set("cores_us_per_frame", observed.cores_ns_per(frames) / 1e3);
    outcome.set("server_busy_pct", observed.server_busy() * 100.0);
    outcome.set("generator_busy_pct", observed.generator_busy * 100.0);
    outcome.set("frames_per_read", frames as f64 / group.reads_in_window as f64);
    let mut distribution = group.latency.distribution("latency");
    distribution.max_us = group.max_us();
    outcome.set_distribution("", distribution);
    super::runner::collect_problems(&load, &mut outcome.problems);
    Ok(outcome)
}

/// Runs the sender: accepts all subscribers, then writes one batch of frames to each on every tick.
///
/// # Errors
///
/// Returns when a socket fails, which is how a measurement normally ends.
pub(crate) fn run_sender(arguments: &SocketBenchmarkSenderArgs) -> io::Result<()> {
    crate::affinity::disable_timer_slack();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port))?;
    if let Some(congestion) = &arguments.congestion {
        // Set the TCP congestion control algorithm once on the listener; accepted sockets inherit it.
        SockRef::from(&listener).set_tcp_congestion(congestion.as_bytes())?;
    }
    let mut sockets: Vec<TcpStream> = Vec::new();
    while sockets.len() < arguments.subscribers {
        let mut socket = listener.accept()?.0;
        if accept_subscriber(&mut socket).is_ok() {
            sockets.push(socket);
        }
        if sockets.len() == arguments.subscribers {
            // The load generator connects once to check that this process is ready. Drop that closed connection so that
            // it is not counted as a subscriber.
            sockets.retain(is_open);
        }
    }
    let mut schedule = crate::schedule::RateSchedule::new(clock::now_ns() + 50_000_000, arguments.rate)
        .ok_or_else(|| io::Error::other("the rate must be from 0.001 to 1e9"))?;
    let mut round = Vec::new();
    let mut offset = 1;
    while let Some(due) = schedule.next_due_ns() {
        clock::sleep_until(due);
        schedule.take_due(u64::MAX);
        round.clear();
        for _ in 0..arguments.frames {
            push_frame(&mut round, arguments.bytes as usize, offset, due);
            offset += 1;
        }
        for socket in &mut sockets {
            socket.write_all(&round)?;
        }
    }
    Ok(())
}

/// Completes the WebSocket upgrade and sends a greeting.
fn accept_subscriber(socket: &mut TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        let mut chunk = [0; 1024];
        match socket.read(&mut chunk)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => received.extend_from_slice(&chunk[..count]),
        }
    }
    let greeting = br#"{"streamcast":4,"stream":"trades","end_offset":1,"replay":null}"#;
    let mut response =
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n".to_vec();
    response.extend([0x81, greeting.len() as u8]);
    response.extend(greeting);
    socket.write_all(&response)
}

fn is_open(socket: &TcpStream) -> bool {
    let nothing_yet = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    let open = socket.set_nonblocking(true).is_ok()
        && match socket.peek(&mut [0]) {
            Ok(count) => count > 0,
            Err(error) => nothing_yet(&error),
        };
    open && socket.set_nonblocking(false).is_ok()
}

/// Appends a WebSocket frame with one row, padded to `bytes` including the header.
fn push_frame(out: &mut Vec<u8>, bytes: usize, offset: u64, stamp_ns: u64) {
    let start = out.len();
    // A WebSocket frame of exactly 128 or 129 bytes cannot be built with the shortest length encoding that RFC 6455
    // requires. Use the 16-bit length form anyway; the load generator accepts it.
    if bytes <= 127 {
        out.extend([0x81, bytes.saturating_sub(2) as u8]);
    } else {
        out.extend([0x81, 126]);
        out.extend((bytes.saturating_sub(4) as u16).to_be_bytes());
    }
    let _ = write!(out, "[{offset},1,{{\"event_ts\":{stamp_ns},\"pad\":\"");
    let end = start + bytes - 3;
    if out.len() < end {
        out.resize(end, b'x');
    }
    out.extend(b"\"}]");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::websocket;

    #[test]
    fn frames_have_the_requested_size() {
        for bytes in [64usize, 120, 127, 128, 129, 130, 300] {
            let mut out = Vec::new();
            push_frame(&mut out, bytes, 12_345, 1_234_567_890_123);
            let frame = websocket::first(&out).unwrap().unwrap();
            assert_eq!((out.len(), frame.size), (bytes, bytes));
            let row: serde_json::Value = serde_json::from_slice(frame.payload).unwrap();
            assert_eq!(row[0], 12_345);
        }
    }
}
