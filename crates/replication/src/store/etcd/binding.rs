//! Binds a group to its etcd cluster, and takes from there the key that wraps the log's keys.

use std::time::Duration;

use bytes::Bytes;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::EtcdSlotStore;
use crate::environment::random_bytes;
use crate::error::{ReplicationError, Result};
use crate::group::Group;
use crate::key_wrapping::WrappingKey;
use crate::store::SlotStore as _;

/// The object that holds the id of the group's cluster, in hexadecimal.
pub(super) const CLUSTER_ID: &str = "etcd-cluster";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Connects to the group's cluster, and records its id if the group has none. Waits while etcd is unreachable.
    pub(crate) async fn bind_to_etcd(&self, store: &EtcdSlotStore) -> Result<()> {
        let mut is_reported = false;
        loop {
            match self.try_bind(store).await {
                Err(error @ ReplicationError::Unavailable { .. }) => {
                    if !is_reported {
                        tracing::warn!(error = %error.coded(), "cannot read the replication log; retrying");
                    }
                    is_reported = true;
                    self.environment().sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_bind(&self, store: &EtcdSlotStore) -> Result<()> {
        let id = loop {
            if let Some(stored) = self.get_object(CLUSTER_ID).await? {
                break parse_id(&stored);
            }
            self.record_cluster(store).await?;
        };
        store.cluster.connect(&id).await?;
        let secret = store.get_or_create("wrapping-key", &random_bytes::<32>(self.environment())).await?;
        self.inner.wrapping_key.get_or_init(|| WrappingKey::derive(&secret));
        Ok(())
    }

    /// Of concurrent callers, one records its cluster.
    async fn record_cluster(&self, store: &EtcdSlotStore) -> Result<()> {
        // A key is created after the first slot, so the cluster of a group that has one is not empty.
        let has_log = !self.list_keys().await?.is_empty();
        let id = store.cluster.discover_id().await?;
        if has_log {
            store.cluster.connect(&id).await?;
            if store.last_slot().await? == Some(0) {
                let reason = format!("the etcd cluster {id} does not hold the log of this group");
                return Err(ReplicationError::InvalidBackend { reason });
            }
        }
        self.put_object(CLUSTER_ID, None, Bytes::from(id)).await.map(drop)
    }
}

pub(super) fn parse_id(stored: &[u8]) -> String {
    String::from_utf8_lossy(stored).trim().to_owned()
}
