//! JSON into the types of serde, and into [`serde_json::Value`].
//!
//! serde_json keeps one key for itself. A `Value` takes an object that begins with it for JSON in a string, and reads that with a new
//! limit of depth: such strings inside each other overflow the stack, which ends the process. So no text from outside goes to
//! serde_json but through here, unless its type has no `Value` in it.

use serde::de::{Deserialize, Error as _};

/// The key that serde_json keeps for itself.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// As [`serde_json::from_slice`].
///
/// # Errors
/// As there, and if an object begins with [`RESERVED_KEY`].
pub fn deserialize<'t, T: Deserialize<'t>>(text: &'t (impl AsRef<[u8]> + ?Sized)) -> serde_json::Result<T> {
    let text = text.as_ref();
    if memchr::memchr_iter(b'{', text).any(|at| after_reserved_key(text[at + 1..].trim_ascii_start()).is_some()) {
        return Err(serde_json::Error::custom(format_args!("the key {RESERVED_KEY:?} is reserved; choose another")));
    }
    serde_json::from_slice(text)
}

/// What follows [`RESERVED_KEY`], if `text` begins with that string, whichever of its letters are escaped.
fn after_reserved_key(text: &[u8]) -> Option<&[u8]> {
    RESERVED_KEY.bytes().try_fold(text.strip_prefix(b"\"")?, after_letter)?.strip_prefix(b"\"")
}

fn after_letter(text: &[u8], letter: u8) -> Option<&[u8]> {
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
    fn the_words_of_the_key_are_harmless_anywhere_else() {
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
        fn the_key_is_refused_however_it_is_spelt(ways in prop::collection::vec(0..3_u8, RESERVED_KEY.len()), space in "[ \t\r\n]{0,3}") {
            let spell = |(letter, way): (u8, u8)| match way {
                0 => char::from(letter).to_string(),
                1 => format!("\\u{letter:04x}"),
                _ => format!("\\u{letter:04X}"),
            };
            let key: String = RESERVED_KEY.bytes().zip(ways).map(spell).collect();
            let text = format!("[{{{space}\"{key}\":\"7\"}}]");
            // Should the library take another key, this tells.
            prop_assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), json!([7]));
            prop_assert!(deserialize::<Value>(&text).is_err_and(|error| error.to_string().contains("reserved")));
        }
    }
}
