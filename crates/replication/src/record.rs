//! Records of the log and the encoding of their payloads.

use bytes::{BufMut as _, Bytes};

use crate::envelope::{Defect, EnvelopeKind, FieldReader, put_bytes};
use crate::fitness::Fitness;

/// A slot and its digest. Each slot includes the previous digest, so a position identifies the whole log up to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LogPosition {
    /// Slot number, starting at 1.
    pub slot: u64,
    /// SHA-256 of the slot's stored bytes.
    pub digest: [u8; 32],
}

impl LogPosition {
    /// The position before the first slot, which is that of an empty journal.
    pub const START: Self = Self { slot: 0, digest: [0; 32] };
}

/// A node, as named in its claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Identifier that is unique in the group and stable across restarts.
    pub id: String,
    /// Address at which the other nodes reach this one.
    pub address: String,
}

/// A complete record of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Position of the record's last slot.
    pub position: LogPosition,
    /// Slot of the claim of the leader that wrote the record.
    pub epoch: u64,
    /// That leader's wall clock, in Unix milliseconds.
    pub time_ms: u64,
    /// The decoded payload.
    pub content: RecordContent,
}

/// The payload of a [`Record`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordContent {
    /// The transaction bodies of one append, in order.
    Transactions(Vec<Bytes>),
    /// The heartbeat of a healthy leader.
    Heartbeat,
    /// The heartbeat of a leader with this fitness. Until the next record, a fitter node may claim without waiting.
    Offer(Fitness),
    /// The node became the leader.
    Claim(NodeIdentity),
    /// The leader stepped down.
    Release {
        /// Id of the node that may claim without waiting. `None` allows every node.
        successor: Option<String>,
    },
    /// The leader's journal has changes that the log lacks. Later transactions apply only to a later checkpoint.
    Gap,
    /// The leader began a checkpoint and a new key at this slot.
    Checkpoint,
}

impl RecordContent {
    pub(crate) fn decode(kind: EnvelopeKind, payload: Vec<u8>) -> Result<Self, Defect> {
        let payload = Bytes::from(payload);
        let mut fields = FieldReader(&payload);
        let content = match kind {
            EnvelopeKind::Transactions => {
                let mut bodies = Vec::new();
                while !fields.is_empty() {
                    bodies.push(payload.slice_ref(fields.bytes()?));
                }
                Self::Transactions(bodies)
            }
            EnvelopeKind::Heartbeat => Self::Heartbeat,
            EnvelopeKind::Offer => {
                let [tag] = fields.array()?;
                Self::Offer(Fitness::from_tag(tag).ok_or("unknown fitness")?)
            }
            EnvelopeKind::Claim => Self::Claim(ClaimPayload::read(&mut fields)?.node),
            EnvelopeKind::Release if fields.is_empty() => Self::Release { successor: None },
            EnvelopeKind::Release => Self::Release { successor: Some(fields.string()?) },
            EnvelopeKind::Gap => Self::Gap,
            EnvelopeKind::Checkpoint => Self::Checkpoint,
            EnvelopeKind::CheckpointPart | EnvelopeKind::Floor => return Err("not a log record"),
        };
        if fields.is_empty() { Ok(content) } else { Err("trailing bytes") }
    }
}

/// Encodes the payload of a transactions record (the bodies) or a release (the successor, if any).
pub(crate) fn encode_list(items: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut payload = Vec::with_capacity(items.iter().map(|item| 8 + item.as_ref().len()).sum());
    items.iter().for_each(|item| put_bytes(&mut payload, item.as_ref()));
    payload
}

/// The payload of a claim. Claims form a linked list, from which a checkpoint learns the slots to keep.
pub(crate) struct ClaimPayload {
    /// Slot of the previous claim; 0 for the first.
    pub(crate) previous_epoch: u64,
    pub(crate) node: NodeIdentity,
}

impl ClaimPayload {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        payload.put_u64_le(self.previous_epoch);
        put_bytes(&mut payload, self.node.id.as_bytes());
        put_bytes(&mut payload, self.node.address.as_bytes());
        payload
    }

    pub(crate) fn read(fields: &mut FieldReader<'_>) -> Result<Self, Defect> {
        Ok(Self {
            previous_epoch: fields.u64()?,
            node: NodeIdentity { id: fields.string()?, address: fields.string()? },
        })
    }
}
