//! `Origin` checks against cross-site request forgery: browsers attach stored credentials to requests from other sites
//! (docs/reference/policy-file.md#origins).

use streamcast_proto::is_loopback_authority;

use super::head::AuthRequestHead;

/// Returns whether the request's `Origin` is absent, listed in `allowed`, or equal to its `Host`. Only browsers send
/// the header, and pages cannot forge it.
#[must_use]
pub(crate) fn is_allowed(head: &AuthRequestHead<'_>, allowed: &[String]) -> bool {
    let Some(origin) = head.origin else { return true };
    if is_listed(origin, allowed) {
        return true;
    }
    let rest = origin.strip_prefix(b"https://").or_else(|| origin.strip_prefix(b"http://"));
    matches!((rest, head.host), (Some(rest), Some(host)) if !rest.is_empty() && rest.eq_ignore_ascii_case(host))
}

/// Returns whether `origin` is in `list`, ignoring ASCII case.
#[must_use]
pub(crate) fn is_listed(origin: &[u8], list: &[String]) -> bool {
    list.iter().any(|listed| listed.as_bytes().eq_ignore_ascii_case(origin))
}

/// Returns whether a request originates on this host: it has a loopback peer, no proxy headers and no foreign `Origin`.
/// `Host` must name a loopback address too, which defeats DNS rebinding.
#[must_use]
pub fn is_local_request(head: &AuthRequestHead<'_>) -> bool {
    head.peer.is_some_and(|peer| peer.to_canonical().is_loopback())
        && !head.proxied
        && head.host.is_some_and(|host| str::from_utf8(host).is_ok_and(is_loopback_authority))
        && is_allowed(head, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head<'a>(origin: &'a str, host: &'a str) -> AuthRequestHead<'a> {
        let fields = [("origin", origin.as_bytes()), ("host", host.as_bytes())];
        AuthRequestHead::new("GET", b"/", fields.into_iter().filter(|(_, value)| !value.is_empty()), None)
    }

    #[test]
    fn same_origin_and_listed_origins_are_allowed() {
        let list = ["https://app.example".to_owned()];
        for (origin, host, allowed) in [
            ("", "h:1", true),
            ("http://h:1", "h:1", true),
            ("https://H:1", "h:1", true),
            ("https://app.example", "h:1", true),
            ("https://APP.example", "h:1", true),
            ("https://app.example.evil", "h:1", false),
            ("https://app.example:8443", "h:1", false),
            ("http://app.example", "h:1", false),
            ("http://h", "h:1", false),
            ("null", "h:1", false),
            ("file://", "", false),
            ("http://h:1", "", false),
            ("http://", "h:1", false),
        ] {
            assert_eq!(is_allowed(&head(origin, host), &list), allowed, "{origin} {host}");
        }
    }

    #[test]
    fn local_request_needs_loopback_peer_and_host() {
        for (origin, host, peer, local) in [
            ("", "localhost:8765", "127.0.0.1", true),
            ("", "[::1]:8765", "::1", true),
            ("", "127.0.0.1", "::ffff:127.0.0.1", true),
            ("", "[::ffff:127.0.0.1]:8765", "::ffff:127.0.0.1", true),
            ("", "[::ffff:10.0.0.1]:8765", "127.0.0.1", false),
            ("http://localhost:8765", "localhost:8765", "127.0.0.1", true),
            ("http://evil.example", "localhost:8765", "127.0.0.1", false),
            ("http://rebound.example", "rebound.example", "127.0.0.1", false),
            ("", "rebound.example", "127.0.0.1", false),
            ("", "localhost.evil", "127.0.0.1", false),
            ("", "127.0.0.2:8765", "127.0.0.1", true),
            ("", "127.0.0.1.evil", "127.0.0.1", false),
            ("", "10.0.0.1", "127.0.0.1", false),
            ("", "", "127.0.0.1", false),
            ("", "localhost", "10.0.0.1", false),
        ] {
            let mut head = head(origin, host);
            head.peer = peer.parse().ok();
            assert_eq!(is_local_request(&head), local, "{origin} {host} {peer}");
            head.proxied = true;
            assert!(!is_local_request(&head));
        }
    }
}
