//! Which places tables may be published to: names in a URI that no client of S3 takes for something else.

/// The bucket that `s3://bucket/key` names and the key, which may be empty; both unchecked. `None` of any other URI.
#[must_use]
pub fn bucket_and_key(uri: &str) -> Option<(&str, &str)> {
    uri.strip_prefix("s3://").map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// Whether a URI points into a bucket, and not to this machine.
#[must_use]
pub fn is_in_bucket(uri: &str) -> bool {
    bucket_and_key(uri).is_some()
}

/// Checks the name of a bucket.
///
/// # Errors
/// What is wrong with it.
pub fn check_bucket(name: &str) -> Result<(), &'static str> {
    if name.is_empty() {
        return Err("a bucket is missing after s3://");
    }
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')) {
        return Ok(());
    }
    Err("a bucket's name has letters, digits, `-`, `.` and `_` only; keys and settings do not belong in a URI")
}

/// Checks the key of an object, or the directory that keys begin with; it may be empty.
///
/// # Errors
/// What is wrong with it.
pub fn check_key(key: &str) -> Result<(), &'static str> {
    if !key.is_empty() && key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err("a key has no empty parts, `.` or `..`");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_clients_take_as_they_are_pass() {
        for bucket in ["b", "my-bucket.example", "Old_Bucket"] {
            assert_eq!(check_bucket(bucket), Ok(()), "{bucket}");
        }
        for bucket in ["", "buck et", "key:secret@b", "b?x", "b#x", "b%20", "bücket"] {
            assert!(check_bucket(bucket).is_err(), "{bucket}");
        }
        for key in ["", "a", "a b/é/%20", "..a/b.."] {
            assert_eq!(check_key(key), Ok(()), "{key}");
        }
        for key in ["/a", "a/", "a//b", "./a", "a/..", "."] {
            assert!(check_key(key).is_err(), "{key}");
        }
    }
}
