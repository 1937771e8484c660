//! The envelope of slots, checkpoint parts and the floor: a plaintext header and a payload sealed with AES-256-GCM.
//!
//! The layout is described in docs/internals/replication.md.

use std::sync::LazyLock;

use bytes::{BufMut as _, Bytes};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use uuid::Uuid;

use crate::record::LogPosition;

const MAGIC: [u8; 4] = *b"SCRL";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 107;
const TAG_BYTES: usize = 16;
const FLAG_MORE: u8 = 1;
const FLAG_ZSTD: u8 = 2;
/// Smaller payloads are not compressed.
const MIN_COMPRESSED_BYTES: usize = 256;

/// Description of a parse failure.
pub(crate) type Defect = &'static str;

/// An AES-256-GCM key.
pub(crate) struct SealingKey(LessSafeKey);

/// The all-zero key, for envelopes that hold no user data and must outlive key deletion. Their tag is only a checksum.
pub(crate) static CHECKSUM_KEY: LazyLock<SealingKey> = LazyLock::new(|| SealingKey::new(&[0; 32]));

impl SealingKey {
    pub(crate) fn new(bytes: &[u8; 32]) -> Self {
        // panics: the length is that of an AES-256 key.
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, bytes).expect("32-byte key")))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnvelopeKind {
    Transactions = 1,
    Heartbeat = 2,
    Claim = 3,
    Release = 4,
    Gap = 5,
    Checkpoint = 6,
    CheckpointPart = 7,
    Floor = 8,
    Offer = 9,
}

impl EnvelopeKind {
    fn from_tag(tag: u8) -> Option<Self> {
        use EnvelopeKind::{Checkpoint, CheckpointPart, Claim, Floor, Gap, Heartbeat, Offer, Release, Transactions};
        let kinds = [Transactions, Heartbeat, Claim, Release, Gap, Checkpoint, CheckpointPart, Floor, Offer];
        kinds.into_iter().find(|kind| *kind as u8 == tag)
    }
}

/// The state of the log after a slot: all that is needed to write the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogTail {
    pub(crate) position: LogPosition,
    pub(crate) epoch: u64,
    /// The key that seals transactions. Each checkpoint marker increments it.
    pub(crate) key_id: u64,
    /// Total size of all slots so far, including trimmed ones.
    pub(crate) log_bytes: u64,
}

impl LogTail {
    pub(crate) const EMPTY: Self = Self { position: LogPosition::START, epoch: 0, key_id: 1, log_bytes: 0 };

    pub(crate) fn next_slot(&self) -> u64 {
        self.position.slot.saturating_add(1)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub(crate) kind: EnvelopeKind,
    /// The payload continues in the next envelope.
    pub(crate) has_more: bool,
    pub(crate) is_compressed: bool,
    pub(crate) group: Uuid,
    pub(crate) slot: u64,
    pub(crate) epoch: u64,
    pub(crate) previous_digest: [u8; 32],
    pub(crate) key_id: u64,
    /// Total size of the slots before this one.
    pub(crate) log_bytes: u64,
    pub(crate) time_ms: u64,
    /// Also keeps two claims from being equal, which a put-if-absent would report as won by both writers.
    pub(crate) nonce: [u8; 12],
}

impl Header {
    /// Parses the header of an envelope of `group`. It is not authenticated until [`Self::open`] succeeds.
    pub(crate) fn parse(envelope: &[u8], group: Uuid) -> Result<Self, Defect> {
        let mut fields = FieldReader(envelope);
        if fields.array()? != MAGIC {
            return Err("wrong magic number");
        }
        let [version, kind, flags] = fields.array()?;
        if version != VERSION || flags & !(FLAG_MORE | FLAG_ZSTD) != 0 {
            return Err("unknown format version");
        }
        let header = Self {
            kind: EnvelopeKind::from_tag(kind).ok_or("unknown record kind")?,
            has_more: flags & FLAG_MORE != 0,
            is_compressed: flags & FLAG_ZSTD != 0,
            group: Uuid::from_bytes(fields.array()?),
            slot: fields.u64()?,
            epoch: fields.u64()?,
            previous_digest: fields.array()?,
            key_id: fields.u64()?,
            log_bytes: fields.u64()?,
            time_ms: fields.u64()?,
            nonce: fields.array()?,
        };
        if header.group == group { Ok(header) } else { Err("written by another group") }
    }

    pub(crate) fn seal(&self, key: &SealingKey, payload: &[u8]) -> Bytes {
        let mut envelope = Vec::with_capacity(HEADER_BYTES + payload.len() + TAG_BYTES);
        let flags = (u8::from(self.has_more) * FLAG_MORE) | (u8::from(self.is_compressed) * FLAG_ZSTD);
        envelope.put_slice(&MAGIC);
        envelope.put_slice(&[VERSION, self.kind as u8, flags]);
        envelope.put_slice(self.group.as_bytes());
        envelope.put_u64_le(self.slot);
        envelope.put_u64_le(self.epoch);
        envelope.put_slice(&self.previous_digest);
        envelope.put_u64_le(self.key_id);
        envelope.put_u64_le(self.log_bytes);
        envelope.put_u64_le(self.time_ms);
        envelope.put_slice(&self.nonce);
        envelope.put_slice(payload);
        let (header, payload) = envelope.split_at_mut(HEADER_BYTES);
        let tag =
            key.0.seal_in_place_separate_tag(Nonce::assume_unique_for_key(self.nonce), Aad::from(header), payload);
        // panics: sealing fails only above 64 GiB, and payloads are split into far smaller parts.
        envelope.put_slice(tag.expect("payload within the AES-GCM limit").as_ref());
        envelope.into()
    }

    /// Authenticates the envelope from which this header was parsed, and returns its payload.
    pub(crate) fn open(&self, key: &SealingKey, envelope: &[u8]) -> Result<Vec<u8>, Defect> {
        let (header, sealed) = envelope.split_at_checked(HEADER_BYTES).ok_or("truncated")?;
        let mut payload = sealed.to_vec();
        let opened = key.0.open_in_place(Nonce::assume_unique_for_key(self.nonce), Aad::from(header), &mut payload);
        let length = opened.map_err(|_| "authentication failed")?.len();
        payload.truncate(length);
        Ok(payload)
    }

    /// Returns the state of the log after the slot that holds `envelope`.
    pub(crate) fn tail(&self, envelope: &[u8]) -> LogTail {
        LogTail {
            position: LogPosition { slot: self.slot, digest: sha256(envelope) },
            epoch: self.epoch,
            key_id: self.key_id,
            log_bytes: self.log_bytes.saturating_add(envelope.len() as u64),
        }
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

/// Compresses a payload if that makes it smaller, and returns whether it did.
pub(crate) fn compress(payload: Vec<u8>) -> (Vec<u8>, bool) {
    if payload.len() >= MIN_COMPRESSED_BYTES
        && let Ok(compressed) = zstd::bulk::compress(&payload, 1)
        && compressed.len() < payload.len()
    {
        return (compressed, true);
    }
    (payload, false)
}

/// Reverses [`compress`]. The size is not limited, because only payloads authenticated by a secret key get here.
pub(crate) fn decompress(payload: Vec<u8>, is_compressed: bool) -> Result<Vec<u8>, Defect> {
    if is_compressed { zstd::stream::decode_all(&payload[..]).map_err(|_| "invalid zstd data") } else { Ok(payload) }
}

/// Appends a field that [`FieldReader::bytes`] reads.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u64_le(bytes.len() as u64);
    out.put_slice(bytes);
}

/// Bounds-checked reader of little-endian fields.
pub(crate) struct FieldReader<'a>(pub(crate) &'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Defect> {
        let (field, rest) = self.0.split_first_chunk().ok_or("truncated")?;
        self.0 = rest;
        Ok(*field)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Defect> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Defect> {
        let length = usize::try_from(self.u64()?).map_err(|_| "truncated")?;
        self.0.split_off(..length).ok_or("truncated")
    }

    pub(crate) fn string(&mut self) -> Result<String, Defect> {
        str::from_utf8(self.bytes()?).map(str::to_owned).map_err(|_| "invalid UTF-8")
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
