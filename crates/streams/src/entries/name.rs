//! Stream names and `str_` ids in the batch API (`docs/reference/http-api.md`, "Streams").

use streamcast_proto::is_managed_name;

const PREFIX: &str = "str_";

/// Returns true if a stream can be created under `name`: a letter or digit, then letters, digits, `_`, `.` or `-`, at
/// most 128 characters, and not shaped like a stream id.
#[must_use]
pub fn is_valid_stream_name(name: &str) -> bool {
    is_managed_name(name) && uuid_from_id(name).is_none()
}

/// Formats a stream's UUID as its API id: `str_` followed by 32 hex digits.
#[must_use]
pub fn id_from_uuid(stream_id: &str) -> String {
    let mut id = String::with_capacity(36);
    id.push_str(PREFIX);
    id.extend(stream_id.chars().filter(|character| *character != '-'));
    id
}

/// Parses a `str_` id into the hyphenated UUID of its stream. Returns `None` if `id` is malformed.
#[must_use]
pub fn uuid_from_id(id: &str) -> Option<String> {
    let digits = id.strip_prefix(PREFIX)?;
    let lower = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if digits.len() != 32 || !digits.bytes().all(lower) {
        return None;
    }
    uuid::Uuid::parse_str(digits).ok().map(|uuid| uuid.hyphenated().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_documented_grammar() {
        for valid in ["a", "0", "Events.v1_x-y", &"n".repeat(128)] {
            assert!(is_valid_stream_name(valid), "{valid}");
        }
        for bad in ["", ".a", "_a", "-a", "a b", "a/b", "é", "a%", &"n".repeat(129)] {
            assert!(!is_valid_stream_name(bad), "{bad}");
        }
        assert!(is_valid_stream_name("str_5") && !is_valid_stream_name("str_79c6ab497ea5482d8bb09eef7a4b4b14"));
    }

    #[test]
    fn an_id_is_the_uuid_without_dashes() {
        let uuid = "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14";
        let id = id_from_uuid(uuid);
        assert_eq!(id, "str_79c6ab497ea5482d8bb09eef7a4b4b14");
        assert_eq!(uuid_from_id(&id).as_deref(), Some(uuid));
        for bad in ["79c6ab497ea5482d8bb09eef7a4b4b14", "str_79c6", "str_79C6ab497ea5482d8bb09eef7a4b4b14"] {
            assert_eq!(uuid_from_id(bad), None, "{bad}");
        }
    }
}
