//! Models of a bucket and of etcd. The bucket backend itself is the production code.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use streamcast_replication::{
    BucketSlotStore, Group, LogSettings, NodeIdentity, ObjectStore, ReplicationError, SlotStore,
};
use streamcast_store::PutOutcome;

use crate::world::World;

pub(crate) type Result<T, E = ReplicationError> = std::result::Result<T, E>;

pub(crate) const SETTINGS: LogSettings = LogSettings {
    heartbeat_interval: Duration::from_millis(50),
    claim_after: Duration::from_millis(150),
    poll_interval: Duration::from_millis(30),
    append_timeout: Duration::from_millis(60),
    read_timeout: Duration::from_millis(100),
    checkpoint_interval: Duration::from_millis(200),
    trim_delay: Duration::from_millis(40),
    checkpoint_min_bytes: 2_000,
    max_slot_bytes: 64,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backend {
    Bucket,
    Etcd,
}

/// A deliberate violation of one safety rule, made outside the production code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sabotage {
    CommitBeforeAppend,
    DeleteClaims,
    DeleteFloorSlot,
    NoFloorCheck,
    NoBarrier,
    UnorderedTableOwners,
}

pub(crate) fn identity(id: &str) -> NodeIdentity {
    NodeIdentity { id: id.to_owned(), address: format!("{id}:8765") }
}

pub(crate) async fn open(world: &World, backend: Backend, sabotage: Option<Sabotage>) -> Result<Group> {
    let (objects, environment) = (Arc::new(world.clone()), Arc::new(world.clone()));
    let settings = world.state().settings;
    match backend {
        Backend::Bucket => {
            let slots = SabotagedBucket { slots: BucketSlotStore::new(objects.clone()), sabotage };
            Group::open_with(objects, "bucket", |_| Ok(slots), environment, settings, None).await
        }
        Backend::Etcd => {
            let slots = ModelEtcd { world: world.clone(), member: AtomicUsize::new(0) };
            Group::open_with(objects, "etcd", |_| Ok(slots), environment, settings, None).await
        }
    }
}

fn outcome(is_written: bool) -> PutOutcome {
    if is_written { PutOutcome::Written } else { PutOutcome::Conflict }
}

#[async_trait]
impl ObjectStore for World {
    async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let name = name.to_owned();
        self.bucket_request(move |servers| servers.objects.get(&name).cloned()).await
    }

    async fn put_if(&self, name: &str, expected: Option<Bytes>, bytes: Bytes) -> Result<PutOutcome> {
        let name = name.to_owned();
        self.bucket_request(move |servers| {
            if servers.objects.get(&name) == expected.as_ref() || servers.ignores_conditions {
                servers.objects.insert(name.clone(), bytes.clone());
            }
            outcome(servers.objects.get(&name) == Some(&bytes))
        })
        .await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>> {
        let names = format!("{directory}/")..format!("{directory}0");
        self.bucket_request(move |servers| servers.objects.range(names.clone()).map(|(name, _)| name.clone()).collect())
            .await
    }

    /// Deletes in two steps, and the later names first, because a bulk deletion is neither atomic nor ordered.
    async fn delete(&self, names: &[String]) -> Result<()> {
        let (first, second) = names.split_at(self.below(names.len() as u64) as usize);
        for names in [second.to_vec(), first.to_vec()] {
            self.bucket_request(move |servers| names.iter().for_each(|name| drop(servers.objects.remove(name))))
                .await?;
        }
        Ok(())
    }
}

struct SabotagedBucket {
    slots: BucketSlotStore,
    sabotage: Option<Sabotage>,
}

#[async_trait]
impl SlotStore for SabotagedBucket {
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome> {
        self.slots.append(slot, bytes).await
    }

    async fn read(&self, slot: u64) -> Result<Option<Bytes>> {
        self.slots.read(slot).await
    }

    async fn last_slot(&self) -> Result<Option<u64>> {
        self.slots.last_slot().await
    }

    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()> {
        match self.sabotage {
            // Followers read the last claim when they start, so deleting that one would only stop them.
            Some(Sabotage::DeleteClaims) => self.slots.trim(floor, &claims[claims.len() - 1..]).await,
            Some(Sabotage::DeleteFloorSlot) => self.slots.trim(floor + 1, claims).await,
            _ => self.slots.trim(floor, claims).await,
        }
    }

    fn forgets_trimmed_slots(&self) -> bool {
        self.slots.forgets_trimmed_slots() && self.sabotage != Some(Sabotage::NoFloorCheck)
    }
}

struct ModelEtcd {
    world: World,
    member: AtomicUsize,
}

#[async_trait]
impl SlotStore for ModelEtcd {
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome> {
        let request = self.world.request(move |servers| {
            if servers.etcd_head + 1 == slot {
                servers.etcd_head = slot;
                servers.etcd_slots.insert(slot, bytes.clone());
            }
            outcome(servers.etcd_slots.get(&slot) == Some(&bytes))
        });
        request.await
    }

    async fn read(&self, slot: u64) -> Result<Option<Bytes>> {
        let is_first_member = self.member.load(Relaxed).is_multiple_of(3);
        let request = self.world.request(move |servers| {
            let stored = servers.etcd_slots.get(&slot)?;
            let is_damaged = is_first_member && servers.damaged_etcd_slot == Some(slot);
            Some(if is_damaged { flip_bit(stored, stored.len() - 1) } else { stored.clone() })
        });
        request.await
    }

    async fn last_slot(&self) -> Result<Option<u64>> {
        self.world.request(|servers| Some(servers.etcd_head)).await
    }

    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()> {
        let claim = claims.last().copied();
        let is_kept = move |slot: u64| slot >= floor || Some(slot) == claim;
        self.world.request(move |servers| servers.etcd_slots.retain(|slot, _| is_kept(*slot))).await
    }

    fn forgets_trimmed_slots(&self) -> bool {
        false
    }

    fn replica_count(&self) -> usize {
        3
    }

    fn switch_replica(&self) {
        self.member.fetch_add(1, Relaxed);
    }
}

pub(crate) fn flip_bit(bytes: &[u8], index: usize) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[index] ^= 1;
    bytes.into()
}
