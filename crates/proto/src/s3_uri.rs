//! Parsing and validation of `s3://` table locations. Only names that all S3 clients interpret alike are accepted.

/// Reason why an `s3://` location is invalid. Callers report it under their own error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidS3Location {
    /// Error: the S3 bucket name is empty.
    #[error("the bucket name is empty")]
    EmptyBucket,
    /// Error: the S3 bucket name has an unsupported character.
    #[error("a bucket name may contain only letters, digits, `-`, `.` and `_`")]
    BucketCharacter,
    /// Error: a path segment of the S3 object key is empty, `.` or `..`.
    #[error("an object key must not have an empty, `.` or `..` segment")]
    KeySegment,
}

/// Splits `s3://bucket/key` into the bucket and the possibly empty key, without validating either. Returns `None` for
/// other schemes.
#[must_use]
pub fn split_s3_uri(uri: &str) -> Option<(&str, &str)> {
    uri.strip_prefix("s3://").map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// Returns whether `uri` has the `s3://` scheme.
#[must_use]
pub fn is_s3_uri(uri: &str) -> bool {
    split_s3_uri(uri).is_some()
}

/// Validates a bucket name.
///
/// # Errors
/// Fails if the name is empty or has characters other than ASCII letters, digits, `-`, `.` and `_`.
pub fn check_bucket_name(name: &str) -> Result<(), InvalidS3Location> {
    if name.is_empty() {
        return Err(InvalidS3Location::EmptyBucket);
    }
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')) {
        return Ok(());
    }
    Err(InvalidS3Location::BucketCharacter)
}

/// Validates an object key or key prefix, which may be empty.
///
/// # Errors
/// Fails if a path segment is empty, `.` or `..`.
pub fn check_object_key(key: &str) -> Result<(), InvalidS3Location> {
    if !key.is_empty() && key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(InvalidS3Location::KeySegment);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_bucket_names_and_keys() {
        for bucket in ["b", "my-bucket.example", "Old_Bucket"] {
            assert_eq!(check_bucket_name(bucket), Ok(()), "{bucket}");
        }
        for bucket in ["", "buck et", "key:secret@b", "b?x", "b#x", "b%20", "bücket"] {
            assert!(check_bucket_name(bucket).is_err(), "{bucket}");
        }
        for key in ["", "a", "a b/é/%20", "..a/b.."] {
            assert_eq!(check_object_key(key), Ok(()), "{key}");
        }
        for key in ["/a", "a/", "a//b", "./a", "a/..", "."] {
            assert!(check_object_key(key).is_err(), "{key}");
        }
    }
}
