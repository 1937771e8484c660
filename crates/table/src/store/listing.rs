//! Paginated, recursive listing of objects.

use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectMeta;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path as Key;

use super::client::{ObjectMetadata, run_blocking};
use super::error::StoreError;
use super::local;

/// Maximum number of objects per page.
const PAGE_OBJECTS: usize = 1000;

/// Paginated listing of all objects under a prefix. Holds one page, or one local directory's entries, in memory.
pub struct ObjectListing {
    backend: ObjectListingBackend,
}

enum ObjectListingBackend {
    Local { directories: Vec<PathBuf>, files: VecDeque<ObjectMetadata> },
    S3(BoxStream<'static, Result<ObjectMetadata, StoreError>>),
}

impl ObjectListing {
    pub(super) fn local(prefix: PathBuf) -> Self {
        Self { backend: ObjectListingBackend::Local { directories: vec![prefix], files: VecDeque::new() } }
    }

    pub(super) fn s3(objects: BoxStream<'static, Result<ObjectMetadata, StoreError>>) -> Self {
        Self { backend: ObjectListingBackend::S3(objects) }
    }

    /// Calls `visit` for every object in the listing.
    ///
    /// # Errors
    /// If a list request fails.
    pub async fn for_each(mut self, mut visit: impl FnMut(ObjectMetadata)) -> Result<(), StoreError> {
        while let page = self.next_page().await?
            && !page.is_empty()
        {
            page.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// Returns the next page of up to 1,000 objects; an empty page marks the end.
    ///
    /// # Errors
    /// If a list request fails.
    pub async fn next_page(&mut self) -> Result<Vec<ObjectMetadata>, StoreError> {
        match &mut self.backend {
            ObjectListingBackend::Local { directories, files } => {
                while files.is_empty() {
                    let Some(directory) = directories.pop() else { return Ok(Vec::new()) };
                    let (found, subdirectories) = run_blocking(move || local::read_directory(&directory)).await?;
                    directories.extend(subdirectories);
                    files.extend(found);
                }
                let page = files.len().min(PAGE_OBJECTS);
                Ok(files.drain(..page).collect())
            }
            ObjectListingBackend::S3(objects) => {
                let mut page = Vec::new();
                while page.len() < PAGE_OBJECTS
                    && let Some(object) = objects.next().await
                {
                    page.push(object?);
                }
                Ok(page)
            }
        }
    }
}

/// Lists a bucket under `directory`. Unlike `object_store`'s own listing, fails on a repeated continuation token, as
/// returned by a cache that ignores query strings.
pub(super) fn list_prefix(
    client: AmazonS3,
    directory: Option<Key>,
) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
    let prefix = directory.filter(|key| *key != Key::default()).map(|key| format!("{key}/"));
    let first = (Some(PaginatedListOptions::default()), HashSet::<String>::new());
    let pages = stream::try_unfold(first, move |(next, mut tokens)| {
        let (client, prefix) = (client.clone(), prefix.clone());
        async move {
            let Some(options) = next else { return Ok(None) };
            let page = client.list_paginated(prefix.as_deref(), options).await?;
            let page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.clone().is_some_and(|token| !tokens.insert(token)) {
                let source = "the listing repeats a continuation token".into();
                return Err(object_store::Error::Generic { store: "S3", source });
            }
            let next = page_token.is_some().then(|| PaginatedListOptions { page_token, ..Default::default() });
            let objects = page.result.objects.into_iter().map(Ok::<_, object_store::Error>);
            Ok(Some((stream::iter(objects), (next, tokens))))
        }
    });
    pages.try_flatten().boxed()
}
