//! The client address of a request that passed through proxies (docs/reference/policy-file.md#trusted-proxies).

use std::net::{IpAddr, SocketAddr};

use super::head::AuthRequestHead;
use crate::policy::file::IpRange;

/// Returns whether `address` is in one of the `trusted` ranges.
pub(crate) fn is_trusted(address: IpAddr, trusted: &[IpRange]) -> bool {
    trusted.iter().any(|range| range.contains(address.to_canonical()))
}

/// Follows `X-Forwarded-For` backwards from the peer, and returns the first address that is not a trusted proxy. Earlier
/// entries come from the client and may be forged. At a missing or invalid entry, returns the last proxy reached.
pub(crate) fn client_address(head: &AuthRequestHead<'_>, trusted: &[IpRange]) -> Option<IpAddr> {
    let mut hops = head.forwarded_for.iter().flat_map(|list| list.rsplit(|byte| *byte == b','));
    let mut address = head.peer?;
    while is_trusted(address, trusted)
        && let Some(previous) = hops.next().and_then(parse_hop)
    {
        address = previous;
    }
    Some(address.to_canonical())
}

/// Parses an IP address. Some proxies add the client's port.
fn parse_hop(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry.trim_ascii()).ok()?;
    text.parse().or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let trusted = [IpRange::try_from("10.0.0.0/24".to_owned()).unwrap()];
        for (peer, headers, client) in [
            ("10.0.0.1", &["6.6.6.6, 1.1.1.1, 10.0.0.3, 10.0.0.2"][..], "1.1.1.1"),
            ("10.0.0.1", &["6.6.6.6", "1.1.1.1, 10.0.0.3", "[::ffff:10.0.0.2]:80"], "1.1.1.1"),
            ("10.0.0.1", &["10.0.0.9, 1.1.1.1"], "1.1.1.1"),
            ("10.0.0.1", &["6.6.6.6, unknown, 10.0.0.2"], "10.0.0.2"),
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("1.1.1.1", &["6.6.6.6, 10.0.0.2"], "1.1.1.1"),
        ] {
            let fields = headers.iter().map(|value| ("x-forwarded-for", value.as_bytes()));
            let head = AuthRequestHead::new("GET", b"/", fields, peer.parse().ok());
            assert_eq!(client_address(&head, &trusted), client.parse().ok(), "{peer} {headers:?}");
        }
    }
}
