//! Addresses of the clients of the Unix socket (docs/reference/protocol.md#unix-socket).
//!
//! Quotas, rate limits and forwarding headers identify a client by IP address. A local user is therefore given the
//! address of its user id in the discard-only prefix `100::/64` (RFC 6666), which no network peer has.

use std::net::{IpAddr, Ipv6Addr};

const DISCARD_PREFIX: u128 = 0x100 << 112;

/// Returns the address that stands for the local user `uid`.
#[must_use]
pub fn unix_peer_ip(uid: u32) -> IpAddr {
    Ipv6Addr::from_bits(DISCARD_PREFIX | u128::from(uid)).into()
}

/// Returns the user id for which `address` stands, or `None` for a network address.
#[must_use]
pub fn unix_peer_uid(address: IpAddr) -> Option<u32> {
    let IpAddr::V6(address) = address else { return None };
    u32::try_from(address.to_bits() ^ DISCARD_PREFIX).ok()
}

/// Formats a client's address for the audit log: `uid:1000` for a local user, otherwise the IP address.
#[must_use]
pub fn format_peer(address: IpAddr) -> String {
    unix_peer_uid(address).map_or_else(|| address.to_string(), |uid| format!("uid:{uid}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_local_users_have_a_user_id() {
        for uid in [0, 1000, u32::MAX] {
            assert_eq!(format_peer(unix_peer_ip(uid)), format!("uid:{uid}"));
        }
        assert_eq!(unix_peer_ip(1000).to_string(), "100::3e8");
        for address in ["127.0.0.1", "::1", "::ffff:1.0.0.0", "100::1:0:0", "101::1"] {
            assert_eq!(format_peer(address.parse().unwrap()), address);
        }
    }
}
