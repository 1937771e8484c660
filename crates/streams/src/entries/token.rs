//! Batch ids, entry ids and cursors (`docs/reference/http-api.md`, "Cursors and ids").
//!
//! All three are derived from the stream's UUID and a row's permanent offset or timestamp. No lookup table is needed,
//! and sealing, compaction, eviction and purging cannot change them.
//!
//! A **batch id** is a UUIDv7 built from the batch's timestamp. The writer gives each insert and erasure a timestamp of
//! its own, later than all before it, so ids sort in commit order even if the clock steps back. A **cursor** or **entry
//! id** is 16 bytes: a SipHash checksum of the offset, and the offset masked with a hash of that checksum. The cursors
//! of a read by event time end with its `since` time, because rows from before that time can follow at any offset.

use data_encoding::BASE64URL_NOPAD;
use sha2::{Digest as _, Sha256};
use siphasher::sip::SipHasher24;

const CURSOR_PREFIX: &str = "cur_";
const ENTRY_PREFIX: &str = "ent_";

/// Separates a cursor's offset from its `since` time, which is in nanoseconds since the Unix epoch.
const SINCE_SEPARATOR: char = '.';

/// Length of 16 bytes in unpadded base64.
const CODE_CHARS: usize = 22;

/// Number of bits in a batch id of the earlier, offset-based layout that are derived from the stream.
const STREAM_BITS: u32 = 11;

/// Encodes and decodes the cursors, entry ids and batch ids of one stream.
#[derive(Debug, Clone)]
pub struct CursorCodec {
    mac: SipHasher24,
    cipher: SipHasher24,
    stream_hash: u64,
    /// Batches below this offset were acknowledged with an offset-based id, by an earlier broker version.
    offset_ids_end: i64,
    since_ns: Option<i128>,
}

impl CursorCodec {
    /// Derives the codec's keys from the stream's UUID.
    #[must_use]
    pub fn new(stream_id: &str) -> Self {
        let digest = Sha256::new().chain_update(b"streamcast cursor 1\n").chain_update(stream_id).finalize();
        let word = |index: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&digest[index * 8..][..8]);
            u64::from_le_bytes(bytes)
        };
        let mac = SipHasher24::new_with_keys(word(0), word(1));
        let cipher = SipHasher24::new_with_keys(word(2), word(3));
        Self { mac, cipher, stream_hash: hash_words(&mac, 0, 0), offset_ids_end: 0, since_ns: None }
    }

    /// Keeps the offset-based ids of the inserts and erasures below offset `end`.
    #[must_use]
    pub(crate) fn with_offset_ids_below(self, end: i64) -> Self {
        Self { offset_ids_end: end, ..self }
    }

    /// Returns a codec whose cursors continue a read of the rows with an event time of at least `since_ns`.
    #[must_use]
    pub fn with_since(&self, since_ns: Option<i128>) -> Self {
        Self { since_ns, ..self.clone() }
    }

    /// Returns the time that [`CursorCodec::with_since`] added to `cursor`.
    #[must_use]
    pub fn decode_since(cursor: &str) -> Option<i128> {
        cursor.split_once(SINCE_SEPARATOR)?.1.parse().ok()
    }

    /// Appends the id of the batch whose rows have the timestamp `ts_us`.
    pub fn push_batch_id(&self, out: &mut Vec<u8>, ts_us: i64) {
        // The 12 bits after the version hold the microseconds (RFC 9562, section 6.2, method 3). They start at 1, so
        // that the id sorts after an offset-based one of the same millisecond.
        let high = uuid_prefix(ts_us) | (ts_us.max(0) as u64 % 1000 + 1);
        let id = uuid::Uuid::from_u64_pair(high, 0b10 << 62 | self.stream_hash >> 2);
        out.extend_from_slice(id.hyphenated().encode_lower(&mut uuid::Uuid::encode_buffer()).as_bytes());
    }

    /// Appends the cursor that points just before `offset`.
    pub fn push_cursor(&self, out: &mut Vec<u8>, offset: i64) {
        out.extend_from_slice(CURSOR_PREFIX.as_bytes());
        self.push_code(out, 1, offset);
        if let Some(since_ns) = self.since_ns {
            out.extend_from_slice(format!("{SINCE_SEPARATOR}{since_ns}").as_bytes());
        }
    }

    /// Appends the id of the entry at `offset`.
    pub fn push_entry_id(&self, out: &mut Vec<u8>, offset: i64) {
        out.extend_from_slice(ENTRY_PREFIX.as_bytes());
        self.push_code(out, 2, offset);
    }

    /// Returns the opaque pagination cursor from which a read resumes at the row with this offset.
    #[must_use]
    pub fn cursor(&self, offset: i64) -> String {
        ascii_string(|out| self.push_cursor(out, offset))
    }

    /// Returns the id of the entry at `offset`.
    #[must_use]
    #[expect(clippy::allow_attributes, reason = "the lint does not fire in every build of this file")]
    #[allow(dead_code, reason = "used by the tests and the fuzz targets")]
    pub fn entry_id(&self, offset: i64) -> String {
        ascii_string(|out| self.push_entry_id(out, offset))
    }

    /// Returns the offset of the first row after `cursor`, or `None` if the cursor is malformed or from another stream.
    #[must_use]
    pub fn decode_cursor(&self, cursor: &str) -> Option<i64> {
        let position = match cursor.split_once(SINCE_SEPARATOR) {
            Some((position, _)) if Self::decode_since(cursor).is_some() => position,
            _ => cursor,
        };
        self.decode(1, position.strip_prefix(CURSOR_PREFIX)?)
    }

    /// Returns the offset of the entry with this id, or `None` if the id is malformed or from another stream.
    #[must_use]
    pub(crate) fn decode_entry_id(&self, id: &str) -> Option<i64> {
        self.decode(2, id.strip_prefix(ENTRY_PREFIX)?)
    }

    /// Returns the id of the batch that starts at `offset` and was committed at `ts_us`.
    #[must_use]
    pub fn batch_id(&self, ts_us: i64, offset: i64) -> String {
        if offset >= self.offset_ids_end {
            return ascii_string(|out| self.push_batch_id(out, ts_us));
        }
        // The offset-based layout has 63 bits of offset and 11 bits from the stream in place of the random bits.
        let offset = offset.max(0) as u64;
        let high = uuid_prefix(ts_us) | offset >> 51;
        let low = 0b10 << 62 | (offset & ((1 << 51) - 1)) << STREAM_BITS | self.stream_hash & ((1 << STREAM_BITS) - 1);
        uuid::Uuid::from_u64_pair(high, low).hyphenated().to_string()
    }

    fn push_code(&self, out: &mut Vec<u8>, kind: u64, offset: i64) {
        let check = hash_words(&self.mac, kind, offset as u64);
        let masked = offset as u64 ^ hash_words(&self.cipher, kind, check);
        let mut code = [0; 16];
        code[..8].copy_from_slice(&check.to_le_bytes());
        code[8..].copy_from_slice(&masked.to_le_bytes());
        let start = out.len();
        out.resize(start + CODE_CHARS, 0);
        BASE64URL_NOPAD.encode_mut(&code, &mut out[start..]);
    }

    fn decode(&self, kind: u64, code: &str) -> Option<i64> {
        if code.len() != CODE_CHARS {
            return None;
        }
        let bytes = BASE64URL_NOPAD.decode(code.as_bytes()).ok()?;
        let check = u64::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
        let masked = u64::from_le_bytes(bytes.get(8..)?.try_into().ok()?);
        let offset = masked ^ hash_words(&self.cipher, kind, check);
        let is_authentic = hash_words(&self.mac, kind, offset) == check;
        i64::try_from(offset).ok().filter(|offset| is_authentic && *offset > 0)
    }
}

/// Returns the first half of a UUIDv7 with its millisecond timestamp and version.
fn uuid_prefix(ts_us: i64) -> u64 {
    (ts_us.max(0) as u64 / 1000) << 16 | 7 << 12
}

/// SipHash-2-4 of two little-endian words. Part of the cursor format, so it must never change.
fn hash_words(hasher: &SipHasher24, first: u64, second: u64) -> u64 {
    hasher.hash([first.to_le_bytes(), second.to_le_bytes()].as_flattened())
}

/// Collects the ASCII bytes that `push` writes into a string.
fn ascii_string(push: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = Vec::with_capacity(32);
    push(&mut out);
    String::from_utf8(out).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STREAM: &str = "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14";

    #[test]
    fn hash_matches_the_siphash_reference_vector() {
        // The key and the message are both the bytes 0 to 15.
        let (low, high) = (0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908);
        assert_eq!(hash_words(&SipHasher24::new_with_keys(low, high), low, high), 0x3f2a_cc7f_57c2_9bdb);
    }

    #[test]
    fn encodings_are_stable() {
        // Clients store cursors indefinitely, so these strings must never change.
        let codec = CursorCodec::new(STREAM);
        assert_eq!(codec.cursor(1), "cur_g_JSyGtXhlp8bQc9LKUlQg");
        assert_eq!(codec.entry_id(1), "ent_dt3xXoNCBdmCM-dGvXDokw");
        let upgraded = codec.clone().with_offset_ids_below(2);
        assert_eq!(upgraded.batch_id(1_795_979_200_460_601, 1), "01a228b3-c7cc-7000-8000-000000000c6e");
        assert_eq!(upgraded.batch_id(1_795_979_200_460_601, 2), "01a228b3-c7cc-725a-acc7-07bd457b071b");
        for (offset, cursor, entry_id) in [
            (2, "cur_ldYg7pw1gV14p4cxAFj8Sg", "ent_XK606LYXNis6ePSJJ3WxJQ"),
            (256, "cur_FLMlF23NOxK1Onx-vzi6wQ", "ent_T03KERhPDDPKHFfHx5eAjw"),
            (1 << 32, "cur_fblqrjFtdY6T3ttRuqDVYw", "ent_8XjTkuNbyI6OXcAfUO0svg"),
            (i64::MAX, "cur_NdykiX-XZbk4e0__9enWbg", "ent_up9VFgxJzNy2u6r_n_rz2g"),
        ] {
            assert_eq!((codec.cursor(offset).as_str(), codec.entry_id(offset).as_str()), (cursor, entry_id));
            assert_eq!((codec.decode_cursor(cursor), codec.decode_entry_id(entry_id)), (Some(offset), Some(offset)));
        }
    }

    #[test]
    fn foreign_and_tampered_cursors_are_rejected() {
        let codec = CursorCodec::new(STREAM);
        let other = CursorCodec::new("79c6ab49-7ea5-482d-8bb0-9eef7a4b4b15");
        let cursor = codec.cursor(77);
        assert_eq!(codec.decode_cursor(&cursor), Some(77));
        assert_eq!(other.decode_cursor(&cursor), None);
        assert_eq!(codec.decode_entry_id(&cursor), None);
        assert_eq!(codec.decode_cursor(&codec.entry_id(77)), None);
        assert_eq!(codec.decode_cursor(&codec.entry_id(77).replace("ent_", "cur_")), None);
        for bad in ["", "cur_", "cur_AAAAAAAAAAAAAAAAAAAAAA", "cur_é", &cursor[..25], &format!("{cursor}A"), "77"] {
            assert_eq!(codec.decode_cursor(bad), None, "{bad}");
        }
        for index in 4..cursor.len() {
            let mut changed = cursor.clone().into_bytes();
            changed[index] = if changed[index] == b'A' { b'B' } else { b'A' };
            assert_eq!(codec.decode_cursor(&String::from_utf8(changed).expect("ascii")), None, "at {index}");
        }
    }

    proptest! {
        #[test]
        fn offsets_round_trip(offset in 1..i64::MAX) {
            let codec = CursorCodec::new(STREAM);
            prop_assert_eq!(codec.cursor(offset).len(), 26);
            prop_assert_eq!(codec.decode_cursor(&codec.cursor(offset)), Some(offset));
            prop_assert_eq!(codec.decode_entry_id(&codec.entry_id(offset)), Some(offset));
        }

        #[test]
        fn batch_ids_grow_in_commit_order_whatever_the_clock_does(
            start in 0..i64::MAX / 2,
            history in prop::collection::vec((1_i64..100_000, -5_000_000_i64..5_000_000), 1..40),
        ) {
            let codec = CursorCodec::new(STREAM);
            let (mut clock_us, mut stamp_us, mut offset) = (1_795_979_200_460_601_i64, i64::MIN, start + 1);
            let mut before = String::new();
            for (rows, step_us) in history {
                clock_us += step_us;
                // Like the writer, give each batch a later timestamp than the previous one.
                stamp_us = (stamp_us + 1).max(clock_us);
                let id = codec.batch_id(stamp_us, offset);
                prop_assert!(id > before, "{} after {}", id, before);
                let parsed = uuid::Uuid::parse_str(&id).expect("a uuid");
                prop_assert_eq!(parsed.get_version_num(), 7);
                prop_assert_eq!(parsed.get_variant(), uuid::Variant::RFC4122);
                prop_assert_eq!((parsed.as_u128() >> 80) as i64, stamp_us / 1000);
                before = id;
                offset += rows;
            }
        }
    }
}
