//! Operator hint for `ENOSPC` errors.

/// Returns a message suffix for `ENOSPC`, which can mean a lack of either bytes or inodes. Empty for other errors.
pub fn enospc_hint(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::StorageFull {
        "; the file system is out of bytes or inodes (`df`, `df -i`)"
    } else {
        ""
    }
}
