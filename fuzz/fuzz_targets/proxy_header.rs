//! Fuzzes the parser of PROXY protocol headers.
#![no_main]

#[path = "../../shards/src/net/proxy_protocol.rs"]
mod proxy_protocol;

use libfuzzer_sys::fuzz_target;
use proxy_protocol::{ParsedProxyHeader, parse_proxy_header};

fuzz_target!(|data: &[u8]| {
    let parsed = parse_proxy_header(data);
    if let ParsedProxyHeader::Complete { length, .. } = parsed {
        assert_eq!(parse_proxy_header(&data[..length]), parsed);
        assert!((0..length).all(|end| parse_proxy_header(&data[..end]) == ParsedProxyHeader::Partial));
    }
});
