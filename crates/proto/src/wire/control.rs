//! Control messages: the objects that a subscriber gets between its rows (docs/reference/subscriptions.md#notices).

use serde::{Deserialize, Serialize};

/// The subprotocol with which a subscriber of the Python package asks for [`ControlMessage::ReplayEnd`].
pub const CONTROL_SUBPROTOCOL: &str = "streamcast.control.1";

/// The notices that a subscriber asks for with `control=`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Notices {
    /// Whether it gets [`ControlMessage::ReplayEnd`].
    pub replay_end: bool,
    /// Whether it gets [`ControlMessage::Position`].
    pub position: bool,
    /// Whether it gets [`ControlMessage::Erasure`].
    pub erasure: bool,
}

impl Notices {
    /// Parses the names of notices.
    pub(super) fn parse<'n>(names: impl Iterator<Item = &'n str>) -> Result<Self, String> {
        let mut notices = Self::default();
        for name in names {
            *match name {
                "replay_end" => &mut notices.replay_end,
                "position" => &mut notices.position,
                "erasure" => &mut notices.erasure,
                _ => return Err("control must be a list of replay_end, position and erasure".to_owned()),
            } = true;
        }
        Ok(notices)
    }

    /// Iterates over the names of the requested notices.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [("replay_end", self.replay_end), ("position", self.position), ("erasure", self.erasure)];
        all.into_iter().filter_map(|(name, is_set)| is_set.then_some(name))
    }

    /// Whether no notice is requested.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// An erasure, as a subscriber learns of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureNotice {
    /// Offset of the erasure's marker.
    pub offset: u64,
    /// Time of the erasure, in microseconds since the Unix epoch. The rows of an amendment follow the marker and have
    /// this timestamp.
    pub timestamp: i64,
    /// Half-open ranges of the erased offsets, ascending.
    pub erased: Vec<(u64, u64)>,
}

/// The place at which a subscriber continues in a ring (docs/internals/shared-memory.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingNotice {
    /// The subscription of a multiplexed connection. The notice needs no selector.
    pub id: Option<u32>,
    /// Whether the ring's file comes with the notice. Otherwise the ring is the subscription's previous one.
    pub file: bool,
    /// The position of the first byte to read.
    pub position: u64,
    /// The number of messages before that position.
    pub messages: u64,
    /// The payload of the [`OPCODE_DETACH`] frame after which the rows continue on the socket.
    pub ticket: u64,
}

/// Opcode of the frame in a ring that returns one reader to its socket, or all of them if it has no payload.
pub const OPCODE_DETACH: u8 = 11;

/// A message whose member `control` names its kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "control", rename_all = "snake_case")]
pub enum ControlMessage {
    /// The stored rows have been sent, and live rows follow.
    ReplayEnd {
        /// The end of the replay; `None` on a live-only stream.
        end_offset: Option<i64>,
    },
    /// All requested rows below an offset have been sent.
    Position {
        /// The offset at which to resume.
        offset: u64,
    },
    /// Rows were erased.
    Erasure(ErasureNotice),
    /// The connection is alive.
    Heartbeat,
    /// A change of keys applies to the rows that follow.
    Changed {
        /// First offset to which the new filter applies; `None` on a live-only stream.
        offset: Option<u64>,
        /// The new filter, as JSON text.
        #[serde(rename = "where")]
        filter: String,
        /// Number of latest rows of the added keys that come first. They are below `offset`.
        snapshot_rows: u64,
    },
    /// A change of keys was refused, and the subscription continues as before.
    ChangeRefused {
        /// The reason.
        detail: String,
    },
    /// The streams that match a pattern.
    Streams {
        /// Their names, sorted.
        names: Vec<String>,
    },
    /// A subscription of a multiplexed connection has ended.
    Closed {
        /// The close code that a connection of its own would have got.
        code: u16,
        /// The close reason likewise.
        reason: String,
    },
    /// The rows that follow are in a ring in shared memory.
    Ring(RingNotice),
    /// A message of a later version.
    #[serde(other)]
    Unknown,
}

impl ControlMessage {
    /// Encodes the message as a WebSocket text frame.
    #[must_use]
    pub fn frame(&self) -> Vec<u8> {
        let mut frame = Vec::new();
        // Serializing numbers and strings cannot fail.
        crate::push_frame(&mut frame, crate::OPCODE_TEXT, &serde_json::to_vec(self).unwrap_or_default());
        frame
    }
}
