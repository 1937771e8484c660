//! The secret with which the nodes of a broker authenticate each other.

use bytes::Bytes;
use streamcast_store::ObjectStoreClient;

use crate::environment::{SystemEnvironment, random_bytes};
use crate::error::{ReplicationError, Result};
use crate::group::{OBJECT_TIMEOUT, timeout};
use crate::store::{ObjectStore as _, PrefixedObjectStore};

const SECRET: &str = "secret";

/// Reads the secret of the group at `url`, and first creates it if it is missing. Concurrent callers get the same one.
///
/// # Errors
/// If a request fails or the stored secret is corrupt.
pub async fn read_or_create_secret(client: ObjectStoreClient, url: &str) -> Result<[u8; 32]> {
    let (objects, environment) = (PrefixedObjectStore::new(client, url), SystemEnvironment::new());
    let read = async {
        loop {
            if let Some(stored) = objects.get(SECRET).await? {
                return stored[..].try_into().map_err(|_| ReplicationError::corrupt(SECRET)("wrong length"));
            }
            objects.put_if(SECRET, None, Bytes::copy_from_slice(&random_bytes::<32>(&environment))).await?;
        }
    };
    timeout(&environment, OBJECT_TIMEOUT, read).await
}
