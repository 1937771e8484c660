//! Paths as routes know them: `/%73tats` is `/stats` (RFC 3986 section 6.2.2.2).

use axum::http::Uri;

/// Takes the escapes off letters, digits, `-`, `.`, `_` and `~` in the path, which mean the same with and without.
/// Everything else stays as it was sent, so that names can still be decoded once.
pub fn make_plain(uri: &mut Uri) {
    let Some(path) = unescaped(uri.path()) else { return };
    let target = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path,
    };
    let mut parts = uri.clone().into_parts();
    if let Ok(target) = target.parse() {
        parts.path_and_query = Some(target);
    }
    if let Ok(plain) = Uri::from_parts(parts) {
        *uri = plain;
    }
}

/// The plain form of a path, unless it has it, or has a `%` that is no escape: what follows must not become one.
fn unescaped(path: &str) -> Option<String> {
    let mut pieces = path.split('%');
    let mut out = pieces.next()?.to_owned();
    let mut changed = false;
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
        let char = char::from(u8::from_str_radix(digits, 16).ok()?);
        if char.is_ascii_alphanumeric() || "-._~".contains(char) {
            out.push(char);
            out.push_str(&piece[2..]);
            changed = true;
        } else {
            out.push('%');
            out.push_str(piece);
        }
    }
    changed.then_some(out)
}

#[cfg(test)]
mod tests {
    use streamcast_proto::wire::target::decode;

    use super::*;

    #[test]
    fn only_escapes_that_need_not_be_go() {
        for (sent, plain) in [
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
            let mut uri: Uri = sent.parse().expect("a target");
            make_plain(&mut uri);
            assert_eq!(uri, plain, "{sent}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_plain_path_means_the_same_and_stays(path in "([/a5é%]|%[0-7c][0-9a-fA-F]|%25){0,8}") {
            if let Some(plain) = unescaped(&path) {
                assert_eq!(decode(plain.as_bytes(), false), decode(path.as_bytes(), false));
                assert_eq!(unescaped(&plain), None);
            }
        }
    }
}
