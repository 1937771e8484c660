//! The values of `format` that restrict a plain string (docs/reference/column-types.md#string-formats).

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::value::{parse_date, parse_timestamp_nanos};

/// Formats that say how a string is used, and allow every string.
pub(super) const ANNOTATION_FORMATS: [&str; 5] = ["binary", "directory-path", "file-path", "password", "path"];

/// A string format that the broker enforces.
#[derive(Debug)]
pub(super) struct TextFormat {
    pub(super) name: &'static str,
    pub(super) accepts: fn(&str) -> bool,
}

static FORMATS: [TextFormat; 15] = [
    TextFormat { name: "date", accepts: |text| parse_date(text.as_bytes()).is_ok() },
    TextFormat { name: "time", accepts: is_time },
    TextFormat { name: "duration", accepts: is_duration },
    TextFormat { name: "email", accepts: is_email },
    TextFormat { name: "hostname", accepts: |text| text.is_ascii() && is_domain(text) },
    TextFormat { name: "ipv4", accepts: |text| text.parse::<Ipv4Addr>().is_ok() },
    TextFormat { name: "ipv6", accepts: |text| text.parse::<Ipv6Addr>().is_ok() },
    TextFormat { name: "uri", accepts: |text| has_scheme(text) && is_uri_reference(text) },
    TextFormat { name: "uri-reference", accepts: is_uri_reference },
    TextFormat { name: "uuid", accepts: is_uuid },
    // pydantic's UUIDs of one version.
    TextFormat { name: "uuid1", accepts: |text| is_uuid_of_version(text, b'1') },
    TextFormat { name: "uuid3", accepts: |text| is_uuid_of_version(text, b'3') },
    TextFormat { name: "uuid4", accepts: |text| is_uuid_of_version(text, b'4') },
    TextFormat { name: "uuid5", accepts: |text| is_uuid_of_version(text, b'5') },
    TextFormat { name: "uuid7", accepts: |text| is_uuid_of_version(text, b'7') },
];

impl TextFormat {
    pub(super) fn from_name(name: &str) -> Option<&'static Self> {
        FORMATS.iter().find(|format| format.name == name)
    }
}

impl PartialEq for TextFormat {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

fn is_timestamp(text: &str) -> bool {
    parse_timestamp_nanos(text.as_bytes()).is_ok()
}

/// The offset is optional, because pydantic and msgspec give this format to times without a zone.
fn is_time(text: &str) -> bool {
    ["", "Z"].iter().any(|zone| is_timestamp(&format!("2000-01-01T{text}{zone}")))
}

/// An ISO 8601 duration such as `P1DT2.5S`, with an optional minus sign.
fn is_duration(text: &str) -> bool {
    let has_units = |mut rest: &str, units: &str| {
        let is_digits = |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        for unit in units.chars() {
            if let Some((number, after)) = rest.split_once(unit)
                && number.splitn(2, ['.', ',']).all(is_digits)
            {
                rest = after;
            }
        }
        rest.is_empty()
    };
    let Some(text) = text.strip_prefix('-').unwrap_or(text).strip_prefix('P') else { return false };
    match text.split_once('T') {
        Some((date, time)) => !time.is_empty() && has_units(date, "YMWD") && has_units(time, "HMS"),
        None => !text.is_empty() && has_units(text, "YMWD"),
    }
}

/// An address whose local part needs no quotes. Both parts may have non-ASCII characters, as in RFC 6531.
fn is_email(text: &str) -> bool {
    let is_atom_character = |character: char| !character.is_control() && !" \"(),:;<>@[\\]".contains(character);
    let is_atom = |atom: &str| !atom.is_empty() && atom.chars().all(is_atom_character);
    text.split_once('@').is_some_and(|(local, domain)| local.split('.').all(is_atom) && is_domain(domain))
}

fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || !byte.is_ascii())
    };
    text.len() <= 253 && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

fn has_scheme(text: &str) -> bool {
    text.split_once(':').is_some_and(|(scheme, _)| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    })
}

/// Whether `text` has only the characters and percent escapes of RFC 3986.
fn is_uri_reference(text: &str) -> bool {
    let is_escape =
        |rest: &str| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte))
        && text.split('%').skip(1).all(is_escape)
}

fn is_uuid(text: &str) -> bool {
    let fits = |(at, byte): (usize, u8)| match at {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    text.len() == 36 && text.bytes().enumerate().all(fits)
}

fn is_uuid_of_version(text: &str, version: u8) -> bool {
    is_uuid(text) && text.as_bytes()[14] == version
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_only_their_values() {
        let uuid = "123e4567-e89b-42d3-A456-426614174000";
        let table: [(&str, &[&str], &[&str]); 11] = [
            ("date", &["2024-02-29"], &["2025-02-29", "2025-3-4", "2025-03-04T00:00:00Z"]),
            ("time", &["05:06:07", "05:06:07.5+01:00", "05:06:07Z"], &["25:00:00", "05:06", ""]),
            ("duration", &["P1Y2M3DT4H5M6.5S", "-PT1M", "P2W"], &["P", "PT", "P1S", "P1D2Y", "1D", "P1.D"]),
            ("email", &["a.b+c@example.com", "é@é.example"], &["a", "a@", "@b", "a b@c", "a..b@c", "a@b@c"]),
            ("hostname", &["a-1.example", "localhost"], &["", "-a", "a..b", "a_b", "é"]),
            ("ipv4", &["192.0.2.1"], &["192.0.2", "192.0.2.256"]),
            ("ipv6", &["2001:db8::1"], &["192.0.2.1"]),
            ("uri", &["https://example.com/a%20b?c#d", "urn:a"], &["/a", "1:a", "a:b c", "a:%2"]),
            ("uri-reference", &["../a", ""], &["a b"]),
            ("uuid4", &[uuid], &[&uuid[1..], "123e4567-e89b-42d3-A456-42661417400g"]),
            ("uuid1", &[], &[uuid]),
        ];
        for (name, valid, invalid) in table {
            let accepts = TextFormat::from_name(name).unwrap().accepts;
            valid.iter().for_each(|text| assert!(accepts(text), "{name}: {text}"));
            invalid.iter().for_each(|text| assert!(!accepts(text), "{name}: {text}"));
        }
    }
}
