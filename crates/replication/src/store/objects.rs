//! The objects of one group in its bucket.

use async_trait::async_trait;
use bytes::Bytes;
use streamcast_store::{ObjectStoreClient, PutOutcome};

use crate::error::Result;

/// A linearizable object store, with names relative to a group's URL. A failed or cancelled write may still take
/// effect at any later time.
#[async_trait]
pub trait ObjectStore: Send + Sync {
    /// Reads an object; `None` if it does not exist.
    async fn get(&self, name: &str) -> Result<Option<Bytes>>;

    /// Writes an object if its content is `expected`, where `None` means absent. An object that already holds `bytes`
    /// counts as written.
    async fn put_if(&self, name: &str, expected: Option<Bytes>, bytes: Bytes) -> Result<PutOutcome>;

    /// Returns the names of all objects below `directory`, including that prefix.
    async fn list(&self, directory: &str) -> Result<Vec<String>>;

    /// Deletes objects, ignoring missing ones.
    async fn delete(&self, names: &[String]) -> Result<()>;
}

/// The objects below a URL.
pub(crate) struct PrefixedObjectStore {
    client: ObjectStoreClient,
    url: String,
}

impl PrefixedObjectStore {
    pub(crate) fn new(client: ObjectStoreClient, url: &str) -> Self {
        Self { client, url: url.trim_end_matches('/').to_owned() }
    }

    fn uri(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }
}

#[async_trait]
impl ObjectStore for PrefixedObjectStore {
    async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        Ok(self.client.get(&self.uri(name)).await?)
    }

    async fn put_if(&self, name: &str, expected: Option<Bytes>, bytes: Bytes) -> Result<PutOutcome> {
        Ok(match expected {
            None => self.client.put_if_absent(&self.uri(name), bytes).await?,
            Some(expected) => self.client.compare_and_swap(&self.uri(name), &expected, bytes).await?,
        })
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>> {
        let mut names = Vec::new();
        let listing = self.client.list(&self.uri(directory))?;
        // The directories of a group are flat.
        let name = |uri: &str| uri.rsplit_once('/').map(|(_, file)| format!("{directory}/{file}"));
        listing.for_each(|object| names.extend(name(&object.uri))).await?;
        Ok(names)
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        let uris: Vec<String> = names.iter().map(|name| self.uri(name)).collect();
        Ok(self.client.delete_many(&uris).await?)
    }
}

/// Returns a name that sorts by `number`.
pub(crate) fn numbered_name(directory: &str, number: u64) -> String {
    format!("{directory}/{number:020}")
}

/// Deletes the objects whose name starts with a [`numbered_name`] of an obsolete number.
pub(crate) async fn delete_numbered(
    objects: &dyn ObjectStore,
    directory: &str,
    is_obsolete: impl Fn(u64) -> bool,
) -> Result<()> {
    let number = |name: &str| name.get(directory.len() + 1..)?.get(..20)?.parse().ok();
    let mut names = objects.list(directory).await?;
    names.retain(|name| number(name).is_some_and(&is_obsolete));
    if names.is_empty() { Ok(()) } else { objects.delete(&names).await }
}
