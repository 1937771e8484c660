//! Removes secrets from error messages and log lines, which quote their input.

use std::borrow::Cow;

/// A query parameter holds a secret if its name contains one of these.
const SECRET_PARAMETERS: [&str; 8] = ["pass", "pwd", "secret", "token", "ticket", "key", "sig", "credential"];

/// Placeholders in help texts, which look like secrets.
const PLACEHOLDERS: [&str; 3] = ["USER:PASSWORD", "[USER:PASSWORD", "sck_ID_SECRET"];

/// Replaces each secret in `text` with `…`: the user and password of a URL, a query parameter such as `token`, an API
/// key, or an Argon2 hash.
///
/// A URL is often quoted because it is malformed, so this parses none, and rather removes too much than too little.
///
/// ```
/// use streamcast_proto::redact_secrets;
///
/// assert_eq!(redact_secrets("cannot open https://ann:p@ss/word@host/a"), "cannot open https://…@host/a");
/// assert_eq!(redact_secrets("cannot open s3://bucket/a@b"), "cannot open s3://bucket/a@b");
/// ```
#[must_use]
pub fn redact_secrets(text: &str) -> Cow<'_, str> {
    let mut secrets: Vec<_> = url_credentials(text)
        .chain(bare_credentials(text))
        .chain(secret_parameters(text))
        .chain(keys_and_hashes(text))
        .filter(|secret| !secret.is_empty() && !PLACEHOLDERS.contains(secret))
        .map(|secret| {
            let start = secret.as_ptr().addr() - text.as_ptr().addr();
            start..start + secret.len()
        })
        .collect();
    if secrets.is_empty() {
        return text.into();
    }
    secrets.sort_by_key(|secret| secret.start);
    let mut redacted = String::new();
    let mut copied = 0;
    for secret in secrets {
        if secret.start >= copied {
            redacted.push_str(&text[copied..secret.start]);
            redacted.push('…');
        }
        copied = copied.max(secret.end);
    }
    (redacted + &text[copied..]).into()
}

/// Returns the part of `text` before the first character that satisfies `is_end`.
fn before(text: &str, is_end: impl Fn(char) -> bool) -> &str {
    text.split(is_end).next().unwrap_or_default()
}

/// Finds `user:password` in `scheme://user:password@host`. The password may contain any character.
fn url_credentials(text: &str) -> impl Iterator<Item = &str> {
    // Each part ends where the next URL begins.
    text.split("://").skip(1).filter_map(|rest| Some(&rest[..userinfo_length(rest)?]))
}

/// Returns the length of the credentials at the start of `rest`, which follows a URL's scheme.
fn userinfo_length(rest: &str) -> Option<usize> {
    let word = before(rest, char::is_whitespace);
    let authority = before(word, |c| c == '/');
    let may_have_spaces = authority.split_once(':').is_some_and(|(user, after_colon)| {
        let port = before(after_colon, |c| !c.is_alphanumeric());
        let is_port = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        !after_colon.is_empty() && !is_port && !user.starts_with('[')
    });
    match may_have_spaces {
        true => before(rest, |c| c == '\n').rfind('@'),
        false if authority.contains([':', '@']) => word.rfind('@'),
        false => None,
    }
}

/// Finds `user:password` in `user:password@host`, a URL that lacks its scheme.
fn bare_credentials(text: &str) -> impl Iterator<Item = &str> {
    text.split_whitespace().filter(|word| !word.contains("://")).filter_map(|word| {
        let credentials = &word[..word.rfind('@')?];
        let (user, _) = credentials.split_once(':')?;
        let user_at = user.rfind(['"', '\'', '`', '=']).map_or(0, |quote| quote + 1);
        Some(&credentials[user_at..])
    })
}

fn is_value_end(character: char) -> bool {
    character.is_whitespace() || matches!(character, '"' | '\'' | '`' | '\\')
}

/// Finds the values of query parameters such as `?token=…`.
fn secret_parameters(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices(['?', '&']).filter_map(|(at, _)| {
        let parameter = before(&text[at + 1..], |c| is_value_end(c) || matches!(c, '?' | '&'));
        let (name, value) = parameter.split_once('=')?;
        let lower_case = name.to_ascii_lowercase();
        let is_secret = SECRET_PARAMETERS.iter().any(|word| lower_case.contains(word));
        is_secret.then_some(value)
    })
}

/// Finds API keys, `sck_ID_SECRET`, and Argon2 hashes.
fn keys_and_hashes(text: &str) -> impl Iterator<Item = &str> {
    let keys = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'));
    let keys = keys.filter(|word| word.strip_prefix("sck_").is_some_and(|rest| rest.contains('_')));
    let hashes = text.split(is_value_end).filter_map(|word| Some(&word[word.find("$argon2")?..]));
    keys.chain(hashes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn secrets_are_removed() {
        for (text, redacted) in [
            ("at https://ann:pw@h/t: refused", "at https://…@h/t: refused"),
            ("s3://AKIA:a/b+c@bucket/t", "s3://…@bucket/t"),
            ("https://token@h and ws://:pw@h:1/r", "https://…@h and ws://…@h:1/r"),
            (r#""ws://ann:two "words"@h/r" is bad"#, r#""ws://…@h/r" is bad"#),
            ("location \"ann:pw@h/t\" is bad", "location \"…@h/t\" is bad"),
            ("https://h/t?a=1&X-Amz-Signature=f0&password=é b", "https://h/t?a=1&X-Amz-Signature=…&password=… b"),
            ("ws://ann:sck_1_s@h?token=sck_1_s", "ws://…@h?token=…"),
            ("string \"ops:$argon2id$v=19$x\", `sck_0a_b-c`", "string \"ops:…\", `…`"),
        ] {
            assert_eq!(redact_secrets(text), redacted);
        }
    }

    #[test]
    fn other_text_is_kept() {
        for text in [
            "s3://bucket: denied for ann@example.com",
            "http://[::1]:8765/a and http://h:1 refuse ann@example.com",
            "file:///a:b@c and ws://h/r?offset=1",
            "use ws://USER:PASSWORD@HOST, not sck_ID_SECRET or `sck_`",
        ] {
            assert!(matches!(redact_secrets(text), Cow::Borrowed(_)), "{text}");
        }
    }

    proptest! {
        #[test]
        fn password_of_any_characters_is_removed(start in "[a-z]", rest in "[ -9;-~é]{0,12}") {
            let text = format!("bad URL `https://ann:{start}{rest}ZQZ@host/a`: try again");
            prop_assert!(!redact_secrets(&text).contains("ZQZ"), "{}", redact_secrets(&text));
        }
    }
}
