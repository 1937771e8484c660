//! The bucket backend: one object per slot.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use streamcast_store::PutOutcome;

use super::objects::{ObjectStore, delete_numbered};
use super::slots::{SlotStore, slot_name};
use crate::error::Result;

/// Stores each slot as the object `log/<20 digits>`, written by put-if-absent.
pub struct BucketSlotStore(Arc<dyn ObjectStore>);

impl BucketSlotStore {
    /// Creates a slot store among a group's objects.
    #[must_use]
    pub fn new(objects: Arc<dyn ObjectStore>) -> Self {
        Self(objects)
    }
}

#[async_trait]
impl SlotStore for BucketSlotStore {
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome> {
        self.0.put_if(&slot_name(slot), None, bytes).await
    }

    async fn read(&self, slot: u64) -> Result<Option<Bytes>> {
        self.0.get(&slot_name(slot)).await
    }

    async fn last_slot(&self) -> Result<Option<u64>> {
        Ok(None)
    }

    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()> {
        // A deposed leader's next slot is its successor's claim. Deleting that would let it append again.
        delete_numbered(&*self.0, "log", |slot| slot < floor && claims.binary_search(&slot).is_err()).await
    }

    fn forgets_trimmed_slots(&self) -> bool {
        true
    }
}
