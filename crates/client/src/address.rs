//! Stream URLs, `ws[s]://[user:password@]host[:port]/name[?query]`, and the request targets built from them
//! (docs/reference/protocol.md#urls-and-parameters). On a Unix socket the form is
//! `ws+unix://[user:password@]/path/of/socket:/name[?query]`. The scheme `shm` adds shared memory to that.

use std::fmt;
use std::path::{Path, PathBuf};

use streamcast_proto::{InvalidRange, RangeParams, RangeStart, percent_decode};
use url::{Position, Url, form_urlencoded};

use crate::error::ClientError;

/// Maximum number of rows requested per page of an HTTP read.
pub(crate) const PAGE_ROWS: u32 = 10_000;

const ARROW_PARAMETER: &str = "format=arrow";

const SHARED_MEMORY_PARAMETER: &str = "shared_memory";

/// The way in which a subscriber waits for rows in shared memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RingWait {
    Sleep,
    Spin,
}

/// Reason why a stream URL or broker URL is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum UrlError {
    /// Error: a stream URL has a scheme other than `ws` or `wss`.
    #[error("expected ws:// or wss://")]
    #[diagnostic(code(stream_url_scheme), help("A stream URL looks like ws://127.0.0.1:8765/trades."))]
    StreamScheme,
    /// Error: a broker URL has a scheme other than `http` or `https`.
    #[error("expected http:// or https://")]
    #[diagnostic(code(broker_url_scheme), help("A broker URL looks like http://127.0.0.1:8765."))]
    BrokerScheme,
    /// Error: the URL of a Unix socket has no absolute path, or its stream does not follow `:/`.
    #[error("expected the absolute path of a socket")]
    #[diagnostic(code(url_socket_path), help("Such a URL looks like ws+unix:///run/streamcast.sock:/trades."))]
    SocketPath,
    /// Error: the URL contains `#`, or its password contains an unescaped delimiter.
    #[error("unescaped reserved character")]
    #[diagnostic(
        code(url_reserved_character),
        help("In a password, write / ? # @ as %2F %3F %23 %40. In a stream name or filter, write # as %23.")
    )]
    ReservedCharacter,
    /// The host or port is invalid. Holds the parser's error.
    #[error("{0}")]
    #[diagnostic(code(url_host_or_port))]
    Authority(#[from] url::ParseError),
    /// Error: the WebSocket upgrade URI, including the filter, exceeds 64 KiB. Holds the URI's size in bytes.
    #[error("the request has {0} bytes, the limit is 64 KiB")]
    #[diagnostic(code(url_too_long), help("Split the filter among several subscriptions."))]
    TooLong(usize),
    /// The URL's `since`, `until`, `last` or `snapshot` parameter is invalid.
    #[error("{0}")]
    #[diagnostic(code(url_invalid_range))]
    Range(#[from] InvalidRange),
    /// The URL or token cannot be put in an HTTP request. Holds the HTTP library's error message.
    #[error("{0}")]
    #[diagnostic(code(url_not_sendable))]
    Request(String),
}

/// A parsed `ws://` or `wss://` stream URL. The parameters `offset`, `where`, `publish` and `publisher` are removed
/// from its query.
#[derive(Clone, PartialEq, Eq)]
pub struct StreamAddress {
    /// Scheme, host and port, as the `http://` or `https://` URL of the broker.
    origin: Url,
    /// Unix socket that takes the place of the host and port.
    socket: Option<PathBuf>,
    /// Set if live rows and published frames pass through shared memory.
    pub(crate) shared_memory: Option<RingWait>,
    /// Percent-decoded `user:password`.
    credentials: Option<String>,
    /// Bearer token, which takes precedence over user and password.
    token: Option<String>,
    /// Percent-encoded path below which the broker is served, without a trailing slash. Empty for a stream URL.
    prefix: String,
    /// Percent-encoded path, including the leading slash. Kept outside of [`Url`], which would resolve `.` and `..`
    /// segments and turn backslashes into slashes; all of these are valid in the name of a live-only stream.
    path: String,
    /// Query parameters of the stream URL that the client does not interpret. They are passed on to the broker.
    query: Vec<String>,
    /// Value of the URL's `offset=` parameter.
    pub offset: Option<String>,
    /// Value of the URL's `where=` parameter, as JSON text.
    pub filter: Option<String>,
    /// Value of the URL's `columns=` parameter: the comma-separated fields that a subscriber receives.
    pub columns: Option<String>,
    /// Value of the URL's `format=` parameter. It is not sent to the broker.
    pub format: Option<String>,
    /// The `since`, `until`, `last` and `snapshot` parameters. A subscription with an offset ignores the start.
    pub range: RangeParams,
    /// Whether the stream is known to have an event-time column. `since` then selects rows, and applies beside an offset.
    pub has_event_time: bool,
    /// Whether a read that continues at an offset leaves out backfills.
    pub skips_backfills: bool,
    /// Value of the URL's `publisher=` parameter.
    pub publisher: Option<String>,
}

impl StreamAddress {
    /// Parses a stream URL.
    ///
    /// # Errors
    /// [`ClientError::InvalidUrl`] if `uri` is not a valid `ws://`, `wss://`, `ws+unix://` or `shm://` URL.
    pub fn parse(uri: &str) -> Result<Self, ClientError> {
        let parsed = match uri.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("ws") => Self::parse_after_scheme("http", rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("wss") => Self::parse_after_scheme("https", rest),
            Some((scheme, rest)) if cfg!(unix) && scheme.eq_ignore_ascii_case("ws+unix") => Self::parse_unix(rest),
            Some(("shm", rest)) if cfg!(target_os = "linux") => Self::parse_shared_memory(rest),
            _ => Err(UrlError::StreamScheme),
        };
        parsed.map_err(|reason| invalid_url(uri, reason))
    }

    /// Parses a broker URL, `http[s]://[user:password@]host[:port][/prefix]`.
    pub(crate) fn parse_broker(url: &str) -> Result<Self, ClientError> {
        let parsed = match url.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => Self::parse_after_scheme(scheme, rest),
            Some(("http+unix", rest)) if cfg!(unix) => Self::parse_unix(rest),
            Some(("shm", rest)) if cfg!(target_os = "linux") => Self::parse_shared_memory(rest),
            _ => Err(UrlError::BrokerScheme),
        };
        let address = parsed.map_err(|reason| invalid_url(url, reason))?;
        Ok(Self { prefix: address.path.trim_end_matches('/').to_owned(), path: "/".to_owned(), ..address })
    }

    /// Parses the part of a Unix socket's URL after `://`.
    fn parse_unix(rest: &str) -> Result<Self, UrlError> {
        let (userinfo, rest) = rest.split_at(rest.find('/').ok_or(UrlError::SocketPath)?);
        let (path, target) = rest.split_once(':').unwrap_or((rest, ""));
        if !(userinfo.is_empty() || userinfo.ends_with('@')) || !(target.is_empty() || target.starts_with('/')) {
            return Err(UrlError::SocketPath);
        }
        let address = Self::parse_after_scheme("http", &format!("{userinfo}localhost{target}"))?;
        Ok(address.with_socket(Path::new(&percent_decode(path.as_bytes(), false))))
    }

    /// Parses the part after `shm://`. The parameter `busy_poll` is for the client.
    fn parse_shared_memory(rest: &str) -> Result<Self, UrlError> {
        let has_stream = |before: &str| before.find('/').is_some_and(|start| before[start..].contains(':'));
        let mut address = match rest.split_once('?') {
            Some((socket, query)) if !has_stream(socket) => Self::parse_unix(&format!("{socket}:/?{query}"))?,
            _ => Self::parse_unix(rest)?,
        };
        let spins = address.query.extract_if(.., |parameter| parameter == "busy_poll").count() > 0;
        address.shared_memory = Some(if spins { RingWait::Spin } else { RingWait::Sleep });
        Ok(address)
    }

    /// Connects to the Unix socket at `path` instead of the host and port.
    pub(crate) fn with_socket(self, path: &Path) -> Self {
        Self { socket: Some(path.to_owned()), ..self }
    }

    /// Returns the path of the Unix socket to connect to, if the broker is not reached over TCP.
    #[must_use]
    pub fn unix_socket(&self) -> Option<&Path> {
        self.socket.as_deref()
    }

    /// Parses the part of a URL after `://`. `scheme` is `http` or `https`.
    fn parse_after_scheme(scheme: &str, rest: &str) -> Result<Self, UrlError> {
        if rest.contains('#') {
            return Err(UrlError::ReservedCharacter);
        }
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        // Split off `user:password` by hand, because the `url` crate would take a backslash in the password for the
        // start of the path.
        let (userinfo, server) =
            authority.rsplit_once('@').map_or((None, authority), |(user, server)| (Some(user), server));
        let origin = parse_origin(scheme, server).map_err(|error| {
            if userinfo.is_none() && target.contains('@') { UrlError::ReservedCharacter } else { error.into() }
        })?;
        let mut address = Self {
            origin,
            socket: None,
            shared_memory: None,
            credentials: userinfo.map(decode_credentials),
            token: None,
            prefix: String::new(),
            path: if path.is_empty() { "/".to_owned() } else { encode_path(path) },
            query: Vec::new(),
            offset: None,
            filter: None,
            columns: None,
            format: None,
            range: RangeParams::default(),
            has_event_time: false,
            skips_backfills: false,
            publisher: None,
        };
        let mut range = Vec::new();
        for segment in query.split('&') {
            let Some((key, value)) = form_urlencoded::parse(segment.as_bytes()).next() else { continue };
            match &*key {
                "offset" => address.offset = Some(value.into_owned()),
                "where" => address.filter = Some(value.into_owned()),
                "columns" => address.columns = Some(value.into_owned()),
                "format" => address.format = Some(value.into_owned()),
                "publisher" => address.publisher = Some(value.into_owned()),
                "publish" => {}
                name if RangeParams::NAMES.contains(&name) => range.push((key, value)),
                _ => address.query.push(encode_query(segment)),
            }
        }
        let get = |name: &str| range.iter().rfind(|(key, _)| key == name).map(|(_, value)| &**value);
        address.range = RangeParams::parse(get, address.offset.is_some())?;
        Ok(address)
    }

    /// Returns whether connections use TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.origin.scheme() == "https"
    }

    /// Sets a bearer token, which is sent instead of the URL's user and password.
    #[must_use]
    pub fn with_token(self, token: Option<String>) -> Self {
        Self { token, ..self }
    }

    /// Sets the user and password for HTTP Basic authentication.
    pub(crate) fn with_password(self, user: &str, password: &str) -> Self {
        Self { credentials: Some(format!("{user}:{password}")), ..self }
    }

    /// Returns the address of the stream `name` on the same broker.
    pub(crate) fn for_stream(&self, name: &str) -> Self {
        Self { path: format!("/{}", percent_encode(name)), ..self.clone() }
    }

    /// Returns the name of a stream in the inbox and outbox tables. As in the Python client, it includes the prefix.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(crate) fn name_in_store(&self, stream: &str) -> String {
        format!("{}/{stream}", self.prefix).trim_start_matches('/').to_owned()
    }

    /// Asks the broker for Arrow batches instead of JSON rows.
    #[cfg(feature = "arrow")]
    pub(crate) fn request_arrow(&mut self) {
        self.query.push(ARROW_PARAMETER.to_owned());
    }

    /// Returns whether the broker is asked for Arrow batches.
    pub(crate) fn is_arrow_requested(&self) -> bool {
        self.query.iter().any(|parameter| parameter == ARROW_PARAMETER)
    }

    /// Returns the host and port to connect to. An IPv6 address has no brackets.
    #[must_use]
    pub fn host_and_port(&self) -> (&str, u16) {
        // An HTTP URL always has a host and a known default port, so neither `unwrap_or_default` falls back.
        let host = self.origin.host_str().unwrap_or_default().trim_matches(['[', ']']);
        (host, self.origin.port_or_known_default().unwrap_or_default())
    }

    /// Returns `host:port` for error messages, including a default port, or the Unix socket's path.
    pub(crate) fn authority(&self) -> String {
        if let Some(path) = &self.socket {
            return path.display().to_string();
        }
        format!("{}:{}", self.origin.host_str().unwrap_or_default(), self.host_and_port().1)
    }

    /// Returns the broker's HTTP URL for `target`, an absolute path with an optional query.
    pub(crate) fn http_url(&self, target: &str) -> Result<Url, ClientError> {
        let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
        // Only durable streams are read over HTTP, and their names have no slash. So in a stream URL, whatever precedes
        // the last segment is the path below which a proxy serves the broker.
        let parent = self.path.rsplit_once('/').map_or("", |(parent, _)| parent.trim_end_matches('/'));
        let path = &format!("{}{parent}{path}", self.prefix);
        // Reject `.` and `..` path segments, even escaped ones. The `url` crate would resolve them, so a request for
        // `/streams/./desired` would wrongly address a stream named `desired`.
        if path.split('/').any(|segment| matches!(&*percent_decode(segment.as_bytes(), false), "." | "..")) {
            return Err(ClientError::DotSegment(path.to_owned()));
        }
        let mut url = self.origin.clone();
        url.set_path(path);
        url.set_query(query);
        Ok(url)
    }

    /// Returns the stream name, percent-decoded as the broker does.
    #[must_use]
    pub fn stream(&self) -> String {
        percent_decode(self.path.as_bytes(), false).trim_start_matches('/').to_owned()
    }

    /// Returns the value for the `Host` header.
    #[must_use]
    pub fn host_header(&self) -> &str {
        &self.origin[Position::BeforeHost..Position::AfterPort]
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
        let range = if offset.is_some() { self.continued_range() } else { self.range };
        let offset = offset.map(|offset| format!("offset={offset}"));
        let filter = filter.map(|filter| format!("where={}", percent_encode(filter)));
        self.target(
            [offset, filter, self.columns_parameter(), self.backfills_parameter()]
                .into_iter()
                .chain(range.query().map(Some)),
        )
    }

    /// Builds the request target of a multiplexed connection to the broker.
    pub(crate) fn multiplex_target(&self) -> String {
        let shared_memory = self.shared_memory.map(|_| format!("&{SHARED_MEMORY_PARAMETER}"));
        format!("{}/?multiplex{}", self.prefix, shared_memory.unwrap_or_default())
    }

    /// Returns the range parameters that still apply when a read continues at an offset.
    pub(crate) fn continued_range(&self) -> RangeParams {
        let since = self.range.since().filter(|_| self.has_event_time);
        RangeParams { start: since.map(RangeStart::Since), ..self.range }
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

    /// Returns the `columns=` query parameter, if the address has one.
    pub(crate) fn columns_parameter(&self) -> Option<String> {
        self.columns.as_ref().map(|columns| format!("columns={}", percent_encode(columns)))
    }

    /// Returns the `backfills=` query parameter, if one is needed.
    pub(crate) fn backfills_parameter(&self) -> Option<String> {
        self.skips_backfills.then(|| "backfills=false".to_owned())
    }

    fn target(&self, added: impl IntoIterator<Item = Option<String>>) -> String {
        let added = added.into_iter().chain([self.shared_memory.map(|_| SHARED_MEMORY_PARAMETER.to_owned())]);
        let parts: Vec<String> = self.query.iter().cloned().chain(added.flatten()).collect();
        let separator = if parts.is_empty() { "" } else { "?" };
        format!("{}{}{separator}{}", self.prefix, self.path, parts.join("&"))
    }
}

impl fmt::Debug for StreamAddress {
    /// Omits the credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StreamAddress").field(&self.to_string()).finish()
    }
}

impl fmt::Display for StreamAddress {
    /// Formats the URL without credentials and query, for use in messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(socket) = &self.socket {
            let scheme = if self.shared_memory.is_some() { "shm" } else { "ws+unix" };
            return write!(f, "{scheme}://{}:{}{}", socket.display(), self.prefix, self.path);
        }
        let scheme = if self.is_secure() { "wss" } else { "ws" };
        write!(f, "{scheme}://{}{}{}", self.host_header(), self.prefix, self.path)
    }
}

/// Parses `host[:port]` into the URL of a broker.
fn parse_origin(scheme: &str, server: &str) -> Result<Url, url::ParseError> {
    // Reject input that the `url` crate would silently repair: it drops whitespace, ends the host at a backslash and
    // allows an empty port.
    if !server.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\') {
        return Err(url::ParseError::InvalidDomainCharacter);
    }
    let origin = Url::parse(&format!("{scheme}://{server}"))?;
    if server.ends_with(':') || origin.port() == Some(0) {
        return Err(url::ParseError::InvalidPort);
    }
    Ok(origin)
}

fn invalid_url(uri: &str, reason: UrlError) -> ClientError {
    ClientError::InvalidUrl { uri: redact_credentials(uri), reason }
}

/// Redacts everything before the last `@` of a URL for an error message. The URL may be unparsable precisely because of
/// its password.
fn redact_credentials(uri: &str) -> String {
    let Some((before, rest)) = uri.rsplit_once('@') else { return uri.to_owned() };
    match before.split_once("://") {
        Some((scheme, _)) if !scheme.contains(':') => format!("{scheme}://…@{rest}"),
        _ => format!("…@{rest}"),
    }
}

fn decode_credentials(userinfo: &str) -> String {
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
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

fn escape(text: &str, is_literal: impl Fn(u8) -> bool) -> String {
    use fmt::Write as _;
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if is_literal(byte) {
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

    #[test]
    fn unix_socket_urls_name_a_path_and_a_stream() {
        let address = StreamAddress::parse("ws+unix://u:p@/run/a%3Ab.sock:/t:1?offset=3").expect("an address");
        assert_eq!(address.unix_socket(), Some(Path::new("/run/a:b.sock")));
        assert_eq!((address.stream().as_str(), address.offset.as_deref()), ("t:1", Some("3")));
        assert_eq!((address.host_header(), address.credentials.as_deref()), ("localhost", Some("u:p")));
        let broker = StreamAddress::parse_broker("http+unix:///run/s").expect("an address");
        assert_eq!(broker.for_stream("t").to_string(), "ws+unix:///run/s:/t");
        for url in ["ws+unix://", "ws+unix://run/s:/t", "ws+unix:///run/s:80/t"] {
            let error = StreamAddress::parse(url).expect_err(url);
            assert!(matches!(error, ClientError::InvalidUrl { reason: UrlError::SocketPath, .. }), "{error}");
        }
    }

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
    fn stream_names_and_passwords_are_not_normalized() {
        for (path, target) in [("/a/../b", "/a/../b"), ("/.", "/."), ("/%2e%2E", "/%2e%2E"), ("/a\\b\tc", "/a%5Cb%09c")]
        {
            assert_eq!(address(&format!("ws://h{path}")).subscribe_target(None, None), target);
        }
        let address = address("ws://u:1\\2@h/r");
        assert_eq!((address.host_and_port(), address.credentials.as_deref()), (("h", 80), Some("u:1\\2")));
    }

    #[test]
    fn http_urls_keep_escapes_and_reject_dot_segments() {
        let address = address("wss://u:p@h:1/r");
        assert_eq!(address.http_url("/s/a%2Fb..?w=%7B..%7D").unwrap().as_str(), "https://h:1/s/a%2Fb..?w=%7B..%7D");
        for target in ["/s/./desired", "/s/..", "/s/%2e%2E?x=1"] {
            assert!(matches!(address.http_url(target), Err(ClientError::DotSegment(_))), "{target}");
        }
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
            "ws://h:/",
            "ws://h\\x/",
            "ws://h\tx/",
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
