//! The keys that seal transactions and checkpoints.
//!
//! Stores keep deleted bytes in their files for a while. Deleting the key of trimmed slots makes those unreadable.
//! With a [`WrappingKey`], the bucket holds new keys only in encrypted form.

use std::path::Path;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use streamcast_store::PutOutcome;

use crate::envelope::SealingKey;
use crate::environment::random_bytes;
use crate::error::{ReplicationError, Result};
use crate::group::{Group, OBJECT_TIMEOUT, timeout};
use crate::key_wrapping::{WRAPPED_KEY_BYTES, WrappingKey};
use crate::store::{delete_numbered, numbered_name};

const DIRECTORY: &str = "keys";
const MAX_CACHED_KEYS: usize = 3;

impl Group {
    /// Wraps new keys with the secret in `key_file`, if one is given, and checks that the latest stored key is usable.
    /// Call it before following the log. A group in etcd takes its secret from there and ignores the file.
    ///
    /// # Errors
    /// [`ReplicationError::WrongKey`]; or if the file is unusable or a request fails.
    pub async fn unlock_keys(&self, key_file: Option<&Path>) -> Result<()> {
        if let Some(path) = key_file {
            let key = WrappingKey::read(path)?;
            self.inner.wrapping_key.get_or_init(|| key);
        }
        if let Some(latest) = self.list_keys().await?.into_iter().max() {
            self.read_key(latest).await?;
        }
        Ok(())
    }

    /// Returns the ids of the stored keys.
    pub(crate) async fn list_keys(&self) -> Result<Vec<u64>> {
        let names = timeout(self.environment(), OBJECT_TIMEOUT, self.inner.objects.list(DIRECTORY)).await?;
        Ok(names.iter().filter_map(|name| name.rsplit_once('/')?.1.parse().ok()).collect())
    }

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
        let name = numbered_name(DIRECTORY, id);
        let stored = match self.inner.wrapping_key.get() {
            Some(wrapping_key) => wrapping_key.wrap(&name, &bytes, random_bytes(self.environment())),
            None => bytes.to_vec(),
        };
        match self.put_object(&name, None, Bytes::from(stored)).await? {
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
        let key = match bytes.len() {
            WRAPPED_KEY_BYTES => {
                let opened = self.inner.wrapping_key.get().and_then(|wrapping_key| wrapping_key.open(&name, &bytes));
                opened.ok_or(ReplicationError::WrongKey { object: name })?
            }
            _ => bytes[..].try_into().map_err(|_| ReplicationError::corrupt(&name)("wrong length"))?,
        };
        Ok(Some(self.cache_key(id, &key)))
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
