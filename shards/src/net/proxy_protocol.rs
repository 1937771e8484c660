//! Parses the PROXY protocol header, versions 1 and 2, with which a TCP load balancer passes on the client's address
//! (<https://www.haproxy.org/download/2.8/doc/proxy-protocol.txt>).

use std::net::{IpAddr, SocketAddr};

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Maximum length of a version 1 header, including its line ending.
const MAX_V1_BYTES: usize = 107;

/// Version and command byte of a version 2 header. `LOCAL` marks the proxy's own connection, such as a health check.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;

/// Address family and transport byte of a version 2 header.
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Classification of the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParsedProxyHeader {
    /// More bytes are needed to decide.
    Partial,
    /// The bytes do not start with a valid header.
    Absent,
    /// A valid header.
    Complete {
        /// Size of the header in bytes.
        length: usize,
        /// The client's address, unless the header names no TCP client.
        source: Option<SocketAddr>,
    },
}

/// Parses the header at the start of `bytes`.
#[must_use]
pub fn parse_proxy_header(bytes: &[u8]) -> ParsedProxyHeader {
    let parsed = if bytes.starts_with(V1_SIGNATURE) {
        parse_v1(bytes)
    } else if let Some(rest) = bytes.strip_prefix(V2_SIGNATURE) {
        parse_v2(rest)
    } else {
        (V1_SIGNATURE.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes)).then_some(ParsedProxyHeader::Partial)
    };
    parsed.unwrap_or(ParsedProxyHeader::Absent)
}

fn parse_v1(bytes: &[u8]) -> Option<ParsedProxyHeader> {
    let Some(end) = bytes.iter().take(MAX_V1_BYTES).position(|byte| *byte == b'\n') else {
        return (bytes.len() < MAX_V1_BYTES).then_some(ParsedProxyHeader::Partial);
    };
    let line = str::from_utf8(bytes.get(..end)?).ok()?.strip_suffix('\r')?;
    let source = match line.split(' ').collect::<Vec<_>>().as_slice() {
        [_, "UNKNOWN", ..] => None,
        [_, "TCP4" | "TCP6", address, _, port, _] => Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?)),
        _ => return None,
    };
    Some(ParsedProxyHeader::Complete { length: end + 1, source })
}

/// Parses what follows the signature. Type-length-value extensions after the addresses are skipped.
fn parse_v2(bytes: &[u8]) -> Option<ParsedProxyHeader> {
    let Some((&[command, family, high, low], rest)) = bytes.split_first_chunk::<4>() else {
        return Some(ParsedProxyHeader::Partial);
    };
    let Some(body) = rest.get(..usize::from(u16::from_be_bytes([high, low]))) else {
        return Some(ParsedProxyHeader::Partial);
    };
    let source = match (command, family) {
        (V2_PROXY, TCP_OVER_IPV4) => Some(v2_source::<4>(body)?),
        (V2_PROXY, TCP_OVER_IPV6) => Some(v2_source::<16>(body)?),
        (V2_PROXY | V2_LOCAL, _) => None,
        _ => return None,
    };
    Some(ParsedProxyHeader::Complete { length: V2_SIGNATURE.len() + 4 + body.len(), source })
}

/// Reads the source from an address block: source and destination address of `N` bytes each, then their ports.
fn v2_source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let (address, rest) = body.split_first_chunk::<N>()?;
    let &[high, low, _, _] = rest.get(N..)?.first_chunk::<4>()?;
    Some(SocketAddr::new(IpAddr::from(*address), u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        [V2_SIGNATURE, &[command, family, 0, body.len() as u8], body].concat()
    }

    #[test]
    fn header_is_partial_until_its_last_byte_and_excludes_what_follows() {
        for (header, source) in [
            (b"PROXY TCP4 1.2.3.4 5.6.7.8 258 80\r\n".to_vec(), "1.2.3.4:258"),
            (b"PROXY TCP6 ::1 ::2 258 80\r\n".to_vec(), "[::1]:258"),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            (v2(V2_PROXY, TCP_OVER_IPV4, b"\x01\x02\x03\x04\x05\x06\x07\x08\x01\x02\0\x50\x04\0\x01x"), "1.2.3.4:258"),
            (v2(V2_PROXY, TCP_OVER_IPV6, &[&[0; 15][..], &[1], &[2; 16], &[1, 2, 0, 80]].concat()), "[::1]:258"),
            (v2(V2_LOCAL, TCP_OVER_IPV4, &[1; 12]), ""),
            (v2(V2_PROXY, 0, &[]), ""),
        ] {
            for length in 0..header.len() {
                assert_eq!(parse_proxy_header(&header[..length]), ParsedProxyHeader::Partial, "{source} {length}");
            }
            let expected = ParsedProxyHeader::Complete { length: header.len(), source: source.parse().ok() };
            assert_eq!(parse_proxy_header(&[&header[..], b"GET / HTTP/1.1\r\n"].concat()), expected);
        }
    }

    #[test]
    fn other_protocols_and_malformed_headers_are_absent() {
        for bytes in [
            b"PO".to_vec(),
            b"\x16\x03".to_vec(),
            b"\r\nGET".to_vec(),
            b"PROXY / HTTP/1.1\r\n".to_vec(),
            b"PROXY TCP4 1.2.3.4 5.6.7.8 65536 80\r\n".to_vec(),
            b"PROXY TCP4 1.2.3.4 5.6.7.8 1 80\n".to_vec(),
            [V1_SIGNATURE, &[b'x'; MAX_V1_BYTES]].concat(),
            v2(V2_PROXY, TCP_OVER_IPV4, &[1; 11]),
            v2(0x31, TCP_OVER_IPV4, &[1; 12]),
        ] {
            assert_eq!(parse_proxy_header(&bytes), ParsedProxyHeader::Absent, "{bytes:?}");
        }
    }
}
