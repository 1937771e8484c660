//! Checks for the parser of PROXY protocol headers.

#[path = "../../../../shards/src/net/proxy_protocol.rs"]
mod proxy_protocol;

use proxy_protocol::{ParsedProxyHeader, parse_proxy_header};

/// Checks that a header parses the same without what follows it, and that each of its prefixes is incomplete.
pub fn check_proxy_header(data: &[u8]) {
    let parsed = parse_proxy_header(data);
    if let ParsedProxyHeader::Complete { length, .. } = parsed {
        assert_eq!(parse_proxy_header(&data[..length]), parsed);
        assert!((0..length).all(|end| parse_proxy_header(&data[..end]) == ParsedProxyHeader::Partial));
    }
}
