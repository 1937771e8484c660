//! The keys that seal transactions and checkpoints.
//!
//! Stores keep deleted bytes in their files for a while. Deleting the key of trimmed slots makes those unreadable.

use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use streamcast_store::PutOutcome;

use crate::envelope::SealingKey;
use crate::environment::random_bytes;
use crate::error::{ReplicationError, Result};
use crate::group::Group;
use crate::store::{delete_numbered, numbered_name};

const DIRECTORY: &str = "keys";
const MAX_CACHED_KEYS: usize = 3;

impl Group {
    /// Returns a key that must exist.
    pub(crate) async fn key(&self, id: u64) -> Result<Arc<SealingKey>> {
        if let Some(key) = self.cached_key(id) {
            return Ok(key);
        }
        self.read_key(id).await?.ok_or_else(|| ReplicationError::corrupt(&numbered_name(DIRECTORY, id))("missing"))
    }

    /// Returns a key, which is first stored in the bucket if it is new. Of concurrent creators, all get the same key.
    pub(crate) async fn key_or_create(&self, id: u64) -> Result<Arc<SealingKey>> {
        if let Some(key) = self.cached_key(id) {
            return Ok(key);
        }
        let bytes = random_bytes(self.environment());
        match self.put_object(&numbered_name(DIRECTORY, id), None, Bytes::copy_from_slice(&bytes)).await? {
            PutOutcome::Written => Ok(self.cache_key(id, &bytes)),
            // A deposed leader can race with its successor's trimming. Its next append reports that it is fenced.
            PutOutcome::Conflict => self
                .read_key(id)
                .await?
                .ok_or_else(|| ReplicationError::Unavailable { reason: format!("key {id} was deleted concurrently") }),
        }
    }

    pub(crate) async fn delete_keys_below(&self, id: u64) -> Result<()> {
        self.inner.keys.lock().unwrap_or_else(PoisonError::into_inner).retain(|cached, _| *cached >= id);
        delete_numbered(&*self.inner.objects, DIRECTORY, |stored| stored < id).await
    }

    async fn read_key(&self, id: u64) -> Result<Option<Arc<SealingKey>>> {
        let name = numbered_name(DIRECTORY, id);
        let Some(bytes) = self.get_object(&name).await? else { return Ok(None) };
        let bytes = bytes[..].try_into().map_err(|_| ReplicationError::corrupt(&name)("wrong length"))?;
        Ok(Some(self.cache_key(id, bytes)))
    }

    fn cached_key(&self, id: u64) -> Option<Arc<SealingKey>> {
        self.inner.keys.lock().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    fn cache_key(&self, id: u64, bytes: &[u8; 32]) -> Arc<SealingKey> {
        let mut keys = self.inner.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.len() >= MAX_CACHED_KEYS {
            keys.pop_first();
        }
        let key = Arc::new(SealingKey::new(bytes));
        keys.insert(id, Arc::clone(&key));
        key
    }
}
