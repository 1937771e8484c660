//! `Origin` and `Host` checks against cross-site request forgery and DNS rebinding
//! (docs/reference/policy-file.md#origins).

use streamcast_proto::{is_loopback_authority, unix_peer_uid};

use super::head::AuthRequestHead;
use super::origin_pattern::{is_open_to_any_site, matches_host, matches_origin, split_authority};

/// Rules for browser requests that come from the broker's configuration, not from its policy.
#[derive(Debug, Clone, Default)]
pub struct CrossSiteRules {
    /// Patterns of allowed origins, in addition to the policy's.
    pub origins: Vec<String>,
    /// Whether a broker without a policy accepts every `Host`.
    pub allows_any_host: bool,
}

impl CrossSiteRules {
    /// Returns false if `Host` is a name that a website could have pointed at this broker. That takes a public DNS name,
    /// so IP addresses, names without a dot and `*.localhost` are accepted, as are the hosts of allowed origins.
    pub(crate) fn allows_host(&self, head: &AuthRequestHead<'_>) -> bool {
        let Some(authority) = head.host.filter(|_| !self.allows_any_host) else { return true };
        let Ok((host, _)) = str::from_utf8(authority).map(split_authority) else { return false };
        host.starts_with('[')
            || host.parse::<std::net::Ipv4Addr>().is_ok()
            || host.rsplit_once('.').is_none_or(|(_, last)| last.eq_ignore_ascii_case("localhost"))
            || self.origins.iter().any(|pattern| matches_host(pattern, host))
    }
}

/// Returns whether the request's `Origin` is absent, matches a pattern in `allowed`, or equals its `Host`. Only browsers
/// send the header, and pages cannot forge it.
#[must_use]
pub(crate) fn is_allowed(head: &AuthRequestHead<'_>, allowed: &[String]) -> bool {
    let Some(origin) = head.origin else { return true };
    // Browsers attach stored Basic credentials to the requests of any page.
    let is_basic =
        head.authorization.and_then(|value| value.get(..5)).is_some_and(|it| it.eq_ignore_ascii_case(b"basic"));
    if is_listed(origin, allowed.iter().filter(|pattern| !(is_basic && is_open_to_any_site(pattern)))) {
        return true;
    }
    let rest = origin.strip_prefix(b"https://").or_else(|| origin.strip_prefix(b"http://"));
    matches!((rest, head.host), (Some(rest), Some(host)) if !rest.is_empty() && rest.eq_ignore_ascii_case(host))
}

/// Returns whether `origin` matches one of `patterns`.
#[must_use]
pub(crate) fn is_listed<'a>(origin: &[u8], patterns: impl IntoIterator<Item = &'a String>) -> bool {
    str::from_utf8(origin).is_ok_and(|origin| patterns.into_iter().any(|pattern| matches_origin(pattern, origin)))
}

/// Returns whether a request originates on this host: it has a loopback or Unix socket peer, no proxy headers and no
/// foreign `Origin`. `Host` must name a loopback address too, which defeats DNS rebinding.
#[must_use]
pub fn is_local_request(head: &AuthRequestHead<'_>) -> bool {
    head.peer.is_some_and(|peer| peer.to_canonical().is_loopback() || unix_peer_uid(peer).is_some())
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
    fn pattern_for_any_site_excludes_basic_credentials() {
        for (pattern, origin) in [("*", "https://a.example"), ("https://*", "https://a.example"), ("null", "null")] {
            for (authorization, allowed) in [(None, true), (Some(&b"Bearer t"[..]), true), (Some(b"BASIC eA=="), false)]
            {
                let head = AuthRequestHead { authorization, ..head(origin, "h") };
                assert_eq!(is_allowed(&head, &[pattern.to_owned()]), allowed, "{pattern} {authorization:?}");
            }
        }
    }

    #[test]
    fn public_dns_names_are_foreign_hosts() {
        let origins = ["https://feed.example", "chrome-extension://*", "null"].map(str::to_owned).to_vec();
        let rules = CrossSiteRules { origins, allows_any_host: false };
        for host in ["localhost:1", "app.localhost", "10.0.0.1:1", "[::ffff:10.0.0.1]:1", "broker", "FEED.example:1"] {
            assert!(rules.allows_host(&head("", host)), "{host}");
        }
        for host in ["evil.example:1", "evil.", "localhost.evil", "127.0.0.1.evil", "feed.example.evil"] {
            assert!(!rules.allows_host(&head("", host)), "{host}");
            assert!(CrossSiteRules { allows_any_host: true, ..rules.clone() }.allows_host(&head("", host)));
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
