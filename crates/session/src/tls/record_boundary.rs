//! Tracks TLS record boundaries in a received byte stream.

/// Size of a TLS record header: type, version and length (RFC 8446 section 5.1).
const HEADER_BYTES: u8 = 5;

/// Follows the record boundaries of incoming TLS data without decrypting it.
#[derive(Debug, Clone, Copy, Default)]
pub struct TlsRecordTracker {
    /// Number of bytes received so far of the current TLS record's five-byte header.
    header_bytes: u8,
    /// Payload bytes of the current TLS record that are still to come. While its header is incomplete, holds the part
    /// of the length field read so far.
    remaining: u16,
}

impl TlsRecordTracker {
    /// Consumes the next received bytes and returns the number of records that end in them.
    pub fn advance(&mut self, mut bytes: &[u8]) -> usize {
        let mut records = 0;
        while !bytes.is_empty() {
            self.take_record(&mut bytes);
            records += usize::from(self.is_at_boundary());
        }
        records
    }

    /// Splits off the prefix of `bytes` up to the end of the current record, or all of `bytes` if the record continues.
    pub(crate) fn take_record<'b>(&mut self, bytes: &mut &'b [u8]) -> &'b [u8] {
        let mut taken = 0;
        while self.header_bytes < HEADER_BYTES
            && let Some(&byte) = bytes.get(taken)
        {
            if self.header_bytes >= 3 {
                self.remaining = self.remaining << 8 | u16::from(byte);
            }
            self.header_bytes += 1;
            taken += 1;
        }
        let skipped = (bytes.len() - taken).min(usize::from(self.remaining));
        self.remaining -= skipped as u16;
        if self.header_bytes == HEADER_BYTES && self.remaining == 0 {
            *self = Self::default();
        }
        bytes.split_off(..taken + skipped).unwrap_or_default()
    }

    /// Returns whether the bytes consumed so far end on a record boundary.
    #[must_use]
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.header_bytes == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_found_for_any_chunking() {
        let mut bytes = Vec::new();
        let mut edges = vec![0];
        for length in [0u16, 1, 5, 255, 256, 16_640, 0, 0, 700] {
            bytes.extend_from_slice(&[23, 3, 3]);
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.resize(bytes.len() + usize::from(length), 23);
            edges.push(bytes.len());
        }
        for piece in [1, 2, 3, 4, 5, 6, 7, 255, 1_000, 20_000] {
            let (mut edge, mut at, mut records) = (TlsRecordTracker::default(), 0, 0);
            assert!(edge.is_at_boundary());
            for bytes in bytes.chunks(piece) {
                records += edge.advance(bytes);
                at += bytes.len();
                assert_eq!(records, edges[1..].iter().filter(|edge| **edge <= at).count());
                assert_eq!(edge.is_at_boundary(), edges.contains(&at), "{piece} at {at}");
            }
        }
    }
}
