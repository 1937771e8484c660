//! The etcd backend, through the v3 JSON gateway.
//!
//! The key `head` is rewritten with every slot, so its version is the number of the last slot. An append is one
//! transaction that requires that version to be the previous slot, so a trimmed slot cannot be written again.

mod binding;
mod cluster;
mod inspection;
mod last_claim;
mod member;
mod signers;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::{Value, json};
use streamcast_store::PutOutcome;
use uuid::Uuid;

pub(crate) use self::cluster::EtcdCluster;
pub use self::inspection::{EtcdMemberState, inspect_etcd};
pub use self::last_claim::read_last_claim;
use self::member::{GatewayResponse, KeyValue};
use super::slots::{SlotStore, slot_name};
use crate::error::{ReplicationError, Result};

/// Start of the keys of all groups.
const KEY_PREFIX: &str = "streamcast/";

pub(crate) struct EtcdSlotStore {
    cluster: Arc<EtcdCluster>,
    prefix: String,
}

impl EtcdSlotStore {
    pub(crate) fn new(cluster: Arc<EtcdCluster>, group: Uuid) -> Self {
        Self { cluster, prefix: format!("{KEY_PREFIX}{group}/") }
    }

    fn key(&self, name: &str) -> String {
        BASE64.encode(format!("{}{name}", self.prefix).as_bytes())
    }

    async fn call(&self, method: &str, request: Value) -> Result<GatewayResponse> {
        self.cluster.call(method, &request).await
    }

    /// Returns the value of a key, which becomes `value` if it has none.
    async fn get_or_create(&self, name: &str, value: &[u8]) -> Result<Vec<u8>> {
        let mut stored = self.get(name).await?;
        if stored.is_none() {
            let key = self.key(name);
            let request = json!({
                "compare": [{"key": key, "target": "VERSION", "result": "EQUAL", "version": "0"}],
                "success": [{"request_put": {"key": key, "value": BASE64.encode(value)}}],
            });
            self.call("txn", request).await?;
            stored = self.get(name).await?;
        }
        let decoded = stored.and_then(|stored| BASE64.decode(stored.value.as_bytes()).ok());
        decoded.ok_or_else(|| unavailable("sent no valid value"))
    }

    /// Reads a key. Range requests are linearizable by default.
    async fn get(&self, name: &str) -> Result<Option<KeyValue>> {
        Ok(self.call("range", json!({"key": self.key(name)})).await?.kvs.pop())
    }
}

#[async_trait]
impl SlotStore for EtcdSlotStore {
    async fn append(&self, slot: u64, bytes: Bytes) -> Result<PutOutcome> {
        let (head, key, value) = (self.key("head"), self.key(&slot_name(slot)), BASE64.encode(&bytes));
        let request = json!({
            "compare": [{"key": head, "target": "VERSION", "result": "EQUAL", "version": (slot - 1).to_string()}],
            "success": [{"request_put": {"key": head}}, {"request_put": {"key": key, "value": value}}],
            "failure": [{"request_range": {"key": key}}],
        });
        let response = self.call("txn", request).await?;
        let mut stored = response.responses.iter().flat_map(|it| &it.response_range).flat_map(|range| &range.kvs);
        let is_written = response.succeeded || stored.any(|stored| stored.value == value);
        Ok(if is_written { PutOutcome::Written } else { PutOutcome::Conflict })
    }

    async fn read(&self, slot: u64) -> Result<Option<Bytes>> {
        let Some(stored) = self.get(&slot_name(slot)).await? else { return Ok(None) };
        Ok(Some(BASE64.decode(stored.value.as_bytes()).map_err(|_| unavailable("sent invalid base64"))?.into()))
    }

    async fn last_slot(&self) -> Result<Option<u64>> {
        let Some(head) = self.get("head").await? else { return Ok(Some(0)) };
        head.version.parse().map(Some).map_err(|_| unavailable("sent an invalid version"))
    }

    async fn trim(&self, floor: u64, claims: &[u64]) -> Result<()> {
        let claim = claims.last().copied().unwrap_or(0).min(floor);
        let mut revision = None;
        for (start, end) in [(0, claim), (claim + 1, floor)].into_iter().filter(|(start, end)| start < end) {
            let range = json!({"key": self.key(&slot_name(start)), "range_end": self.key(&slot_name(end))});
            revision = self.call("deleterange", range).await?.header.and_then(|header| header.revision);
        }
        // Deleted values count against etcd's quota until their revisions are compacted.
        if let Some(revision) = revision {
            self.call("compaction", json!({"revision": revision})).await?;
        }
        Ok(())
    }

    fn forgets_trimmed_slots(&self) -> bool {
        false
    }

    fn replica_count(&self) -> usize {
        self.cluster.member_count()
    }

    fn switch_replica(&self) {
        self.cluster.switch_member();
    }
}

fn unavailable(cause: &str) -> ReplicationError {
    ReplicationError::Unavailable { reason: format!("etcd {cause}") }
}
