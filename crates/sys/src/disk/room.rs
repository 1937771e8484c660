//! What a disk lacks that has no room.

/// What to add to an error of the system, which has the same words for a disk without inodes as for one without bytes.
pub fn what_it_lacks(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::StorageFull {
        "; its disk lacks bytes or inodes (`df`, `df -i`)"
    } else {
        ""
    }
}
