//! The interface of a store of write-once slots.

use async_trait::async_trait;
use bytes::Bytes;
use streamcast_store::PutOutcome;

use super::objects::numbered_name;
use crate::error::Result;

/// A linearizable store of write-once slots. Each call is one attempt: the protocol adds timeouts and retries, and
/// assumes that a failed or cancelled write may still take effect at any later time.
#[async_trait]
pub trait SlotStore: Send + Sync {
    /// Writes `slot` unless it is taken. A slot that already holds `bytes` counts as written.
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome>;

    /// Reads a slot; `None` if it is not written yet or was trimmed.
    async fn read(&self, slot: u64) -> Result<Option<Bytes>>;

    /// Returns the highest slot ever written, or `None` if the store does not track it.
    async fn last_slot(&self) -> Result<Option<u64>>;

    /// Deletes the slots below `floor`. `claims` are the slots of all claims up to there, in ascending order. The last
    /// one must be kept, and all of them if the store [forgets trimmed slots](Self::forgets_trimmed_slots).
    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()>;

    /// Whether a trimmed slot can be written again.
    fn forgets_trimmed_slots(&self) -> bool;

    /// Number of replicas that can answer a read from their own copy.
    fn replica_count(&self) -> usize {
        1
    }

    /// Sends later requests to the next replica.
    fn switch_replica(&self) {}
}

/// Name of a slot, relative to its group.
pub(crate) fn slot_name(slot: u64) -> String {
    numbered_name("log", slot)
}
