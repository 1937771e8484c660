//! Binary columns travel as text (wire.md section 13.3).

use std::sync::LazyLock;

use data_encoding::{BASE64, BASE64_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};

/// How a binary column's bytes are written in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// Hexadecimal digits, lowercase in canonical text.
    Base16,
    /// RFC 4648 section 4 with padding, trailing bits zero in canonical text.
    Base64,
}

impl Encoding {
    /// The `contentEncoding` of the schema.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Base16 => "base16",
            Encoding::Base64 => "base64",
        }
    }

    /// Appends the bytes that `text` stands for; `None` if it does not decode, and then `out` is undefined.
    #[must_use]
    pub fn decode(self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Encoding::Base16 => decode_base16(text.as_bytes(), out),
            Encoding::Base64 => decode_base64(text.as_bytes(), out),
        }
    }

    /// How many bytes `text` stands for, if it is their canonical text.
    #[must_use]
    pub(super) fn canonical_bytes(self, text: &[u8]) -> Option<usize> {
        match self {
            Encoding::Base16 => {
                let is_digit = |byte: u8| byte.is_ascii_digit() | matches!(byte, b'a'..=b'f');
                (text.len().is_multiple_of(2) && are_all(text, is_digit)).then_some(text.len() / 2)
            }
            Encoding::Base64 => {
                // Before padding only digits whose spare bits are zero.
                let (data, ends_well) = match text {
                    [.., last, b'=', b'='] => (&text[..text.len() - 2], b"AQgw".contains(last)),
                    [.., last, b'='] => (&text[..text.len() - 1], b"AEIMQUYcgkosw048".contains(last)),
                    _ => (text, true),
                };
                let is_digit =
                    |byte: u8| (byte | 0x20).is_ascii_lowercase() | matches!(byte, b'/'..=b'9') | (byte == b'+');
                (text.len().is_multiple_of(4) && ends_well && are_all(data, is_digit)).then_some(data.len() * 3 / 4)
            }
        }
    }

    /// Appends the one canonical text of `bytes`, without quotes.
    pub fn encode(self, bytes: &[u8], out: &mut Vec<u8>) {
        let encoding = match self {
            Encoding::Base16 => &HEXLOWER,
            Encoding::Base64 => &BASE64,
        };
        let start = out.len();
        out.resize(start + encoding.encode_len(bytes.len()), 0);
        encoding.encode_mut(bytes, &mut out[start..]);
    }
}

/// Without an early end the loop becomes vector instructions.
fn are_all(text: &[u8], is: impl Fn(u8) -> bool) -> bool {
    text.iter().fold(true, |all, byte| all & is(*byte))
}

/// Appends what `text` stands for in `encoding`.
fn decode_with(encoding: &data_encoding::Encoding, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    out.resize(start + encoding.decode_len(text.len()).ok()?, 0);
    encoding.decode_mut(text, &mut out[start..]).ok().map(drop)
}

/// Pairs of digits; space between bytes but not inside one.
fn decode_base16(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    // Hardly any text has a space.
    decode_with(&HEXLOWER_PERMISSIVE, text, out).or_else(|| {
        out.truncate(start);
        let mut words = text.split(|byte| matches!(byte, b' ' | b'\t'..=b'\r'));
        words.try_for_each(|word| decode_with(&HEXLOWER_PERMISSIVE, word, out))
    })
}

/// Quanta of four characters, the last one padded. Bits beyond the last byte are ignored; padding behind a whole
/// quantum is superfluous but legal, however much it is.
fn decode_base64(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    static UNPADDED: LazyLock<data_encoding::Encoding> = LazyLock::new(|| {
        let mut rules = BASE64_NOPAD.specification();
        rules.check_trailing_bits = false;
        // panics: never, they are those of an encoding with one check less
        rules.encoding().expect("the rules are sound")
    });
    let padding = text.iter().rev().take_while(|&&byte| byte == b'=').count();
    let data = &text[..text.len() - padding];
    let fits = match data.len() % 4 {
        0 => padding == 0 || !data.is_empty(),
        2 => padding == 2,
        3 => padding == 1,
        _ => false,
    };
    if fits { decode_with(&UNPADDED, data, out) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn canonical(encoding: Encoding, text: &str) -> Option<String> {
        let mut bytes = Vec::new();
        encoding.decode(text, &mut bytes)?;
        let mut out = Vec::new();
        encoding.encode(&bytes, &mut out);
        Some(String::from_utf8(out).unwrap())
    }

    #[test]
    fn base16() {
        let table =
            [("", ""), ("00ff", "00ff"), ("AbCd", "abcd"), (" ab cd ", "abcd"), ("ab\tcd\n", "abcd"), ("  ", "")];
        for (text, expected) in table {
            assert_eq!(canonical(Encoding::Base16, text).as_deref(), Some(expected), "{text:?}");
        }
        for text in ["a", "abc", "a b", "a bc", "0xab", "zz", "ab-cd", "ab\u{a0}cd", "\u{e9}", "+1"] {
            assert_eq!(canonical(Encoding::Base16, text), None, "{text:?}");
        }
    }

    #[test]
    fn base64() {
        let table = [
            ("", ""),
            ("AQ==", "AQ=="),
            ("AQI=", "AQI="),
            ("AQID", "AQID"),
            ("+/+/", "+/+/"),
            ("AR==", "AQ=="),
            ("AQID=", "AQID"),
            ("AQID==", "AQID"),
            ("AQID===", "AQID"),
            ("AQID====", "AQID"),
        ];
        for (text, expected) in table {
            assert_eq!(canonical(Encoding::Base64, text).as_deref(), Some(expected), "{text:?}");
        }
        let refused = [
            "A", "AQ", "AQ=", "A=", "A==", "A===", "===", "====", "A-_D", "AQ\n==", "AQ ==", "\u{e9}", "AQ==AQ==",
            "AQ=A", "AQI=AQID", "AQ===", "AQI==", "=", "==",
        ];
        for text in refused {
            assert_eq!(canonical(Encoding::Base64, text), None, "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn a_text_is_canonical_if_it_comes_back_unchanged(text in "[019af]{0,6}|[AQgwz9+/]{0,8}={0,3}", other in any::<(u8, prop::sample::Index)>()) {
            let mut changed = text.clone().into_bytes();
            if !changed.is_empty() {
                *other.1.get_mut(&mut changed) = other.0;
            }
            for (encoding, text) in [Encoding::Base16, Encoding::Base64].into_iter().flat_map(|it| [(it, text.as_bytes()), (it, &changed)]) {
                let mut bytes = Vec::new();
                let same = str::from_utf8(text).ok().filter(|text| canonical(encoding, text).as_deref() == Some(text));
                let expected = same.and_then(|text| encoding.decode(text, &mut bytes)).map(|()| bytes.len());
                prop_assert_eq!(encoding.canonical_bytes(text), expected, "{:?} {:?}", encoding, text);
            }
        }

        #[test]
        fn encoding_and_decoding_are_inverse(bytes in proptest::collection::vec(any::<u8>(), 0..50)) {
            for encoding in [Encoding::Base16, Encoding::Base64] {
                let mut text = Vec::new();
                encoding.encode(&bytes, &mut text);
                let mut back = Vec::new();
                prop_assert!(encoding.decode(std::str::from_utf8(&text).unwrap(), &mut back).is_some());
                prop_assert_eq!(&back, &bytes);
            }
        }
    }
}
