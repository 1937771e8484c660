//! A copy in etcd of the signing keys of a group's nodes, so that they trust each other while the bucket is unreachable.
//!
//! The value of `signers/KEY` is the public key, then the Unix milliseconds at which its node last wrote it.

use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use serde_json::json;

use super::EtcdSlotStore;
use crate::error::Result;
use crate::group::{Group, timeout};
use crate::signers::{DELETE_AFTER, DIRECTORY, RENEW_AFTER};

impl Group {
    /// Returns the keys that etcd lists; none if the log is in a bucket. Also keeps `own_key` in the list, and removes
    /// the keys of ended processes.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn refresh_signers(&self, own_key: &[u8]) -> Result<Vec<[u8; 32]>> {
        let Some(store) = self.inner.etcd.get() else { return Ok(Vec::new()) };
        let refresh = store.refresh_signers(own_key, self.environment().unix_ms());
        timeout(self.environment(), 2 * self.settings().read_timeout, refresh).await
    }
}

impl EtcdSlotStore {
    async fn refresh_signers(&self, own_key: &[u8], now_ms: u64) -> Result<Vec<[u8; 32]>> {
        let name = |key: &[u8]| self.key(&format!("{DIRECTORY}/{}", HEXLOWER.encode(key)));
        // `0` is the character after `/`.
        let range = json!({"key": name(&[]), "range_end": self.key(&format!("{DIRECTORY}0"))});
        let listed = self.call("range", range).await?.kvs;
        let mut signers = Vec::new();
        let mut is_own_current = false;
        for (key, written_ms) in listed.iter().filter_map(|stored| parse_signer(&stored.value)) {
            let age = Duration::from_millis(now_ms.saturating_sub(written_ms));
            is_own_current |= key == own_key && age < RENEW_AFTER;
            if age < DELETE_AFTER {
                signers.push(key);
            } else {
                self.call("deleterange", json!({"key": name(&key)})).await?;
            }
        }
        if !is_own_current {
            let value = BASE64.encode(&[own_key, &now_ms.to_le_bytes()].concat());
            self.call("put", json!({"key": name(own_key), "value": value})).await?;
        }
        Ok(signers)
    }
}

fn parse_signer(value: &str) -> Option<([u8; 32], u64)> {
    let bytes = BASE64.decode(value.as_bytes()).ok()?;
    let (key, written_ms) = bytes.split_first_chunk()?;
    Some((*key, u64::from_le_bytes(written_ms.try_into().ok()?)))
}
