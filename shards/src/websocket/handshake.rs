//! Parses the HTTP request head of a new connection and recognizes WebSocket upgrades.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use streamcast_proto::{CONTROL_SUBPROTOCOL, has_parameter};
use tungstenite::handshake::derive_accept_key;

/// Maximum size of a request head in bytes. A longer one is handed to the HTTP server unparsed.
pub(crate) const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Maximum number of headers. A request with more is handed to the HTTP server.
const MAX_HEADERS: usize = 64;

/// Opaque authentication result, carried with an upgrade request from the authenticator to the session.
#[derive(Clone)]
pub struct OpaqueUpgradeAuthorization(pub Arc<dyn Any + Send + Sync>);

impl fmt::Debug for OpaqueUpgradeAuthorization {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pass")
    }
}

impl PartialEq for OpaqueUpgradeAuthorization {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for OpaqueUpgradeAuthorization {}

/// The target and headers of a WebSocket upgrade request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeRequest {
    /// The request target as sent: path and query, still percent-encoded.
    pub target: Vec<u8>,
    /// All headers as (name, value), in the order received.
    pub headers: Vec<(String, Vec<u8>)>,
    /// Authentication result attached by the application.
    pub auth: Option<OpaqueUpgradeAuthorization>,
    /// Negotiated `Sec-WebSocket-Extensions` response value; see [`crate::negotiate_deflate`].
    pub extension: Option<&'static str>,
    /// The client's address, if the HTTP server made the upgrade.
    pub peer: Option<SocketAddr>,
}

impl UpgradeRequest {
    /// Returns the values of all headers called `name`, compared case-insensitively.
    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        let named = self.headers.iter().filter(move |(found, _)| found.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.as_slice())
    }
}

/// Classification of the bytes read so far on a new connection.
#[derive(Debug, PartialEq, Eq)]
pub enum ParsedRequestHead {
    /// The request head is incomplete.
    Partial,
    /// A valid WebSocket upgrade request.
    Upgrade {
        /// Length of the request head in bytes.
        length: usize,
        /// Target and headers of the WebSocket upgrade request.
        head: UpgradeRequest,
        /// The complete 101 response that accepts the upgrade.
        response: Vec<u8>,
    },
    /// Any other request, including a malformed one. The HTTP server handles it.
    Http,
}

/// Parses the bytes read so far as a request head (RFC 6455 section 4.2.1, RFC 9112 section 3).
#[must_use]
pub fn parse_request_head(bytes: &[u8]) -> ParsedRequestHead {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    let length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return ParsedRequestHead::Partial,
        Ok(httparse::Status::Partial) | Err(_) => return ParsedRequestHead::Http,
    };
    let Some(key) = upgrade_key(&request) else { return ParsedRequestHead::Http };
    let head = UpgradeRequest {
        target: origin_form(request.path.unwrap_or("/")).into_bytes(),
        headers: request.headers.iter().map(|header| (header.name.to_owned(), header.value.to_vec())).collect(),
        auth: None,
        extension: None,
        peer: None,
    };
    let mut response = upgrade_response(key);
    if let Some(subprotocol) = select_subprotocol(head.values("sec-websocket-protocol"), &head.target) {
        add_header(&mut response, "Sec-WebSocket-Protocol", subprotocol);
    }
    ParsedRequestHead::Upgrade { length, head, response }
}

/// Selects a subprotocol from the values of the `Sec-WebSocket-Protocol` headers: the first that describes the broker's
/// messages, or else the first valid one. Browsers fail the connection if none of their offers is selected.
///
/// [`CONTROL_SUBPROTOCOL`] comes first, for the `target` of a subscriber. No other name of its family is selected.
pub fn select_subprotocol<'a>(offers: impl Iterator<Item = &'a [u8]>, target: &[u8]) -> Option<&'a str> {
    // A subprotocol name is a token (RFC 9110 section 5.6.2).
    let is_token_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let names = offers.flat_map(|list| list.split(|byte| *byte == b',')).map(trim);
    let valid = names.filter(|name| !name.is_empty() && name.iter().all(is_token_byte));
    let gets_notices = || !["publish", "progress", "multiplex"].iter().any(|name| has_parameter(target, name));
    let is_spoken =
        |name: &&str| !name.starts_with("streamcast.control.") || *name == CONTROL_SUBPROTOCOL && gets_notices();
    let spoken = valid.filter_map(|name| str::from_utf8(name).ok()).filter(is_spoken);
    spoken.min_by_key(|name| (*name != CONTROL_SUBPROTOCOL, !matches!(*name, "streamcast" | "json")))
}

/// Reduces a request target to path and query, also if it is in absolute form (RFC 9112 section 3.2).
fn origin_form(target: &str) -> String {
    let address =
        target.split_once("://").filter(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let Some((_, address)) = address else { return target.to_owned() };
    let path = address.find(['/', '?']).map_or("", |at| &address[at..]);
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Builds the 101 response for the given `Sec-WebSocket-Key`.
#[must_use]
pub(crate) fn upgrade_response(key: &[u8]) -> Vec<u8> {
    let accept = derive_accept_key(key);
    let mut response = Vec::with_capacity(160);
    response.extend_from_slice(
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ",
    );
    response.extend_from_slice(accept.as_bytes());
    response.extend_from_slice(b"\r\n\r\n");
    response
}

/// Adds a header to a 101 response.
pub(crate) fn add_header(response: &mut Vec<u8>, name: &str, value: &str) {
    response.truncate(response.len() - 2);
    response.extend_from_slice(format!("{name}: {value}\r\n\r\n").as_bytes());
}

/// Returns the `Sec-WebSocket-Key` if the request is a valid WebSocket upgrade.
fn upgrade_key<'a>(request: &httparse::Request<'_, 'a>) -> Option<&'a [u8]> {
    let (mut upgrade, mut connection, mut version, mut key, mut host) = (false, false, None, None, false);
    for header in request.headers.iter() {
        let name = header.name;
        if name.eq_ignore_ascii_case("upgrade") {
            upgrade |= has_token(header.value, b"websocket");
        } else if name.eq_ignore_ascii_case("connection") {
            connection |= has_token(header.value, b"upgrade");
        } else if name.eq_ignore_ascii_case("sec-websocket-version") {
            if version.replace(trim(header.value)).is_some() {
                return None;
            }
        } else if name.eq_ignore_ascii_case("sec-websocket-key") {
            if key.replace(trim(header.value)).is_some() {
                return None;
            }
        } else if name.eq_ignore_ascii_case("host") {
            if std::mem::replace(&mut host, true) {
                return None;
            }
        } else if name.eq_ignore_ascii_case("transfer-encoding")
            || (name.eq_ignore_ascii_case("content-length") && trim(header.value) != b"0")
        {
            return None;
        }
    }
    let key = key.filter(|key| is_key(key))?;
    let whole = request.method == Some("GET") && request.version == Some(1) && host;
    (whole && upgrade && connection && version == Some(b"13")).then_some(key)
}

/// Checks that `key` is 16 bytes in base64: 22 characters and two padding characters.
fn is_key(key: &[u8]) -> bool {
    key.len() == 24
        && key.ends_with(b"==")
        && key[..22].iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'))
}

fn has_token(value: &[u8], token: &[u8]) -> bool {
    value.split(|byte| *byte == b',').any(|part| trim(part).eq_ignore_ascii_case(token))
}

fn trim(value: &[u8]) -> &[u8] {
    value.trim_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "GET /trades?offset=0 HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n\
                        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";

    #[test]
    fn upgrade_is_parsed_with_trailing_bytes() {
        let mut bytes = GOOD.as_bytes().to_vec();
        bytes.extend_from_slice(b"\x81\x80");
        let ParsedRequestHead::Upgrade { length, head, response } = parse_request_head(&bytes) else {
            panic!("not an upgrade")
        };
        assert_eq!(length, GOOD.len());
        assert_eq!(head.target, b"/trades?offset=0");
        assert_eq!(head.values("host").collect::<Vec<_>>(), [b"x"]);
        // The key and accept value are the example in RFC 6455 section 1.3.
        assert!(String::from_utf8(response).unwrap().contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    }

    #[test]
    fn absolute_target_is_reduced_to_origin_form() {
        for (target, expected) in [
            ("/a?b", "/a?b"),
            ("http://x:1/a?b", "/a?b"),
            ("ws://x", "/"),
            ("wss://x?b=/", "/?b=/"),
            ("/a://b/c", "/a://b/c"),
            ("*", "*"),
        ] {
            assert_eq!(origin_form(target), expected, "{target}");
        }
        let whole = GOOD.replacen("/trades", "http://x/trades", 1);
        let ParsedRequestHead::Upgrade { head, .. } = parse_request_head(whole.as_bytes()) else {
            panic!("not an upgrade")
        };
        assert_eq!(head.target, b"/trades?offset=0");
    }

    #[test]
    fn known_subprotocol_is_preferred_to_the_first_valid_one() {
        for (offers, selected) in [
            (&["a, b"][..], Some("a")),
            (&["a", "b , json,streamcast"], Some("json")),
            (&[", a b, \u{e9}, v1.c"], Some("v1.c")),
            (&["json, streamcast.control.1"], Some("streamcast.control.1")),
            (&["streamcast.control.2"], None),
            (&[""], None),
            (&[], None),
        ] {
            assert_eq!(select_subprotocol(offers.iter().map(|list| list.as_bytes()), b"/s"), selected, "{offers:?}");
        }
    }

    #[test]
    fn incomplete_head_is_partial() {
        for length in 0..GOOD.len() {
            assert_eq!(parse_request_head(&GOOD.as_bytes()[..length]), ParsedRequestHead::Partial, "{length}");
        }
    }

    #[test]
    fn invalid_upgrade_goes_to_http() {
        for (from, to) in [
            ("GET", "POST"),
            ("Sec-WebSocket-Version: 13", "Sec-WebSocket-Version: 8"),
            ("dGhlIHNhbXBsZSBub25jZQ==", "AA=="),
            ("Upgrade: websocket", "Upgrade: h2c"),
            ("keep-alive, Upgrade", "keep-alive"),
            ("Host: x\r\n", ""),
            ("Host: x", "Host: x\r\nhost: y"),
            ("Host: x", "Host: x\r\nContent-Length: 4"),
            ("HTTP/1.1", "HTTP/1.0"),
            ("HTTP/1.1", "HTTP/9.9"),
        ] {
            assert_eq!(
                parse_request_head(GOOD.replacen(from, to, 1).as_bytes()),
                ParsedRequestHead::Http,
                "{from} -> {to}"
            );
        }
    }

    #[test]
    fn oversized_head_goes_to_http() {
        let endless = [b"GET / HTTP/1.1\r\nA: ".to_vec(), vec![b'b'; MAX_HEAD_BYTES]].concat();
        assert_eq!(parse_request_head(&endless), ParsedRequestHead::Http);
    }
}
