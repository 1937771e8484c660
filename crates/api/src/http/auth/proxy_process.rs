//! Recognizes a proxy by its program. One that runs as the broker's user or as root, and adds no header, looks like that
//! user's own client in every other way.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use procfs::process::Process;

use super::peer_socket::PeerSocket;

/// Process names of programs that pass on the connections of others. The kernel keeps 15 bytes of a name.
const PROXY_PROGRAMS: [&str; 22] = [
    "apache2",
    "caddy",
    "cloudflared",
    "docker-proxy",
    "envoy",
    "frpc",
    "haproxy",
    "httpd",
    "lighttpd",
    "nginx",
    "ngrok",
    "openresty",
    "rinetd",
    "socat",
    "socat1",
    "stunnel",
    "stunnel4",
    "systemd-socket-",
    "tailscaled",
    "tor",
    "traefik",
    "varnishd",
];

/// Returns whether the process `pid` runs a known proxy.
pub(super) fn is_proxy(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| PROXY_PROGRAMS.contains(&name.trim_end()))
}

/// Returns whether a known proxy holds `socket`, or may hold it. Blocks.
pub(super) fn belongs_to_proxy(socket: PeerSocket) -> bool {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let proxies: Vec<_> = pids.filter(|pid| is_proxy(*pid)).flat_map(|pid| Process::new(pid)?.status()).collect();
    proxies.iter().filter(|proxy| proxy.euid == socket.uid).any(|proxy| match holds(proxy.pid, socket) {
        Ok(is_held) => is_held,
        // The descriptors of root's processes are hidden from other users. Suspect each such proxy that could have
        // connected; a master process leaves that to its workers.
        Err(_) => shares_network(proxy.pid) && !proxies.iter().any(|worker| worker.ppid == proxy.pid),
    })
}

fn holds(pid: i32, socket: PeerSocket) -> io::Result<bool> {
    let wanted = format!("socket:[{}]", socket.inode);
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        match fs::read_link(entry?.path()) {
            Ok(target) if target.as_os_str() == wanted.as_str() => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

/// Whether `pid` is in this process's network namespace. Unlike `ns/net`, the files in `net` are visible to all users,
/// and each namespace has its own.
fn shares_network(pid: i32) -> bool {
    let inode = |process: &str| fs::metadata(format!("/proc/{process}/net/tcp")).map(|file| file.ino()).ok();
    inode(&pid.to_string()).is_some_and(|theirs| Some(theirs) == inode("self"))
}
