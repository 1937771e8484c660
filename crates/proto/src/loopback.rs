//! Where encryption can be done without: on this machine.

use std::net::IpAddr;

/// Whether `host` or `host:port`, as a URL has them, can only be this machine: `localhost`, or an address of the loopback
/// interface. No name is looked up.
#[must_use]
pub fn names_this_machine(authority: &str) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    host.eq_ignore_ascii_case("localhost")
        || address.parse().is_ok_and(|address: IpAddr| address.to_canonical().is_loopback())
}
