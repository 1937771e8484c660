//! Network checks: `SO_REUSEPORT`, accept queue length and TCP send buffers.

use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

use super::host::ProcSysfsReader;
use super::report::DoctorCheckResult;

pub(super) fn check(host: &ProcSysfsReader) -> Vec<DoctorCheckResult> {
    vec![reuse_port(), backlog(host), send_buffers(host)]
}

/// Checks `SO_REUSEPORT`, which lets every shard listen on the same port.
fn reuse_port() -> DoctorCheckResult {
    let listen = |port: u16| -> std::io::Result<(Socket, u16)> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_port(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
        socket.listen(1)?;
        let port = socket.local_addr()?.as_socket().map_or(0, |address| address.port());
        Ok((socket, port))
    };
    let both = listen(0).and_then(|(first, port)| listen(port).map(|second| (first, second)));
    match both {
        Ok(_) => DoctorCheckResult::ok("listeners", "several on one port (SO_REUSEPORT)"),
        Err(error) => DoctorCheckResult::fail(
            "listeners",
            format!("cannot bind two listeners to one port: {error}"),
            "allow TCP sockets on 127.0.0.1 with SO_REUSEPORT in this container or sandbox",
        ),
    }
}

fn backlog(host: &ProcSysfsReader) -> DoctorCheckResult {
    let read = |name: &str| host.sysctl(name).and_then(|text| text.parse::<u64>().ok());
    let (queue, half_open) = (read("net.core.somaxconn"), read("net.ipv4.tcp_max_syn_backlog"));
    let found = format!("somaxconn {}, tcp_max_syn_backlog {}", known(queue), known(half_open));
    if queue.is_some_and(|queue| queue < 4_096) || half_open.is_some_and(|half_open| half_open < 1_024) {
        let fix = "install deploy/90-streamcast-uring.conf, or: sysctl -w net.core.somaxconn=8192 \
                   net.ipv4.tcp_max_syn_backlog=16384";
        return DoctorCheckResult::warn("accept queue", found, fix);
    }
    DoctorCheckResult::ok("accept queue", found)
}

fn send_buffers(host: &ProcSysfsReader) -> DoctorCheckResult {
    const NAME: &str = "send buffers";
    let Some(found) = host.sysctl("net.ipv4.tcp_wmem") else { return DoctorCheckResult::ok(NAME, "unknown") };
    let max_bytes = found.split_whitespace().nth(2).and_then(|max_bytes| max_bytes.parse::<u64>().ok()).unwrap_or(0);
    let shown = format!("tcp_wmem {}", found.split_whitespace().collect::<Vec<_>>().join(" "));
    if max_bytes < 1 << 20 {
        let fix =
            "sysctl -w net.ipv4.tcp_wmem='4096 16384 4194304', so that a burst fits in a slow subscriber's buffer";
        return DoctorCheckResult::warn(NAME, shown, fix);
    }
    DoctorCheckResult::ok(NAME, shown)
}

fn known(value: Option<u64>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::super::host::fake_host;
    use super::super::report::DoctorCheckSeverity;
    use super::*;

    #[test]
    fn queue_and_buffer_findings_follow_thresholds() {
        for (queue, half_open, buffers, levels) in [
            ("4096", "2048", "4096\t16384\t4194304\n", (DoctorCheckSeverity::Ok, DoctorCheckSeverity::Ok)),
            ("128", "2048", "4096 16384 65536", (DoctorCheckSeverity::Warn, DoctorCheckSeverity::Warn)),
            ("65535", "128", "", (DoctorCheckSeverity::Warn, DoctorCheckSeverity::Warn)),
        ] {
            let (_directory, host) = fake_host(&[
                ("proc/sys/net/core/somaxconn", queue),
                ("proc/sys/net/ipv4/tcp_max_syn_backlog", half_open),
                ("proc/sys/net/ipv4/tcp_wmem", buffers),
            ]);
            assert_eq!((backlog(&host).level, send_buffers(&host).level), levels, "{queue}");
        }
        let (_directory, host) = fake_host(&[]);
        assert_eq!(
            (backlog(&host).level, send_buffers(&host).level),
            (DoctorCheckSeverity::Ok, DoctorCheckSeverity::Ok)
        );
    }

    #[test]
    fn this_host_supports_reuse_port() {
        assert_eq!(reuse_port().level, DoctorCheckSeverity::Ok);
    }
}
