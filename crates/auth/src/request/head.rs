//! The parts of an HTTP request that authentication uses.

use std::net::IpAddr;

/// Borrowed, unvalidated view of the request line and the headers relevant to authentication.
#[derive(Clone, Copy, Default)]
pub struct AuthRequestHead<'a> {
    /// HTTP method of the request.
    pub method: &'a str,
    /// Raw request target: path and query, still percent-encoded.
    pub target: &'a [u8],
    /// Value of the `Authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// Value of the `Origin` header, which browsers send.
    pub origin: Option<&'a [u8]>,
    /// Value of the `Host` header.
    pub host: Option<&'a [u8]>,
    /// Values of the last eight `X-Forwarded-For` headers, last first; unused elements are empty. Some proxies add a
    /// header instead of extending the existing one.
    pub forwarded_for: [&'a [u8]; 8],
    /// Whether a header such as `Forwarded` or `Via` shows that the request passed through a proxy.
    pub proxied: bool,
    /// Whether the request is handled as a WebSocket upgrade. Set by the caller.
    pub for_websocket: bool,
    /// Whether the request asks for server-sent events. Set by the caller. Tickets are accepted only for these and for
    /// WebSockets.
    pub for_event_stream: bool,
    /// Whether the request comes directly from the broker's own user or root, who may manage a broker without a policy.
    /// Set by the caller.
    pub is_operator: bool,
    /// Whether the request is being authenticated again after its credential was verified in the background. It then
    /// does not queue a second time behind the client's other password attempts.
    pub is_reattempt: bool,
    /// Whether `Authorization`, `Origin` or `Host` occurs more than once.
    pub has_duplicate_header: bool,
    /// IP address of the TCP peer, if known.
    pub peer: Option<IpAddr>,
}

impl<'a> AuthRequestHead<'a> {
    /// Collects the relevant headers of a request. `headers` must be in the order received.
    #[must_use]
    pub fn new(
        method: &'a str,
        target: &'a [u8],
        headers: impl Iterator<Item = (&'a str, &'a [u8])>,
        peer: Option<IpAddr>,
    ) -> Self {
        let mut head = Self { method, target, peer, ..Self::default() };
        for (name, value) in headers {
            let value = value.trim_ascii();
            let slot = match name.len() {
                13 if name.eq_ignore_ascii_case("authorization") => &mut head.authorization,
                6 if name.eq_ignore_ascii_case("origin") => &mut head.origin,
                4 if name.eq_ignore_ascii_case("host") => &mut head.host,
                _ => {
                    head.proxied |= is_proxy_header(name);
                    if name.eq_ignore_ascii_case("x-forwarded-for") {
                        head.forwarded_for.rotate_right(1);
                        head.forwarded_for[0] = value;
                    }
                    continue;
                }
            };
            head.has_duplicate_header |= slot.replace(value).is_some();
        }
        head
    }
}

/// Returns whether `name` is a header that proxies add.
fn is_proxy_header(name: &str) -> bool {
    name.get(..12).is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-forwarded-"))
        || ["forwarded", "via", "x-real-ip"].iter().any(|known| name.eq_ignore_ascii_case(known))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_case_insensitive_and_duplicates_detected() {
        let headers =
            [("AUTHORIZATION", &b" Basic eA== "[..]), ("Host", b"h"), ("X-Forwarded-For", b"1"), ("other", b"")];
        let head = AuthRequestHead::new("GET", b"/r", headers.into_iter(), None);
        assert_eq!(
            (head.authorization, head.host, head.forwarded_for[0]),
            (Some(&b"Basic eA=="[..]), Some(&b"h"[..]), &b"1"[..])
        );
        assert!(!head.has_duplicate_header && head.origin.is_none());
        let twice = headers.into_iter().chain([("authorization", &b"Basic eQ=="[..])]);
        assert!(AuthRequestHead::new("GET", b"/r", twice, None).has_duplicate_header);
        let forwarded = [("x-forwarded-for", &b"1"[..]), ("x-forwarded-for", b"2")];
        assert_eq!(AuthRequestHead::new("GET", b"/", forwarded.into_iter(), None).forwarded_for[..2], [b"2", b"1"]);
    }

    #[test]
    fn proxy_headers_are_detected() {
        for (name, proxied) in [
            ("X-Forwarded-For", true),
            ("x-forwarded-host", true),
            ("Forwarded", true),
            ("VIA", true),
            ("X-Real-IP", true),
            ("Host", false),
            ("X-Forwarded", false),
            ("Viable", false),
        ] {
            let head = AuthRequestHead::new("GET", b"/", [(name, &b"x"[..])].into_iter(), None);
            assert_eq!(head.proxied, proxied, "{name}");
        }
    }
}
