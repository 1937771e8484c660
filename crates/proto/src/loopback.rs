//! Detection of loopback hosts, for which plaintext connections are acceptable.

use std::net::IpAddr;

/// Returns whether a URL authority (`host` or `host:port`) is `localhost` or a loopback IP address. Does no DNS lookup.
#[must_use]
pub fn is_loopback_authority(authority: &str) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    host.eq_ignore_ascii_case("localhost")
        || address.parse().is_ok_and(|address: IpAddr| address.to_canonical().is_loopback())
}
