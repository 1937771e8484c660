//! Deserialization of untrusted JSON with serde_json.
//!
//! serde_json reserves one object key: `Value` treats an object that starts with it as JSON embedded in a string,
//! and parses that string with a fresh recursion limit. Nesting such strings overflows the stack and aborts the
//! process. Untrusted input must therefore go through [`deserialize`] unless the target type contains no `Value`.

use serde::de::{Deserialize, Error as _};

/// Object key that serde_json reserves for its `RawValue` implementation.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// Deserializes untrusted JSON like [`serde_json::from_slice`], guarding against a stack overflow through
/// [`RESERVED_KEY`].
///
/// # Errors
/// Any serde_json error, or an error if the first key of an object is [`RESERVED_KEY`].
#[expect(clippy::disallowed_methods, reason = "this is the guarded wrapper")]
pub fn deserialize<'t, T: Deserialize<'t>>(text: &'t (impl AsRef<[u8]> + ?Sized)) -> serde_json::Result<T> {
    let text = text.as_ref();
    if memchr::memchr_iter(b'{', text).any(|at| strip_reserved_key(text[at + 1..].trim_ascii_start()).is_some()) {
        return Err(serde_json::Error::custom(format_args!("the key {RESERVED_KEY:?} is reserved")));
    }
    serde_json::from_slice(text)
}

/// Strips the quoted [`RESERVED_KEY`] from the start of `text`, also recognizing characters written as `\u00XX`.
fn strip_reserved_key(text: &[u8]) -> Option<&[u8]> {
    RESERVED_KEY.bytes().try_fold(text.strip_prefix(b"\"")?, strip_char)?.strip_prefix(b"\"")
}

fn strip_char(text: &[u8], letter: u8) -> Option<&[u8]> {
    let [b'\\', b'u', b'0', b'0', high, low, rest @ ..] = text else { return text.strip_prefix(&[letter]) };
    let digit = |digit: &u8| char::from(*digit).to_digit(16);
    (digit(high)? * 16 + digit(low)? == u32::from(letter)).then_some(rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn reserved_key_is_allowed_except_as_first_key() {
        let inside = json!({RESERVED_KEY: "1"}).to_string();
        for value in [
            json!({"a": RESERVED_KEY, RESERVED_KEY: [RESERVED_KEY]}),
            json!({format!("{RESERVED_KEY}s"): 1}),
            json!({format!("{{\"{RESERVED_KEY}"): inside}),
        ] {
            assert_eq!(deserialize::<Value>(&value.to_string()).expect("JSON"), value);
        }
    }

    proptest! {
        #[test]
        fn reserved_key_is_rejected_with_any_escaping(ways in prop::collection::vec(0..3_u8, RESERVED_KEY.len()), space in "[ \t\r\n]{0,3}") {
            let spell = |(letter, way): (u8, u8)| match way {
                0 => char::from(letter).to_string(),
                1 => format!("\\u{letter:04x}"),
                _ => format!("\\u{letter:04X}"),
            };
            let key: String = RESERVED_KEY.bytes().zip(ways).map(spell).collect();
            let text = format!("[{{{space}\"{key}\":\"7\"}}]");
            // This assertion fails if serde_json changes its reserved key.
            prop_assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), json!([7]));
            prop_assert!(deserialize::<Value>(&text).is_err_and(|error| error.to_string().contains("reserved")));
        }
    }
}
