//! The checkpoint file of a key index (docs/internals/storage-format.md#data-root-layout).
//!
//! It holds offsets only, so erasures need not rewrite it. It is not synced: a file that is missing, damaged or
//! outdated only makes the next start read more of the log.
//!
//! The file is a header that names the format, the stream and the key, then little-endian `i64` values, then a CRC-32
//! of all that.

use std::io::{self, Read as _, Write as _};
use std::ops::Range;
use std::path::Path;

use streamcast_sys::nofollow_options;

/// The offsets from which a key index can be loaded again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexCheckpoint {
    /// First offset that the index covers.
    pub(super) earliest: i64,
    /// Exclusive end of the offsets that the index covers.
    pub(super) end: i64,
    /// The keys in any order. [`IndexCheckpoint::read`] orders them by the offsets of their latest rows.
    pub(super) keys: Vec<KeyOffsets>,
}

/// The offsets of one key's rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyOffsets {
    pub(super) latest: i64,
    /// Includes all rows of the key.
    pub(super) span: Range<i64>,
}

/// Returns the header for a stream's UUID, key columns and event-time column. A file with another header is ignored.
pub(super) fn header(stream_id: &str, columns: &[String], time: Option<&str>) -> Vec<u8> {
    format!("streamcast key index 2\n{stream_id}\n{columns:?}\n{time:?}\n").into_bytes()
}

impl IndexCheckpoint {
    fn encode(&self, header: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(header.len() + size_of::<KeyOffsets>() * (self.keys.len() + 1));
        bytes.extend_from_slice(header);
        bytes.extend_from_slice([self.earliest.to_le_bytes(), self.end.to_le_bytes()].as_flattened());
        for KeyOffsets { latest, span } in &self.keys {
            bytes.extend_from_slice(
                [latest.to_le_bytes(), span.start.to_le_bytes(), span.end.to_le_bytes()].as_flattened(),
            );
        }
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], header: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk()?;
        let body = content.strip_prefix(header).filter(|_| crc32fast::hash(content).to_le_bytes() == *checksum)?;
        let mut values = body.as_chunks().0.iter().copied().map(i64::from_le_bytes);
        let earliest = values.next()?;
        let end = values.next()?;
        let next_key = || Some(KeyOffsets { latest: values.next()?, span: values.next()?..values.next()? });
        let mut keys: Vec<_> = std::iter::from_fn(next_key).collect();
        keys.sort_unstable_by_key(|key| key.latest);
        let is_valid = keys.iter().all(|key| (earliest..end).contains(&key.latest));
        is_valid.then_some(Self { earliest, end, keys })
    }

    /// Reads the file at `path`; `None` unless it is intact and has this `header`.
    pub(super) fn read(path: &Path, header: &[u8]) -> Option<Self> {
        let mut bytes = Vec::new();
        nofollow_options().read(true).open(path).ok()?.read_to_end(&mut bytes).ok()?;
        Self::decode(&bytes, header)
    }

    /// Replaces the file at `path`.
    pub(super) fn write(&self, path: &Path, header: &[u8]) -> io::Result<()> {
        let staged = path.with_extension("tmp");
        nofollow_options().write(true).create(true).truncate(true).open(&staged)?.write_all(&self.encode(header))?;
        std::fs::rename(staged, path)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_intact_file_of_the_same_key_is_accepted(
            latest in prop::collection::btree_set(1_i64..1_000, 0..20),
            damaged in any::<prop::sample::Index>(),
        ) {
            let keys = latest.into_iter().map(|latest| KeyOffsets { latest, span: 1..latest + 1 }).collect();
            let checkpoint = IndexCheckpoint { earliest: 1, end: 1_000, keys };
            let own = header("id", &["a".to_owned()], None);
            let mut bytes = checkpoint.encode(&own);
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &own), Some(checkpoint));
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &header("id", &["b".to_owned()], None)), None);
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &header("id", &["a".to_owned()], Some("at"))), None);
            let at = damaged.index(bytes.len());
            prop_assert_eq!(IndexCheckpoint::decode(&bytes[..at], &own), None);
            bytes[at] ^= 1;
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &own), None);
        }
    }
}
