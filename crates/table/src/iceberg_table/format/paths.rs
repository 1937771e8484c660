//! File names within an Iceberg table. Only the version hint is ever overwritten, because readers cache files by name.

use sha2::{Digest as _, Sha256};
use uuid::{Builder, Uuid};

/// Returns the URI of a table's metadata directory.
pub(crate) fn metadata_directory(location: &str) -> String {
    format!("{location}/metadata")
}

/// Returns the URI of `version-hint.text`, which names the current metadata version.
pub(crate) fn hint(location: &str) -> String {
    format!("{location}/metadata/version-hint.text")
}

/// Returns the URI of a metadata version. The stem is the file name without `.metadata.json`.
pub(crate) fn metadata(location: &str, stem: &str) -> String {
    format!("{location}/metadata/{stem}.metadata.json")
}

/// Returns the name of an Iceberg metadata file without its directory and `.metadata.json` suffix.
pub(crate) fn stem_of(uri: &str) -> Option<&str> {
    uri.rsplit('/').next()?.strip_suffix(".metadata.json").filter(|stem| is_stem(stem))
}

/// Whether `stem` is a safe file name stem for a metadata version.
pub(crate) fn is_stem(stem: &str) -> bool {
    !stem.is_empty() && stem.len() <= 200 && !stem.starts_with('.') && !stem.contains(['/', '\\', '\0', '\n'])
}

/// Parses the version number from a stem such as `00012-<uuid>` or `v12`; 0 if there is none.
pub(crate) fn version_number(stem: &str) -> u64 {
    let digits = stem.strip_prefix('v').unwrap_or(stem);
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits[..end].parse().unwrap_or(0)
}

/// Returns a random file name stem, `00000-<uuid>`, for a table's first metadata version.
pub(crate) fn first_stem() -> String {
    format!("00000-{}", Uuid::new_v4())
}

/// Derives the file name stem of the Iceberg metadata version after `stem`; `None` if the version number overflows. The
/// name is deterministic, so concurrent writers race for one object and readers can find it without a listing.
pub(crate) fn next_stem(table: Uuid, stem: &str) -> Option<String> {
    let next = version_number(stem).checked_add(1)?;
    let digest =
        Sha256::new().chain_update(table.as_bytes()).chain_update(stem).chain_update(next.to_be_bytes()).finalize();
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest[..16]);
    Some(format!("{next:05}-{}", Builder::from_random_bytes(bytes).into_uuid()))
}

/// Returns the URI of a commit attempt's manifest number `index`.
pub(crate) fn manifest(location: &str, attempt: Uuid, index: usize) -> String {
    format!("{location}/metadata/{attempt}-m{index}.avro")
}

/// Returns the URI of a commit attempt's manifest list.
pub(crate) fn manifest_list(location: &str, snapshot_id: i64, attempt: Uuid) -> String {
    format!("{location}/metadata/snap-{snapshot_id}-0-{attempt}.avro")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_version_name_is_deterministic() {
        let (one, two) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let stem = "00009-11111111-1111-4111-8111-111111111111";
        let next_stem = |table: Uuid, stem: &str| next_stem(table, stem).expect("a next version number");
        let next = next_stem(one, stem);
        assert_eq!(next, next_stem(one, stem));
        assert!(next.starts_with("00010-"), "{next}");
        assert_eq!(next.len(), 42);
        assert_ne!(next, next_stem(two, stem));
        assert_ne!(next, next_stem(one, "00009-21111111-1111-4111-8111-111111111111"));
        assert!(next_stem(one, &next).starts_with("00011-"));
        assert!(next_stem(one, "99999-x").starts_with("100000-"));
    }

    #[test]
    fn stems_are_recognized() {
        assert_eq!(stem_of("s3://b/t/metadata/00003-x.metadata.json"), Some("00003-x"));
        assert_eq!(stem_of("00003-x.json"), None);
        assert_eq!((version_number("00003-x"), version_number("v7"), version_number("x")), (3, 7, 0));
        for stem in ["", "../x", "a\nb", ".x", &"x".repeat(201)] {
            assert!(!is_stem(stem), "{stem:?}");
        }
    }
}
