//! Normalizes percent-encoding in request paths before routing: `/%73tats` is `/stats` (RFC 3986 section 6.2.2.2).

use axum::http::Uri;

/// Decodes escaped letters, digits, `-`, `.`, `_` and `~` in the path. All other escapes are kept, so that stream names
/// are decoded exactly once later.
pub(crate) fn normalize_path(uri: &mut Uri) {
    let Some(path) = unescaped(uri.path()) else { return };
    let target = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path,
    };
    let mut parts = uri.clone().into_parts();
    if let Ok(target) = target.parse() {
        parts.path_and_query = Some(target);
    }
    if let Ok(normalized) = Uri::from_parts(parts) {
        *uri = normalized;
    }
}

/// Returns the normalized path, or `None` if nothing changes. Also `None` for a malformed escape, as decoding after it
/// could form a new escape.
fn unescaped(path: &str) -> Option<String> {
    let mut segments = path.split('%');
    let mut out = segments.next()?.to_owned();
    let mut changed = false;
    for segment in segments {
        let digits = segment.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
        let char = char::from(u8::from_str_radix(digits, 16).ok()?);
        if char.is_ascii_alphanumeric() || "-._~".contains(char) {
            out.push(char);
            out.push_str(&segment[2..]);
            changed = true;
        } else {
            out.push('%');
            out.push_str(segment);
        }
    }
    changed.then_some(out)
}

#[cfg(test)]
mod tests {
    use streamcast_proto::percent_decode;

    use super::*;

    #[test]
    fn only_unreserved_characters_are_decoded() {
        for (sent, normalized) in [
            ("/%73tats", "/stats"),
            ("/%73%74ats?x=%73", "/stats?x=%73"),
            ("/%7E%2d%5F%2E", "/~-_."),
            ("/%2573tats", "/%2573tats"),
            ("/a%2Fb%3F%25%20%C3%A9", "/a%2Fb%3F%25%20%C3%A9"),
            ("/%", "/%"),
            ("/%7", "/%7"),
            ("/%+7%zz", "/%+7%zz"),
            ("/%2%373", "/%2%373"),
            ("/%%36%31", "/%%36%31"),
            ("*", "*"),
            ("http://x:1/%61", "http://x:1/a"),
        ] {
            let mut uri: Uri = sent.parse().expect("a request target");
            normalize_path(&mut uri);
            assert_eq!(uri, normalized, "{sent}");
        }
    }

    proptest::proptest! {
        #[test]
        fn normalization_preserves_meaning_and_is_idempotent(path in "([/a5é%]|%[0-7c][0-9a-fA-F]|%25){0,8}") {
            if let Some(normalized) = unescaped(&path) {
                assert_eq!(percent_decode(normalized.as_bytes(), false), percent_decode(path.as_bytes(), false));
                assert_eq!(unescaped(&normalized), None);
            }
        }
    }
}
