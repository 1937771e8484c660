//! Takes snapshots of published streams with optimistic concurrency control.
//!
//! An attempt reads the metadata, the tables and then the holes. It counts if the metadata is unchanged afterwards.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use streamcast_proto::Schema;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{
    DataFile, IcebergTable, LiveLogMetadata, StreamMetadata, first_missing_offsets, first_offset_outside,
    stored_field_ids,
};

use super::metadata::{MetadataDirectory, PublishedReadError, invalid};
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
            let snapshot = TableReader { store: &self.store, base: &base, may_have_moved: true }
                .capture(&directory, &metadata)
                .await;
            // An error counts only if no migration or retention pass can have caused it.
            if directory.current().await? == Some(metadata) {
                return snapshot.map(|stream| Some(stream.snapshot));
            }
        }
        Err(PublishedReadError::Conflict)
    }
}

/// The published rows of one stream at one moment.
pub struct PublishedStream {
    /// Name of the stream.
    pub name: String,
    /// UUID of the stream.
    pub stream_id: String,
    /// The rows. The schemas of all logs have the binary encodings of the current one, as in a replay.
    pub snapshot: StreamSnapshot,
    /// Offsets that were skipped, for example by a restore. Rows that had them are lost.
    pub skipped: Vec<Range<i64>>,
    /// Whether the stream is retired, so that it has no other rows.
    pub is_retired: bool,
    /// Whether all files are known to store their rows in offset order.
    pub is_in_offset_order: bool,
}

impl PublishedStream {
    /// Reads the stream whose metadata is at `uri`, the `metadata_hint` or `metadata` of a greeting. If the live log
    /// has no table, it has published nothing yet.
    ///
    /// # Errors
    /// [`QueryError::Read`] if the metadata or a table is missing or unreadable, or lacks rows.
    pub async fn open(store: &ObjectStoreClient, uri: &str) -> Result<Self, QueryError> {
        let opened = Self::read(store, uri).await;
        opened.map_err(|error| QueryError::Read { what: uri.to_owned(), reason: error.to_string() })
    }

    async fn read(store: &ObjectStoreClient, uri: &str) -> Result<Self, PublishedReadError> {
        let directory = MetadataDirectory::at(store, uri)?;
        let tables = TableReader { store, base: directory.base(), may_have_moved: false };
        for _ in 0..MAX_ATTEMPTS {
            let metadata = directory.current().await?.ok_or(PublishedReadError::NoMetadata)?;
            let stream = tables.capture(&directory, &metadata).await;
            if directory.current().await? == Some(metadata) {
                return stream;
            }
        }
        Err(PublishedReadError::Conflict)
    }
}

/// Reads the tables that a stream's metadata names.
struct TableReader<'a> {
    store: &'a ObjectStoreClient,
    /// Directory of the stream.
    base: &'a str,
    /// Whether `base` may be a copy of the directory for which the metadata was written.
    may_have_moved: bool,
}

impl TableReader<'_> {
    async fn capture(
        &self,
        directory: &MetadataDirectory<'_>,
        metadata: &StreamMetadata,
    ) -> Result<PublishedStream, PublishedReadError> {
        let live = &metadata.live_log;
        let compile = |log: &LiveLogMetadata| {
            Schema::compile(&log.schema, true).map(Arc::new).map_err(|error| invalid(self.base, error))
        };
        let retired_end = metadata.retirement.as_ref().map(|retirement| retirement.end_offset);
        let finished = metadata.sealed_logs.iter().map(|log| (log.as_live(), Some(log.end_offset)));
        let all_logs: Vec<_> = finished.chain([(live.clone(), retired_end)]).collect();
        let (mut logs, mut expected) = (Vec::new(), Vec::new());
        for (log, end) in &all_logs {
            let files = self.list_files(log, *end).await?;
            let end = end.or(files.last().map(|file| file.end)).unwrap_or(log.start_offset);
            expected.push((&log.name, log.start_offset..end));
            let field_ids = stored_field_ids(&log.system_schema);
            logs.push(LogSnapshot { schema: compile(log)?, field_ids, files, unsealed: None });
        }
        let holes = directory.holes(metadata).await?;
        let erased: Vec<_> = holes.iter().map(|hole| hole.first..hole.end).collect();
        let skipped = holes.iter().filter(|hole| hole.marker.is_none()).map(|hole| hole.first..hole.end);
        let mut skipped: Vec<_> = skipped.collect();
        for ((name, offsets), log) in expected.iter().zip(&logs) {
            if let Some(offsets) = first_missing_offsets(&log.files, offsets.clone(), &erased, true) {
                return Err(PublishedReadError::RowsMissing { log: (*name).clone(), offsets });
            }
            // A restore by the Python server records no hole.
            let gaps = log.files.windows(2).map(|pair| first_offset_outside(&erased, pair[0].end)..pair[1].start);
            skipped.extend(gaps.filter(|gap| !gap.is_empty()));
        }
        let floor = metadata.first_offset();
        let offsets = floor..expected.last().map_or(floor, |(_, offsets)| offsets.end);
        let (schema, store) = (compile(live)?, self.store.clone());
        let is_unsorted = |log: &LiveLogMetadata| log.sort_by.as_ref().is_some_and(Vec::is_empty);
        Ok(PublishedStream {
            name: metadata.stream.clone(),
            stream_id: metadata.stream_id.clone(),
            snapshot: StreamSnapshot { schema, offsets, erased, latest_by: None, logs, store, guard: None },
            skipped,
            is_retired: retired_end.is_some(),
            is_in_offset_order: all_logs.iter().all(|(log, _)| is_unsorted(log)),
        })
    }

    /// Lists the unexpired files of `log`, which is finished if it has an `end` offset.
    async fn list_files(&self, log: &LiveLogMetadata, end: Option<i64>) -> Result<Vec<DataFile>, PublishedReadError> {
        if end.is_some_and(|end| end <= log.start_offset) {
            return Ok(Vec::new());
        }
        let base = self.base;
        let location = format!("{}/{}", log.published.as_deref().unwrap_or(base).trim_end_matches('/'), log.name);
        let Some(mut table) = IcebergTable::open_strict(self.store, &location).await? else {
            // A table is created by its first commit. One that should be elsewhere may have been moved instead.
            let is_unpublished = end.is_none() && (!self.may_have_moved || location.starts_with(&format!("{base}/")));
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
