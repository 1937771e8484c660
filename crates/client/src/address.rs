//! Stream URLs, `ws[s]://[user:password@]host[:port]/name[?query]`, and the request targets built from them
//! (docs/reference/protocol.md#urls-and-parameters).

use std::fmt;

use streamcast_proto::percent_decode;

use super::error::ClientError;

/// Maximum number of rows requested per page of an HTTP read.
const PAGE_ROWS: u32 = 10_000;

/// A parsed `ws://` or `wss://` stream URL. The parameters `offset`, `where`, `publish` and `publisher` are removed
/// from its query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamAddress {
    /// Whether the scheme is `wss`.
    secure: bool,
    /// Host name or IP address, without IPv6 brackets.
    host: String,
    /// TCP port; defaults to 80, or 443 with TLS.
    port: u16,
    /// Percent-decoded `user:password`.
    credentials: Option<String>,
    /// Bearer token, which takes precedence over user and password.
    token: Option<String>,
    /// Percent-encoded path, including the leading slash.
    path: String,
    /// Remaining query parameters, passed on to the broker.
    query: Vec<String>,
    /// Value of the URL's `offset=` parameter.
    pub offset: Option<String>,
    /// Value of the URL's `where=` parameter, as JSON text.
    pub filter: Option<String>,
    /// Value of the URL's `publisher=` parameter.
    pub publisher: Option<String>,
}

impl StreamAddress {
    /// Parses a stream URL.
    ///
    /// # Errors
    /// [`ClientError::InvalidUrl`] if `uri` is not a valid `ws://` or `wss://` URL.
    pub fn parse(uri: &str) -> Result<Self, ClientError> {
        parse(uri).map_err(|why| ClientError::InvalidUrl { uri: redact_credentials(uri), reason: why })
    }

    /// Returns whether connections use TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.secure
    }

    /// Sets a bearer token, which is sent instead of the URL's user and password.
    #[must_use]
    pub fn with_token(self, token: Option<String>) -> Self {
        Self { token, ..self }
    }

    /// Returns the host and port to connect to. An IPv6 address has no brackets.
    #[must_use]
    pub fn host_and_port(&self) -> (&str, u16) {
        (&self.host, self.port)
    }

    /// Returns the stream name, percent-decoded as the broker does.
    #[must_use]
    pub fn stream(&self) -> String {
        percent_decode(self.path.as_bytes(), false).trim_start_matches('/').to_owned()
    }

    /// Returns the value for the `Host` header.
    #[must_use]
    pub fn host_header(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == default_port(self.secure) { host } else { format!("{host}:{}", self.port) }
    }

    /// Returns the value for the `Authorization` header, if there is a token or the URL has a user.
    #[must_use]
    pub fn authorization(&self) -> Option<String> {
        if let Some(token) = &self.token {
            return Some(format!("Bearer {token}"));
        }
        let credentials = self.credentials.as_ref()?;
        Some(format!("Basic {}", data_encoding::BASE64.encode(credentials.as_bytes())))
    }

    /// Builds the request target for a subscription. `offset` 0 means the earliest row; `filter` is JSON text.
    #[must_use]
    pub fn subscribe_target(&self, offset: Option<u64>, filter: Option<&str>) -> String {
        let offset = offset.map(|offset| format!("offset={offset}"));
        let filter = filter.map(|filter| format!("where={}", percent_encode(filter)));
        self.target([offset, filter])
    }

    /// Builds the request target for a publisher. A `publisher` id enables exactly-once publishing
    /// (docs/reference/protocol.md#exactly-once).
    #[must_use]
    pub fn publish_target(&self, publisher: Option<&str>) -> String {
        let publisher = publisher.map(|id| format!("publisher={}", percent_encode(id)));
        self.target([Some("publish".to_owned()), publisher])
    }

    /// Builds the request target for reading rows over HTTP, without a start position. Uses the stream's id, because
    /// its name may be reused by another stream.
    #[must_use]
    pub fn page_target(stream_id: &str, filter: Option<&str>) -> String {
        let filter = filter.map(|filter| format!("&where={}", percent_encode(filter))).unwrap_or_default();
        format!("/v1/streams/str_{}/entries?limit={PAGE_ROWS}{filter}", percent_encode(&stream_id.replace('-', "")))
    }

    fn target(&self, added: [Option<String>; 2]) -> String {
        let parts: Vec<String> = self.query.iter().cloned().chain(added.into_iter().flatten()).collect();
        if parts.is_empty() { self.path.clone() } else { format!("{}?{}", self.path, parts.join("&")) }
    }
}

impl fmt::Display for StreamAddress {
    /// Formats the URL without credentials and query, for use in messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.secure { "wss" } else { "ws" }, self.host_header(), self.path)
    }
}

fn parse(uri: &str) -> Result<StreamAddress, String> {
    let (secure, rest) = match uri.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("ws") => (false, rest),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("wss") => (true, rest),
        _ => {
            return Err("a stream's address begins with ws:// or wss://, such as ws://127.0.0.1:8765/trades".to_owned());
        }
    };
    if uri.contains('#') {
        return Err("a `#` cannot stand in an address; in a password or a stream name it is written %23".to_owned());
    }
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, rest) = rest.split_at(end);
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (user, server) = match authority.rsplit_once('@') {
        Some((user, server)) => (Some(user), server),
        None => (None, authority),
    };
    let is_torn = user.is_none() && rest.contains('@');
    let torn = || "the characters / ? # and @ of a password are written %2F %3F %23 and %40".to_owned();
    let (host, port) = parse_host_and_port(server).map_err(|why| if is_torn { torn() } else { why })?;
    let mut address = StreamAddress {
        secure,
        host,
        port: port.unwrap_or(default_port(secure)),
        credentials: user.map(credentials),
        token: None,
        path: if path.is_empty() { "/".to_owned() } else { encode_path(path) },
        query: Vec::new(),
        offset: None,
        filter: None,
        publisher: None,
    };
    for segment in query.split('&').filter(|segment| !segment.is_empty()) {
        let (key, value) = segment.split_once('=').unwrap_or((segment, ""));
        let value = || Some(percent_decode(value.as_bytes(), true));
        match percent_decode(key.as_bytes(), true).as_str() {
            "offset" => address.offset = value(),
            "where" => address.filter = value(),
            "publisher" => address.publisher = value(),
            "publish" => {}
            _ => address.query.push(encode_query(segment)),
        }
    }
    Ok(address)
}

fn default_port(secure: bool) -> u16 {
    if secure { 443 } else { 80 }
}

/// Redacts everything before the last `@` of a URL for an error message. The URL may be unparsable precisely because of
/// its password.
#[must_use]
pub(super) fn redact_credentials(uri: &str) -> String {
    match (uri.split_once("://"), uri.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://…@{rest}"),
        (None, Some((_, rest))) => format!("…@{rest}"),
        _ => uri.to_owned(),
    }
}

fn parse_host_and_port(server: &str) -> Result<(String, Option<u16>), String> {
    let (host, port) = match server.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        Some((host, rest)) => (host, rest),
        None => server.split_at(server.rfind(':').unwrap_or(server.len())),
    };
    let plain = |c: char| c.is_ascii_graphic() && !matches!(c, '[' | ']' | '@' | '\\' | '"' | '<' | '>');
    if host.is_empty() || !host.chars().all(plain) {
        return Err(format!("`{server}` is no host and port"));
    }
    match port.strip_prefix(':') {
        None if port.is_empty() => Ok((host.to_owned(), None)),
        Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) => match digits.parse() {
            Ok(port) if port != 0 => Ok((host.to_owned(), Some(port))),
            _ => Err(format!("`{digits}` is no port; ports are 1 to 65535")),
        },
        _ => Err(format!("`{server}` is no host and port")),
    }
}

fn credentials(user: &str) -> String {
    let (user, password) = user.split_once(':').unwrap_or((user, ""));
    format!("{}:{}", percent_decode(user.as_bytes(), false), percent_decode(password.as_bytes(), false))
}

/// Percent-encodes all characters except the unreserved ones of RFC 3986.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    escape(text, |byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~'))
}

/// Percent-encodes the characters that are invalid in a URL path, keeping existing escapes.
fn encode_path(text: &str) -> String {
    escape(text, |byte| {
        byte.is_ascii_graphic() && !matches!(byte, b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'}')
    })
}

fn encode_query(text: &str) -> String {
    escape(text, |byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'<' | b'>'))
}

fn escape(text: &str, plain: impl Fn(u8) -> bool) -> String {
    use fmt::Write as _;
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if plain(byte) {
            out.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(uri: &str) -> StreamAddress {
        StreamAddress::parse(uri).unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn parses_uri_components() {
        for (uri, host, port, stream, header) in [
            ("ws://localhost:8765/trades", "localhost", 8765, "trades", "localhost:8765"),
            ("WS://h", "h", 80, "", "h"),
            ("wss://h/a", "h", 443, "a", "h"),
            ("WSS://h:80/a", "h", 80, "a", "h:80"),
            ("ws://h:443/a", "h", 443, "a", "h:443"),
            ("ws://[::1]:9/a%20b/c", "::1", 9, "a b/c", "[::1]:9"),
            ("ws://[::1]/a", "::1", 80, "a", "[::1]"),
            ("ws://u:p@h:1/é x?z=1", "h", 1, "é x", "h:1"),
            ("ws://h:1?offset=3", "h", 1, "", "h:1"),
        ] {
            let address = address(uri);
            assert_eq!(address.host_and_port(), (host, port), "{uri}");
            assert_eq!(address.stream(), stream, "{uri}");
            assert_eq!(address.host_header(), header, "{uri}");
        }
    }

    #[test]
    fn builds_request_targets() {
        let plain = address("ws://h/trades");
        assert_eq!(plain.subscribe_target(None, None), "/trades");
        assert_eq!(plain.subscribe_target(Some(0), None), "/trades?offset=0");
        assert_eq!(
            plain.subscribe_target(Some(7), Some("{\"a b\":\"é+\"}")),
            "/trades?offset=7&where=%7B%22a%20b%22%3A%22%C3%A9%2B%22%7D"
        );
        assert_eq!(plain.publish_target(None), "/trades?publish");
        assert_eq!(plain.publish_target(Some("en r/1")), "/trades?publish&publisher=en%20r%2F1");
        let full = address("ws://h/é b?offset=5&x=%41 y&where=%7B%7D&publish&publisher=p+q");
        assert_eq!(full.offset.as_deref(), Some("5"));
        assert_eq!(full.filter.as_deref(), Some("{}"));
        assert_eq!(full.publisher.as_deref(), Some("p q"));
        assert_eq!(full.subscribe_target(None, None), "/%C3%A9%20b?x=%41%20y");
    }

    #[test]
    fn display_omits_credentials() {
        let address = address("ws://me%3A:s%20cret@h:1/r?token=9");
        assert_eq!(address.to_string(), "ws://h:1/r");
        assert_eq!(address.authorization().as_deref(), Some("Basic bWU6OnMgY3JldA=="));
        assert_eq!(address.with_token(Some("t".to_owned())).authorization().as_deref(), Some("Bearer t"));
        assert_eq!(self::address("wss://u:p@h/r").to_string(), "wss://h/r");
    }

    #[test]
    fn rejects_invalid_uris() {
        for uri in [
            "",
            "trades",
            "http://h/",
            "wss:/h/",
            "ws://",
            "ws:///x",
            "ws://h:0/",
            "ws://h:70000/",
            "ws://h:x/",
            "ws://h:+1/",
            "ws://[::1/",
            "ws://[::1]x/",
            "ws://a b/",
            "ws://h/#x",
            "ws://[]:1/",
        ] {
            assert!(StreamAddress::parse(uri).is_err(), "{uri}");
        }
    }

    proptest::proptest! {
        #[test]
        fn stream_names_round_trip(name in "\\PC{0,40}") {
            let uri = format!("ws://h/{}", percent_encode(&name));
            proptest::prop_assert_eq!(percent_decode(percent_encode(&name).as_bytes(), true), name.clone());
            proptest::prop_assert_eq!(address(&uri).stream(), name.trim_start_matches('/'));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "(ws://)?\\PC{0,60}") {
            let _ = StreamAddress::parse(&text);
        }
    }
}
