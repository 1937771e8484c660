//! The checkpoint file of a key index (docs/internals/storage-format.md#data-root-layout).
//!
//! It holds offsets only, so erasures need not rewrite it. It is not synced: a file that is missing, damaged or
//! outdated only makes the next start read more of the log.
//!
//! The file is a header that names the format, the stream and the key, then little-endian `i64` values, then a CRC-32
//! of all that.

use std::io::{self, Read as _, Write as _};
use std::path::Path;

use streamcast_sys::nofollow_options;

/// The offsets from which a key index can be loaded again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexCheckpoint {
    /// First offset that the index covers.
    pub(super) earliest: i64,
    /// Exclusive end of the offsets that the index covers.
    pub(super) end: i64,
    /// For each key, the offsets of its latest and of its first row, in ascending order.
    pub(super) keys: Vec<(i64, i64)>,
}

/// Returns the header for a stream's UUID and key columns. A file with another header is ignored.
pub(super) fn header(stream_id: &str, columns: &[String]) -> Vec<u8> {
    format!("streamcast key index 1\n{stream_id}\n{}\n", columns.join(",")).into_bytes()
}

impl IndexCheckpoint {
    fn encode(&self, header: &[u8]) -> Vec<u8> {
        let pairs = std::iter::once((self.earliest, self.end)).chain(self.keys.iter().copied());
        let mut bytes = header.to_vec();
        bytes.extend(pairs.flat_map(<[i64; 2]>::from).flat_map(i64::to_le_bytes));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], header: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk()?;
        let body = content.strip_prefix(header).filter(|_| crc32fast::hash(content).to_le_bytes() == *checksum)?;
        let mut values = body.as_chunks().0.iter().copied().map(i64::from_le_bytes);
        let mut pairs = std::iter::from_fn(|| values.next().zip(values.next()));
        let (earliest, end) = pairs.next()?;
        let keys: Vec<_> = pairs.collect();
        let is_valid = keys.is_sorted() && keys.iter().all(|(latest, _)| (earliest..end).contains(latest));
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
            let checkpoint = IndexCheckpoint { earliest: 1, end: 1_000, keys: latest.iter().map(|it| (*it, 1)).collect() };
            let own = header("id", &["a".to_owned()]);
            let mut bytes = checkpoint.encode(&own);
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &own), Some(checkpoint));
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &header("id", &["b".to_owned()])), None);
            let at = damaged.index(bytes.len());
            prop_assert_eq!(IndexCheckpoint::decode(&bytes[..at], &own), None);
            bytes[at] ^= 1;
            prop_assert_eq!(IndexCheckpoint::decode(&bytes, &own), None);
        }
    }
}
