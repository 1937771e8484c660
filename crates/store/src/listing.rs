//! Paginated, recursive listing of objects.

use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path as Key;
use object_store::{ListResult, ObjectMeta};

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

/// Lists the objects of a bucket under `directory`, recursively.
pub(super) fn list_prefix(
    client: AmazonS3,
    directory: Option<Key>,
) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
    list_pages(client, directory, None).map_ok(|page| stream::iter(page.objects).map(Ok)).try_flatten().boxed()
}

/// Returns the last segments of the common prefixes directly under `directory`.
pub(super) async fn list_directories(client: AmazonS3, directory: Option<Key>) -> object_store::Result<Vec<String>> {
    let names = |page: ListResult| -> Vec<String> {
        page.common_prefixes.iter().filter_map(Key::filename).map(str::to_owned).collect()
    };
    list_pages(client, directory, Some("/")).map_ok(names).try_concat().await
}

/// Unlike `object_store`'s own listing, fails on a repeated continuation token, as returned by a cache that ignores
/// query strings.
fn list_pages(
    client: AmazonS3,
    directory: Option<Key>,
    delimiter: Option<&'static str>,
) -> BoxStream<'static, object_store::Result<ListResult>> {
    let options_at = move |page_token| PaginatedListOptions {
        page_token,
        delimiter: delimiter.map(Into::into),
        ..Default::default()
    };
    let prefix = directory.filter(|key| *key != Key::default()).map(|key| format!("{key}/"));
    let first = (Some(options_at(None)), HashSet::<String>::new());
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
            let next = page_token.is_some().then(|| options_at(page_token));
            Ok(Some((page.result, (next, tokens))))
        }
    });
    pages.boxed()
}
