//! Absolute URIs of objects. Paths and keys are written raw: `%` means itself, because readers open them undecoded.

use std::path::{Path, PathBuf};

use streamcast_proto::stream::place::{bucket_and_key, check_bucket, check_key};

use super::error::StoreError;

/// Where a URI points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// An absolute path.
    Local(PathBuf),
    /// A key in a bucket.
    S3 { bucket: String, key: String },
}

/// Reads `file:///absolute/path`, an absolute path, or `s3://bucket/key`. A trailing slash is dropped.
pub(super) fn parse(uri: &str) -> Result<Place, StoreError> {
    let refuse = |why| Err(StoreError::Uri { uri: uri.to_owned(), why });
    if uri.contains('\0') {
        return refuse("it has a zero byte in it");
    }
    if let Some((bucket, key)) = bucket_and_key(uri) {
        let key = key.trim_end_matches('/');
        return match check_bucket(bucket).and_then(|()| check_key(key)) {
            Ok(()) => Ok(Place::S3 { bucket: bucket.to_owned(), key: key.to_owned() }),
            Err(why) => refuse(why),
        };
    }
    let path = match uri.strip_prefix("file://") {
        Some(path) => path,
        None if uri.starts_with('/') => uri,
        None => return refuse("it starts with neither file:// nor s3://"),
    };
    if !path.starts_with('/') {
        return refuse("after file:// comes an absolute path, and so a third slash");
    }
    if path.split('/').any(|part| part == "..") {
        return refuse("the path goes up (`..`)");
    }
    let trimmed = path.trim_end_matches('/');
    Ok(Place::Local(PathBuf::from(if trimmed.is_empty() { "/" } else { trimmed })))
}

/// The URI of a local path, raw; what is not UTF-8 in it is replaced.
#[must_use]
pub fn local_uri(path: &Path) -> String {
    format!("file://{}", path.display())
}

/// The same for a path that a table is to name.
pub(super) fn of_path(path: &Path) -> Result<String, StoreError> {
    let uri = local_uri(path);
    match path.to_str() {
        Some(_) => Ok(uri),
        None => Err(StoreError::Uri { uri, why: "the path is not UTF-8, and readers of a table could not open it" }),
    }
}

/// The URI of a key.
pub(super) fn of_key(bucket: &str, key: &str) -> String {
    format!("s3://{bucket}/{key}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_raw() {
        let local = |path: &str| Place::Local(PathBuf::from(path));
        let s3 = |bucket: &str, key: &str| Place::S3 { bucket: bucket.to_owned(), key: key.to_owned() };
        for (uri, place) in [
            ("file:///srv/a b/é%20", local("/srv/a b/é%20")),
            ("/srv/x", local("/srv/x")),
            ("file:///srv/x/", local("/srv/x")),
            ("file:///", local("/")),
            ("s3://b/pre/t", s3("b", "pre/t")),
            ("s3://b/pre/", s3("b", "pre")),
            ("s3://b", s3("b", "")),
            ("s3://b/a%20b é", s3("b", "a%20b é")),
        ] {
            assert_eq!(parse(uri).expect(uri), place, "{uri}");
        }
    }

    #[test]
    fn other_uris_are_refused() {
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
            assert!(matches!(parse(uri), Err(StoreError::Uri { .. })), "{uri}");
        }
    }
}
