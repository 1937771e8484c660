//! Going through objects page by page.

use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectMeta;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path as Key;

use super::error::StoreError;
use super::local;
use super::objects::{Object, blocking};

/// The most objects in one page.
const PAGE_OBJECTS: usize = 1000;

/// All objects below a prefix, page by page. Holds one page, and of local files the names of one directory.
pub struct Listing {
    from: From,
}

enum From {
    Local { directories: Vec<PathBuf>, files: VecDeque<Object> },
    S3(BoxStream<'static, Result<Object, StoreError>>),
}

impl Listing {
    pub(super) fn local(prefix: PathBuf) -> Self {
        Self { from: From::Local { directories: vec![prefix], files: VecDeque::new() } }
    }

    pub(super) fn s3(objects: BoxStream<'static, Result<Object, StoreError>>) -> Self {
        Self { from: From::S3(objects) }
    }

    /// Shows every object to `each`.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn for_each(mut self, mut each: impl FnMut(Object)) -> Result<(), StoreError> {
        while let page = self.next_page().await?
            && !page.is_empty()
        {
            page.into_iter().for_each(&mut each);
        }
        Ok(())
    }

    /// The next at most 1,000 objects; none after the last page.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn next_page(&mut self) -> Result<Vec<Object>, StoreError> {
        match &mut self.from {
            From::Local { directories, files } => {
                while files.is_empty() {
                    let Some(directory) = directories.pop() else { return Ok(Vec::new()) };
                    let (found, below) = blocking(move || local::read_directory(&directory)).await?;
                    directories.extend(below);
                    files.extend(found);
                }
                let page = files.len().min(PAGE_OBJECTS);
                Ok(files.drain(..page).collect())
            }
            From::S3(objects) => {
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

/// The objects of a bucket below a directory. The client's own listing follows for ever a store that goes round in circles, as one
/// does behind a cache that leaves out the query.
pub(super) fn below(client: AmazonS3, directory: Option<Key>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
    let prefix = directory.filter(|key| *key != Key::default()).map(|key| format!("{key}/"));
    let first = (Some(PaginatedListOptions::default()), HashSet::<String>::new());
    let pages = stream::try_unfold(first, move |(next, mut tokens)| {
        let (client, prefix) = (client.clone(), prefix.clone());
        async move {
            let Some(options) = next else { return Ok(None) };
            let page = client.list_paginated(prefix.as_deref(), options).await?;
            let page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.clone().is_some_and(|token| !tokens.insert(token)) {
                let source = "the listing has no end: a continuation token has come twice".into();
                return Err(object_store::Error::Generic { store: "S3", source });
            }
            let next = page_token.is_some().then(|| PaginatedListOptions { page_token, ..Default::default() });
            let objects = page.result.objects.into_iter().map(Ok::<_, object_store::Error>);
            Ok(Some((stream::iter(objects), (next, tokens))))
        }
    });
    pages.try_flatten().boxed()
}
