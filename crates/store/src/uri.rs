//! Parses and formats object URIs. Paths and keys are not percent-encoded, because Iceberg readers open them verbatim.

use std::path::{Path, PathBuf};

use streamcast_proto::{check_bucket_name, check_object_key, split_s3_uri};

use super::error::StoreError;

/// A parsed object URI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ObjectLocation {
    /// The object is a local file at this absolute path.
    Local(PathBuf),
    /// The object is stored in S3 under this bucket and key.
    S3 { bucket: String, key: String },
}

/// Parses `file:///absolute/path`, an absolute path, or `s3://bucket/key`. Trailing slashes are dropped.
pub(super) fn parse(uri: &str) -> Result<ObjectLocation, StoreError> {
    let invalid = |reason: &str| Err(StoreError::InvalidUri { uri: uri.to_owned(), reason: reason.into() });
    if uri.contains('\0') {
        return invalid("contains a NUL byte");
    }
    if let Some((bucket, key)) = split_s3_uri(uri) {
        let key = key.trim_end_matches('/');
        return match check_bucket_name(bucket).and_then(|()| check_object_key(key)) {
            Ok(()) => Ok(ObjectLocation::S3 { bucket: bucket.to_owned(), key: key.to_owned() }),
            Err(error) => invalid(&error.to_string()),
        };
    }
    let path = match uri.strip_prefix("file://") {
        Some(path) => path,
        None if uri.starts_with('/') => uri,
        None => return invalid("the scheme must be file:// or s3://"),
    };
    if !path.starts_with('/') {
        return invalid("file:// must be followed by an absolute path");
    }
    if path.split('/').any(|part| part == "..") {
        return invalid("the path contains `..`");
    }
    let trimmed = path.trim_end_matches('/');
    Ok(ObjectLocation::Local(PathBuf::from(if trimmed.is_empty() { "/" } else { trimmed })))
}

/// Returns the `file://` URI of a path, without percent-encoding. Invalid UTF-8 is replaced.
#[must_use]
pub fn local_uri(path: &Path) -> String {
    format!("file://{}", path.display())
}

/// Returns the `file://` URI of a path for use in table metadata. Fails if the path is not UTF-8.
pub(super) fn from_path(path: &Path) -> Result<String, StoreError> {
    let uri = local_uri(path);
    match path.to_str() {
        Some(_) => Ok(uri),
        None => Err(StoreError::InvalidUri { uri, reason: "the path is not UTF-8".into() }),
    }
}

/// Returns the `s3://` URI of a key.
pub(super) fn from_key(bucket: &str, key: &str) -> String {
    format!("s3://{bucket}/{key}")
}

/// Appends one path segment to a URI prefix, with exactly one slash in between.
#[must_use]
pub fn join_uri(prefix: &str, name: &str) -> String {
    format!("{}/{name}", prefix.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_not_percent_decoded() {
        let local = |path: &str| ObjectLocation::Local(PathBuf::from(path));
        let s3 = |bucket: &str, key: &str| ObjectLocation::S3 { bucket: bucket.to_owned(), key: key.to_owned() };
        for (uri, location) in [
            ("file:///srv/a b/é%20", local("/srv/a b/é%20")),
            ("/srv/x", local("/srv/x")),
            ("file:///srv/x/", local("/srv/x")),
            ("file:///", local("/")),
            ("s3://b/pre/t", s3("b", "pre/t")),
            ("s3://b/pre/", s3("b", "pre")),
            ("s3://b", s3("b", "")),
            ("s3://b/a%20b é", s3("b", "a%20b é")),
        ] {
            assert_eq!(parse(uri).expect(uri), location, "{uri}");
        }
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for uri in [
            "",
            "x",
            "relative/path",
            "file://host/path",
            "file://",
            "s3://",
            "s3:///key",
            "s3://key:secret@bucket/x",
            "s3://buck et/x",
            "s3://b/a//b",
            "s3://b/../x",
            "file:///a/../b",
            "gs://b/x",
            "https://b/x",
            "file:///a\0b",
        ] {
            assert!(matches!(parse(uri), Err(StoreError::InvalidUri { .. })), "{uri}");
        }
    }
}
