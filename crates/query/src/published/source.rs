//! Takes snapshots of published streams with optimistic concurrency control.
//!
//! An attempt reads the metadata, the tables and then the holes. It counts if the metadata is unchanged afterwards.

use std::sync::Arc;

use async_trait::async_trait;
use streamcast_proto::Schema;
use streamcast_table::{DataFile, IcebergTable, ObjectStoreClient, first_missing_offsets};

use super::metadata::{MetadataDirectory, PublishedLog, PublishedMetadata, PublishedReadError, invalid};
use crate::error::QueryError;
use crate::source::{LogSnapshot, StreamSnapshot, StreamSource};

/// Maximum number of attempts per snapshot.
const MAX_ATTEMPTS: usize = 16;

/// The streams under a `published` prefix or in a data root, with the rows that their Iceberg tables have.
///
/// It writes nothing and takes no lease, so a query fails if the broker deletes one of its files meanwhile. Its errors
/// name locations.
pub struct PublishedSource {
    store: ObjectStoreClient,
    prefix: String,
}

impl PublishedSource {
    /// Creates a source for `prefix`, an `s3://` or `file://` URI with one directory per stream. Sends no request.
    #[must_use]
    pub fn new(store: ObjectStoreClient, prefix: &str) -> Self {
        Self { store, prefix: prefix.trim_end_matches('/').to_owned() }
    }

    fn directory_of(&self, stream: &str) -> String {
        format!("{}/{stream}", self.prefix)
    }

    async fn read_snapshot(&self, stream: &str) -> Result<Option<StreamSnapshot>, PublishedReadError> {
        let base = self.directory_of(stream);
        for _ in 0..MAX_ATTEMPTS {
            let found = MetadataDirectory::find(&self.store, &base, stream).await?;
            let Some((directory, metadata)) = found else { return Ok(None) };
            let snapshot = self.capture(&base, &directory, &metadata).await;
            // An error counts only if no migration or retention pass can have caused it.
            if directory.current().await? == Some(metadata) {
                return snapshot.map(Some);
            }
        }
        Err(PublishedReadError::Conflict)
    }

    async fn capture(
        &self,
        base: &str,
        directory: &MetadataDirectory<'_>,
        metadata: &PublishedMetadata,
    ) -> Result<StreamSnapshot, PublishedReadError> {
        let live = &metadata.live_log;
        let compile =
            |log: &PublishedLog| Schema::compile(&log.schema, true).map(Arc::new).map_err(|error| invalid(base, error));
        let retired_end = metadata.retirement.as_ref().map(|retirement| retirement.end_offset);
        let all_logs = metadata.sealed_logs.iter().map(|log| (log, log.end_offset)).chain([(live, retired_end)]);
        let (mut logs, mut expected) = (Vec::new(), Vec::new());
        for (log, end) in all_logs.collect::<Vec<_>>() {
            let files = self.list_files(base, log, end).await?;
            let end = end.or(files.last().map(|file| file.end)).unwrap_or(log.start_offset);
            expected.push((&log.name, log.start_offset..end));
            logs.push(LogSnapshot { schema: compile(log)?, files, unsealed: None });
        }
        let erased = directory.holes(metadata).await?;
        for ((name, offsets), log) in expected.iter().zip(&logs) {
            if let Some(offsets) = first_missing_offsets(&log.files, offsets.clone(), &erased, true) {
                return Err(PublishedReadError::RowsMissing { log: (*name).clone(), offsets });
            }
        }
        let floor = metadata.sealed_logs.first().unwrap_or(live).start_offset;
        let offsets = floor..expected.last().map_or(floor, |(_, offsets)| offsets.end);
        Ok(StreamSnapshot { schema: compile(live)?, offsets, erased, logs, store: self.store.clone(), guard: None })
    }

    /// Lists the unexpired files of `log`, which is finished if it has an `end` offset.
    async fn list_files(
        &self,
        base: &str,
        log: &PublishedLog,
        end: Option<i64>,
    ) -> Result<Vec<DataFile>, PublishedReadError> {
        if end.is_some_and(|end| end <= log.start_offset) {
            return Ok(Vec::new());
        }
        let location = format!("{}/{}", log.published.as_deref().unwrap_or(base).trim_end_matches('/'), log.name);
        let Some(mut table) = IcebergTable::open_strict(&self.store, &location).await? else {
            // A table is created by its first commit. One that should be elsewhere may have been moved instead.
            let is_unpublished = end.is_none() && location.starts_with(&format!("{base}/"));
            return if is_unpublished { Ok(Vec::new()) } else { Err(PublishedReadError::Missing(location)) };
        };
        if end.is_none() && table.retired().is_some() {
            return Err(PublishedReadError::StaleMetadata(log.name.clone()));
        }
        let mut files = table.files_with_columns().await?;
        files.retain(|file| file.end > log.start_offset);
        Ok(files)
    }
}

#[async_trait]
impl StreamSource for PublishedSource {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        let failed = |reason| QueryError::Read { what: self.prefix.clone(), reason };
        let mut names = self.store.list_directories(&self.prefix).await.map_err(|error| failed(error.to_string()))?;
        names.retain(|name| !name.starts_with('.'));
        if names.is_empty() { Err(failed("it has no streams".to_owned())) } else { Ok(names) }
    }

    async fn has_table(&self, stream: &str) -> Result<bool, QueryError> {
        let found = MetadataDirectory::find(&self.store, &self.directory_of(stream), stream).await;
        Ok(found.map_err(|error| QueryError::read(stream, error))?.is_some())
    }

    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        let snapshot = self.read_snapshot(stream).await.map_err(|error| QueryError::read(stream, error))?;
        snapshot.ok_or_else(|| QueryError::UnknownTable(stream.to_owned()))
    }
}
