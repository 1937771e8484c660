//! The list of the public keys with which the nodes of a broker sign.
//!
//! Each key is the name of an empty object, so whoever may write below the group's URL can join, and a reader learns
//! nothing secret.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use streamcast_store::ObjectStoreClient;

use crate::environment::SystemEnvironment;
use crate::error::Result;
use crate::group::{OBJECT_TIMEOUT, timeout};

pub(crate) const DIRECTORY: &str = "signers";
/// The object in which earlier releases kept a shared secret.
const SHARED_SECRET: &str = "secret";
/// Interval at which a running node writes its key again.
pub(crate) const RENEW_AFTER: Duration = Duration::from_hours(1);
/// A key that is this much older than a running node's, by the store's clock, belongs to a process that has ended.
pub(crate) const DELETE_AFTER: Duration = Duration::from_hours(24);

/// One node's access to the list of signers.
pub struct SignerList {
    client: ObjectStoreClient,
    url: String,
    own_uri: String,
    written_at: Mutex<Instant>,
}

impl SignerList {
    /// Opens the list of the group at `url`, for the node with `public_key`. Sends no request.
    #[must_use]
    pub fn new(client: ObjectStoreClient, url: &str, public_key: &[u8]) -> Self {
        let own_uri = format!("{url}/{DIRECTORY}/{}", HEXLOWER.encode(public_key));
        Self { client, url: url.to_owned(), own_uri, written_at: Mutex::new(Instant::now()) }
    }

    /// Adds this node's key.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn join(&self) -> Result<()> {
        let put = async { Ok(self.client.put(&self.own_uri, Bytes::new()).await?) };
        timeout(&SystemEnvironment::new(), OBJECT_TIMEOUT, put).await
    }

    /// Deletes the shared secret of an earlier release, which no node accepts any more.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn delete_shared_secret(&self) -> Result<()> {
        let uri = format!("{}/{SHARED_SECRET}", self.url);
        if self.client.head(&uri).await?.is_some() {
            self.client.delete(&uri).await?;
        }
        Ok(())
    }

    /// Returns the keys of all nodes. Also keeps this node's key in the list, and removes those of ended processes.
    ///
    /// # Errors
    /// If the listing fails.
    pub async fn refresh(&self) -> Result<Vec<[u8; 32]>> {
        let directory = format!("{}/{DIRECTORY}/", self.url);
        let key_of = |uri: &str| {
            let name = uri.strip_prefix(&directory)?;
            <[u8; 32]>::try_from(HEXLOWER.decode(name.as_bytes()).ok()?).ok()
        };
        let mut signers = Vec::new();
        let listing = self.client.list(&directory)?;
        listing.for_each(|object| signers.extend(key_of(&object.uri).map(|key| (key, object)))).await?;

        // The next call repeats a write that fails here.
        let own = signers.iter().find(|(_, object)| object.uri == self.own_uri);
        let own_ms = own.map(|(_, object)| object.modified_ms);
        let is_due = self.written_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed() >= RENEW_AFTER;
        if (own_ms.is_none() || is_due) && self.join().await.is_ok() {
            *self.written_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
        let oldest_ms = own_ms.map_or(i64::MIN, |own_ms| own_ms - DELETE_AFTER.as_millis() as i64);
        let ended = signers.extract_if(.., |(_, object)| object.modified_ms < oldest_ms);
        let ended: Vec<String> = ended.map(|(_, object)| object.uri).collect();
        let _ = self.client.delete_many(&ended).await;
        Ok(signers.into_iter().map(|(key, _)| key).collect())
    }
}
