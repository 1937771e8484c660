//! Canonical JSON encoding of numbers and strings (docs/reference/column-types.md#canonical-encoding).

/// Chunk size in bytes of the auto-vectorized scan for characters that need escaping.
const LANES: usize = 16;

const HEX: &[u8; 16] = b"0123456789abcdef";

/// Appends an integer in decimal notation.
#[inline]
pub fn push_i64(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Floats of at least this magnitude are written with a positive exponent.
const EXPONENT_THRESHOLD: f64 = 1e16;

/// Appends a float as the shortest decimal that round-trips.
///
/// `value` must be finite. Release builds write `null` for NaN and infinity.
#[inline]
pub fn push_f64(out: &mut Vec<u8>, value: f64) {
    debug_assert!(value.is_finite(), "the parser rejects NaN and infinity");
    let mut buffer = zmij::Buffer::new();
    if value.abs() < EXPONENT_THRESHOLD {
        out.extend_from_slice(buffer.format_finite(value).as_bytes());
    } else if value.is_finite() {
        // Strip the `+` from a positive exponent, because canonical JSON writes floats as the ryu crate does (`1e21`).
        out.extend(buffer.format_finite(value).bytes().filter(|&byte| byte != b'+'));
    } else {
        out.extend_from_slice(b"null");
    }
}

/// Appends a quoted JSON string, escaping only quotes, backslashes and control characters.
#[inline]
pub fn push_string(out: &mut Vec<u8>, text: &str) {
    let bytes = text.as_bytes();
    if bytes.chunks(LANES).any(needs_escape) {
        push_escaped(out, bytes);
    } else {
        push_plain_string(out, text);
    }
}

/// Appends a quoted JSON string without escaping. `text` must contain no quote, backslash or control character.
#[inline]
pub fn push_plain_string(out: &mut Vec<u8>, text: &str) {
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

#[inline]
fn is_special(byte: u8) -> bool {
    (byte < 0x20) | (byte == b'"') | (byte == b'\\')
}

#[inline]
fn needs_escape(chunk: &[u8]) -> bool {
    match <&[u8; LANES]>::try_from(chunk) {
        Ok(whole) => whole.iter().fold(false, |found, &byte| found | is_special(byte)),
        Err(_) => chunk.iter().any(|&byte| is_special(byte)),
    }
}

#[inline]
fn first_special(bytes: &[u8]) -> Option<usize> {
    let plain = bytes.as_chunks::<LANES>().0.iter().take_while(|chunk| !needs_escape(*chunk)).count() * LANES;
    bytes[plain..].iter().position(|byte| is_special(*byte)).map(|found| plain + found)
}

#[inline(never)]
fn push_escaped(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len() + 8);
    out.push(b'"');
    let mut start = 0;
    while let Some(index) = first_special(&bytes[start..]).map(|found| start + found) {
        let byte = bytes[index];
        out.extend_from_slice(&bytes[start..index]);
        start = index + 1;
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            0x08 => out.extend_from_slice(b"\\b"),
            b'\t' => out.extend_from_slice(b"\\t"),
            b'\n' => out.extend_from_slice(b"\\n"),
            0x0c => out.extend_from_slice(b"\\f"),
            b'\r' => out.extend_from_slice(b"\\r"),
            _ => {
                let escape = [b'\\', b'u', b'0', b'0', HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]];
                out.extend_from_slice(&escape);
            }
        }
    }
    out.extend_from_slice(&bytes[start..]);
    out.push(b'"');
}

/// Iterates over the UTF-8 bytes of a canonical JSON string without its quotes. Only ASCII characters are escaped.
pub(crate) fn unescaped(text: &[u8]) -> impl Iterator<Item = u8> {
    let mut bytes = text.iter().copied();
    std::iter::from_fn(move || match bytes.next()? {
        b'\\' => match bytes.next()? {
            b'b' => Some(0x08),
            b't' => Some(b'\t'),
            b'n' => Some(b'\n'),
            b'f' => Some(0x0c),
            b'r' => Some(b'\r'),
            b'u' => {
                let mut digits = bytes.by_ref().take(4);
                digits.try_fold(0, |code: u8, digit| Some(code << 4 | char::from(digit).to_digit(16)? as u8))
            }
            escaped => Some(escaped),
        },
        byte => Some(byte),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn string(text: &str) -> String {
        let mut out = Vec::new();
        push_string(&mut out, text);
        String::from_utf8(out).unwrap()
    }

    fn float(value: f64) -> String {
        let mut out = Vec::new();
        push_f64(&mut out, value);
        String::from_utf8(out).unwrap()
    }

    /// Reference implementation of canonical string escaping.
    fn reference_string(text: &str) -> String {
        let mut out = String::from("\"");
        for c in text.chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\u{8}' => out.push_str("\\b"),
                '\t' => out.push_str("\\t"),
                '\n' => out.push_str("\\n"),
                '\u{c}' => out.push_str("\\f"),
                '\r' => out.push_str("\\r"),
                c if u32::from(c) < 0x20 => out.push_str(&format!("\\u{:04x}", u32::from(c))),
                c => out.push(c),
            }
        }
        out.push('"');
        out
    }

    /// Reference implementation of canonical float formatting, using the fewest digits that round-trip.
    fn reference_float(value: f64) -> String {
        let sign = if value.is_sign_negative() { "-" } else { "" };
        if value == 0.0 {
            return format!("{sign}0.0");
        }
        let scientific = (0..17)
            .map(|decimals| format!("{:.*e}", decimals, value.abs()))
            .find(|text| text.parse() == Ok(value.abs()))
            .unwrap();
        let (mantissa, exponent) = scientific.split_once('e').unwrap();
        let digits = mantissa.replace('.', "");
        let n = digits.len() as i32;
        let k = exponent.parse::<i32>().unwrap() + 1;
        let body = if k >= n && k <= 16 {
            format!("{digits}{}.0", "0".repeat((k - n) as usize))
        } else if 0 < k && k < n && k <= 16 {
            format!("{}.{}", &digits[..k as usize], &digits[k as usize..])
        } else if -5 < k && k <= 0 {
            format!("0.{}{digits}", "0".repeat(-k as usize))
        } else if n == 1 {
            format!("{digits}e{}", k - 1)
        } else {
            format!("{}.{}e{}", &digits[..1], &digits[1..], k - 1)
        };
        format!("{sign}{body}")
    }

    #[test]
    fn floats_match_documented_examples() {
        let table = [
            (1e15, "1000000000000000.0"),
            (1e16, "1e16"),
            (1.2345678901234568e17, "1.2345678901234568e17"),
            (0.00001, "0.00001"),
            (0.000012345, "0.000012345"),
            (1e-6, "1e-6"),
            (9.9999e-6, "9.9999e-6"),
            (5e-324, "5e-324"),
            (250.0, "250.0"),
            (-0.0, "-0.0"),
        ];
        for (value, text) in table {
            assert_eq!(float(value), text);
            assert_eq!(reference_float(value), text);
        }
    }

    #[test]
    fn strings_match_documented_examples() {
        assert_eq!(string("/\u{7f}\u{2028}\u{1f600}"), "\"/\u{7f}\u{2028}\u{1f600}\"");
        assert_eq!(string("a\"\\\u{8}\t\n\u{c}\r\u{b}\u{0}"), "\"a\\\"\\\\\\b\\t\\n\\f\\r\\u000b\\u0000\"");
    }

    #[test]
    fn special_byte_is_escaped_at_every_position() {
        for length in 1..70 {
            for position in 0..length {
                let mut text = vec![b'x'; length];
                text[position] = b'\n';
                let text = String::from_utf8(text).unwrap();
                assert_eq!(string(&text), reference_string(&text));
            }
        }
    }

    proptest! {
        #[test]
        fn floats_match_reference(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            let text = float(value);
            prop_assert_eq!(&text, &reference_float(value));
            let mut ryu = ryu::Buffer::new();
            prop_assert_eq!(&text, ryu.format_finite(value));
            prop_assert_eq!(text.parse::<f64>().unwrap().to_bits(), bits);
        }

        #[test]
        fn decimal_floats_match_reference(digits in any::<i64>(), scale in 0..20i32) {
            let value = digits as f64 / 10f64.powi(scale);
            prop_assert_eq!(float(value), reference_float(value));
        }

        #[test]
        fn strings_match_reference(text in "(\\PC|[\\x00-\\x7f]){0,60}") {
            prop_assert_eq!(string(&text), reference_string(&text));
        }
    }
}
