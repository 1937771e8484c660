//! Text encodings of binary columns in JSON (docs/reference/column-types.md#accepted-values).

use std::sync::LazyLock;

use data_encoding::{BASE64, BASE64_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};

/// Text encoding of a binary column's values in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BinaryTextEncoding {
    /// Hexadecimal digits; the canonical form is lower case.
    Base16,
    /// Padded base64 (RFC 4648 section 4); the canonical form has zero trailing bits.
    Base64,
}

impl BinaryTextEncoding {
    /// Returns the encoding's name, as used in the schema keyword `contentEncoding`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            BinaryTextEncoding::Base16 => "base16",
            BinaryTextEncoding::Base64 => "base64",
        }
    }

    /// Decodes `text` and appends the bytes to `out`. Returns `None` for invalid text, in which case the contents of
    /// `out` are unspecified.
    #[inline]
    #[must_use]
    pub fn decode(self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            BinaryTextEncoding::Base16 => decode_base16(text.as_bytes(), out),
            BinaryTextEncoding::Base64 => decode_base64(text.as_bytes(), out),
        }
    }

    /// Returns the decoded length in bytes if `text` is in canonical form, without decoding it.
    #[must_use]
    pub(crate) fn canonical_decoded_len(self, text: &[u8]) -> Option<usize> {
        match self {
            BinaryTextEncoding::Base16 => {
                let is_digit = |byte: u8| byte.is_ascii_digit() | matches!(byte, b'a'..=b'f');
                (text.len().is_multiple_of(2) && all_bytes(text, is_digit)).then_some(text.len() / 2)
            }
            BinaryTextEncoding::Base64 => {
                // Canonical base64 requires the unused bits of the last character before `=` to be zero, so only
                // certain characters may appear there.
                let (data, has_valid_padding) = match text {
                    [.., last, b'=', b'='] => (&text[..text.len() - 2], b"AQgw".contains(last)),
                    [.., last, b'='] => (&text[..text.len() - 1], b"AEIMQUYcgkosw048".contains(last)),
                    _ => (text, true),
                };
                let is_digit =
                    |byte: u8| (byte | 0x20).is_ascii_lowercase() | matches!(byte, b'/'..=b'9') | (byte == b'+');
                (text.len().is_multiple_of(4) && has_valid_padding && all_bytes(data, is_digit))
                    .then_some(data.len() * 3 / 4)
            }
        }
    }

    /// Appends the canonical encoding of `bytes`, without quotes.
    #[inline]
    pub fn encode(self, bytes: &[u8], out: &mut Vec<u8>) {
        let encoding = match self {
            BinaryTextEncoding::Base16 => &HEXLOWER,
            BinaryTextEncoding::Base64 => &BASE64,
        };
        let start = out.len();
        out.resize(start + encoding.encode_len(bytes.len()), 0);
        encoding.encode_mut(bytes, &mut out[start..]);
    }
}

/// Like `Iterator::all`, but without short-circuiting, so that the loop is auto-vectorized.
fn all_bytes(text: &[u8], predicate: impl Fn(u8) -> bool) -> bool {
    text.iter().fold(true, |all, byte| all & predicate(*byte))
}

fn decode_with(encoding: &data_encoding::Encoding, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    out.resize(start + encoding.decode_len(text.len()).ok()?, 0);
    encoding.decode_mut(text, &mut out[start..]).ok().map(drop)
}

/// Decodes pairs of hex digits. Whitespace is allowed between pairs, but not within one.
fn decode_base16(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    // Whitespace in hex text is rare, so try to decode it in one call before splitting on whitespace.
    decode_with(&HEXLOWER_PERMISSIVE, text, out).or_else(|| {
        out.truncate(start);
        let mut words = text.split(|byte| matches!(byte, b' ' | b'\t'..=b'\r'));
        words.try_for_each(|word| decode_with(&HEXLOWER_PERMISSIVE, word, out))
    })
}

/// Decodes padded base64. Non-zero trailing bits are ignored, and any amount of padding is accepted after a complete
/// four-character group.
fn decode_base64(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    static UNPADDED: LazyLock<data_encoding::Encoding> = LazyLock::new(|| {
        let mut specification = BASE64_NOPAD.specification();
        specification.check_trailing_bits = false;
        // panics: never; standard base64 with the trailing-bits check disabled is a valid specification.
        specification.encoding().expect("valid base64 specification")
    });
    let padding = text.iter().rev().take_while(|&&byte| byte == b'=').count();
    let data = &text[..text.len() - padding];
    let has_valid_padding = match data.len() % 4 {
        0 => padding == 0 || !data.is_empty(),
        2 => padding == 2,
        3 => padding == 1,
        _ => false,
    };
    if has_valid_padding { decode_with(&UNPADDED, data, out) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn canonical(encoding: BinaryTextEncoding, text: &str) -> Option<String> {
        let mut bytes = Vec::new();
        encoding.decode(text, &mut bytes)?;
        let mut out = Vec::new();
        encoding.encode(&bytes, &mut out);
        Some(String::from_utf8(out).unwrap())
    }

    #[test]
    fn base16_is_canonicalized_or_rejected() {
        let table =
            [("", ""), ("00ff", "00ff"), ("AbCd", "abcd"), (" ab cd ", "abcd"), ("ab\tcd\n", "abcd"), ("  ", "")];
        for (text, expected) in table {
            assert_eq!(canonical(BinaryTextEncoding::Base16, text).as_deref(), Some(expected), "{text:?}");
        }
        for text in ["a", "abc", "a b", "a bc", "0xab", "zz", "ab-cd", "ab\u{a0}cd", "\u{e9}", "+1"] {
            assert_eq!(canonical(BinaryTextEncoding::Base16, text), None, "{text:?}");
        }
    }

    #[test]
    fn base64_is_canonicalized_or_rejected() {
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
            assert_eq!(canonical(BinaryTextEncoding::Base64, text).as_deref(), Some(expected), "{text:?}");
        }
        let refused = [
            "A", "AQ", "AQ=", "A=", "A==", "A===", "===", "====", "A-_D", "AQ\n==", "AQ ==", "\u{e9}", "AQ==AQ==",
            "AQ=A", "AQI=AQID", "AQ===", "AQI==", "=", "==",
        ];
        for text in refused {
            assert_eq!(canonical(BinaryTextEncoding::Base64, text), None, "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn text_is_canonical_iff_it_round_trips(text in "[019af]{0,6}|[AQgwz9+/]{0,8}={0,3}", other in any::<(u8, prop::sample::Index)>()) {
            let mut changed = text.clone().into_bytes();
            if !changed.is_empty() {
                *other.1.get_mut(&mut changed) = other.0;
            }
            for (encoding, text) in [BinaryTextEncoding::Base16, BinaryTextEncoding::Base64].into_iter().flat_map(|it| [(it, text.as_bytes()), (it, &changed)]) {
                let mut bytes = Vec::new();
                let same = str::from_utf8(text).ok().filter(|text| canonical(encoding, text).as_deref() == Some(text));
                let expected = same.and_then(|text| encoding.decode(text, &mut bytes)).map(|()| bytes.len());
                prop_assert_eq!(encoding.canonical_decoded_len(text), expected, "{:?} {:?}", encoding, text);
            }
        }

        #[test]
        fn encoding_and_decoding_are_inverse(bytes in proptest::collection::vec(any::<u8>(), 0..50)) {
            for encoding in [BinaryTextEncoding::Base16, BinaryTextEncoding::Base64] {
                let mut text = Vec::new();
                encoding.encode(&bytes, &mut text);
                let mut back = Vec::new();
                prop_assert!(encoding.decode(std::str::from_utf8(&text).unwrap(), &mut back).is_some());
                prop_assert_eq!(&back, &bytes);
            }
        }
    }
}
