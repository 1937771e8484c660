//! Patterns for allowed web origins (docs/reference/policy-file.md#origins).

/// The scheme, host and port of a serialized origin (RFC 6454 section 6.2) or of a pattern.
#[derive(Clone, Copy)]
struct OriginParts<'a> {
    scheme: &'a str,
    host: &'a str,
    port: Option<&'a str>,
}

impl<'a> OriginParts<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, authority) = text.split_once("://")?;
        let (host, port) = split_authority(authority);
        let consists_of =
            |text: &str, others: &[u8]| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte));
        let is_port = |port: &str| port == "*" || port.parse::<u16>().is_ok();
        let is_valid = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && consists_of(scheme, b"+-.")
            && consists_of(host, if host.starts_with('[') { b"[]:." } else { b"-._*" })
            && (!host.is_empty() || scheme == "file")
            && port.is_none_or(is_port);
        is_valid.then_some(Self { scheme, host, port })
    }

    /// Parses a pattern. A wildcard must be followed by a whole domain, so that `*example.com` cannot match
    /// `evilexample.com`.
    fn parse_pattern(text: &'a str) -> Option<Self> {
        Self::parse(text).filter(|parts| match parts.host.split_once('*') {
            None | Some(("", "")) => true,
            Some((before, after)) => {
                !before.contains('.') && after.starts_with(['.', '-']) && after.contains('.') && !after.contains('*')
            }
        })
    }

    fn matches_host(self, host: &str) -> bool {
        let (pattern, host) = (self.host.to_ascii_lowercase(), host.to_ascii_lowercase());
        let Some((before, after)) = pattern.split_once('*') else { return pattern == host };
        // A wildcard that is only part of a label matches within that label.
        let spans_labels = before.is_empty() && !after.starts_with('-');
        let matched = host.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
        matched.is_some_and(|matched| !matched.is_empty() && (spans_labels || !matched.contains('.')))
    }
}

/// Splits `HOST[:PORT]`, where the host may be an IPv6 address in brackets.
pub(super) fn split_authority(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    }
}

/// Returns whether `text` is `*`, `null` or `SCHEME://HOST[:PORT]`, where the port and the host's first label may
/// contain a `*`.
#[must_use]
pub fn is_origin_pattern(text: &str) -> bool {
    matches!(text, "*" | "null") || OriginParts::parse_pattern(text).is_some()
}

/// Returns whether `pattern` matches the value of an `Origin` header, ignoring ASCII case.
pub(super) fn matches_origin(pattern: &str, origin: &str) -> bool {
    match pattern {
        "*" => true,
        // Some browsers send `file://` instead of `null` for a local file.
        "null" => matches!(origin, "null" | "file://"),
        _ => OriginParts::parse_pattern(pattern).zip(OriginParts::parse(origin)).is_some_and(|(pattern, origin)| {
            pattern.scheme.eq_ignore_ascii_case(origin.scheme)
                && pattern.matches_host(origin.host)
                && (pattern.port == Some("*") || pattern.port == origin.port)
        }),
    }
}

/// Returns whether `pattern` matches an origin on `host`.
pub(super) fn matches_host(pattern: &str, host: &str) -> bool {
    let is_web = |parts: &OriginParts<'_>| matches!(parts.scheme, "http" | "https");
    pattern == "*" || OriginParts::parse_pattern(pattern).filter(is_web).is_some_and(|parts| parts.matches_host(host))
}

/// Returns whether every website can send an origin that matches `pattern`. A sandboxed frame sends `null`.
pub(super) fn is_open_to_any_site(pattern: &str) -> bool {
    matches!(pattern, "*" | "null") || OriginParts::parse(pattern).is_some_and(|parts| parts.host == "*")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_labels_ports_and_schemes() {
        for (pattern, origin, expected) in [
            ("*", "null", true),
            ("null", "null", true),
            ("null", "https://null", false),
            ("capacitor://localhost", "capacitor://localhost", true),
            ("capacitor://localhost", "http://localhost", false),
            ("chrome-extension://*", "chrome-extension://abc", true),
            ("https://*.app.example", "https://a.B.APP.example", true),
            ("https://*.app.example", "https://app.example", false),
            ("https://*.app.example", "https://evilapp.example", false),
            ("https://*.app.example", "https://a.app.example.evil", false),
            ("https://*.app.example", "https://evil/.app.example", false),
            ("https://*.app.example", "https://a.app.example:8443", false),
            ("https://pr-*.app.example", "https://pr-7.app.example", true),
            ("https://pr-*.app.example", "https://pr-7.other.app.example", false),
            ("http://localhost:*", "http://localhost:5173", true),
            ("http://localhost:*", "http://localhost", true),
            ("http://localhost:*", "http://localhost.evil:1", false),
            ("http://[::1]:*", "http://[::1]:3000", true),
        ] {
            assert!(is_origin_pattern(pattern), "{pattern}");
            assert_eq!(matches_origin(pattern, origin), expected, "{pattern} {origin}");
        }
    }

    #[test]
    fn ambiguous_patterns_are_invalid() {
        for host in ["", "*app.example", "app.*", "app.*.example", "*.*.example", "a/", "a:8*", "a,b", "u@a"] {
            assert!(!is_origin_pattern(&format!("https://{host}")), "{host}");
        }
        assert!(!is_origin_pattern("app.example") && !is_origin_pattern("*://app.example"));
    }
}
