//! Finds a group's leader without its bucket.

use std::sync::Arc;

use uuid::Uuid;

use super::{EtcdCluster, EtcdSlotStore};
use crate::envelope::Header;
use crate::error::{ReplicationError, Result};
use crate::group::parse_claim;
use crate::record::NodeIdentity;
use crate::settings::EtcdAccess;
use crate::store::{SlotStore as _, slot_name};

/// Returns the epoch and the node of the last claim in the log of `group`, or `None` if the log is empty. The chain of
/// digests is not verified, so the result is only for display.
///
/// # Errors
/// If a request fails or a slot is corrupt.
pub async fn read_last_claim(access: &EtcdAccess, group: Uuid) -> Result<Option<(u64, NodeIdentity)>> {
    let store = EtcdSlotStore::new(Arc::new(EtcdCluster::new(access)?), group);
    store.cluster.connect(&store.cluster.discover_id().await?).await?;
    let slot = store.last_slot().await?.unwrap_or(0);
    let Some(envelope) = store.read(slot).await? else { return Ok(None) };
    let epoch = Header::parse(&envelope, group).map_err(ReplicationError::corrupt(&slot_name(slot)))?.epoch;
    Ok(Some((epoch, parse_claim(store.read(epoch).await?, group, epoch)?.node)))
}
