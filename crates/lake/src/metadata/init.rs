//! Creates, validates and repairs a stream's metadata before the stream is served, and validates the table location of
//! a new stream.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::Value;
use streamcast_journal::was_copied_before_upgrade;
use streamcast_proto::{
    DiagnosticDisplayExt as _, JournalStreamMetadata, RetentionPolicy, RetentionUpdate, is_s3_uri, json,
};
use streamcast_store::{StoreError, join_uri, local_uri};
use streamcast_sys::{block_on, create_dir_durable, is_empty_directory, is_missing_or_empty};
use streamcast_table::{LiveLogMetadata, OwnerFencingToken, StreamMetadata, system_schema};

use super::backend::MetadataBackend;
use super::error::MetadataError;
use super::files::block_on_local;
use super::relocation::{
    TABLE_VERSION_HINT, check_sibling_directories, external_prefix, has_table, is_inside_foreign_log_dir, relocate,
};
use super::store::{MetadataCopyWriteOrder, MetadataStore, MetadataVersion, StatisticsManifestUpdate};
use super::stream_directory::{find_conflicting_file, find_nonempty_file};
use super::uri::file_uri_to_path;
use crate::TableLocations as _;
use crate::boxed::boxed;
use crate::ownership::store::owner_copy_dir;
use crate::ownership::{OwnershipStore as _, root_identity, this_root};

/// Total timeout for the bucket requests of a stream that has no metadata in the data root.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Subdirectories of an Iceberg table. Orphan file removal treats everything in them as the table's.
pub const TABLE_SUBDIRS: [&str; 2] = ["data", "metadata"];

/// Inputs to [`ensure_metadata`] that the stream's journal record does not contain.
#[derive(Debug, Clone, Default)]
pub struct MetadataInitOptions<'a> {
    /// Configured table prefix without the stream name: `file:///prefix` or `s3://bucket/prefix`. Recorded when the
    /// stream is created and only compared afterwards.
    pub published: Option<&'a str>,
    /// Retention limits that the stream's declaration sets.
    pub retention: RetentionUpdate,
    /// Key columns that the stream's declaration sets; `None` keeps the stored ones.
    pub key: Option<&'a [String]>,
    /// Table location recorded in the catalog. Used if the metadata is lost and no prefix is configured.
    pub table: Option<String>,
    /// Timestamp of the live log's first row, in Unix microseconds.
    pub first_ts_us: Option<i64>,
    /// Whether the stream's directory is missing from the data root although it held the only copy of some rows.
    pub has_missing_files: bool,
    /// Object store backend, required if the tables are in a bucket.
    pub bucket: Option<Arc<dyn MetadataBackend>>,
}

/// Returns the metadata of a stream in the data root `root` (an absolute path), creating or repairing it as needed.
///
/// A new stream gets its first version. If the data root has lost the metadata, the copy next to the tables is adopted.
/// If the data root has metadata, the bucket is not accessed; maintenance updates the copy later.
///
/// # Errors
/// Fails on an I/O error, an invalid data root path, metadata of another stream, a changed table prefix, or a missing
/// or empty directory of an existing stream.
pub fn ensure_metadata(
    root: &Path,
    stream: &JournalStreamMetadata,
    options: &MetadataInitOptions<'_>,
) -> Result<StreamMetadata, MetadataError> {
    ensure_with_timeout(root, stream, options, BUCKET_TIMEOUT)
}

fn ensure_with_timeout(
    root: &Path,
    stream: &JournalStreamMetadata,
    options: &MetadataInitOptions<'_>,
    time_limit: Duration,
) -> Result<StreamMetadata, MetadataError> {
    let local = MetadataStore::read_local(root, &stream.name)?;
    let known = options.table.as_deref().filter(|_| local.is_none()).and_then(|table| external_prefix(table, stream));
    let options = MetadataInitOptions { published: options.published.or(known), ..options.clone() };
    let work = ensure_async(root, stream, &options);
    // A stream with rows or with a log in the catalog must have had metadata, because the metadata is written first.
    let had_metadata = stream.end_offset > stream.first_offset || options.table.is_some();
    if options.has_missing_files || had_metadata && is_empty_directory(&root.join(&stream.name)) {
        return Err(MetadataError::StreamDirectoryMissing {
            stream: stream.name.clone(),
            path: root.join(&stream.name),
        });
    }
    match options.published.filter(|prefix| local.is_none() && is_s3_uri(prefix)) {
        Some(prefix) => block_on_bucket(root, &join_uri(prefix, &stream.name), time_limit, work),
        None => block_on_local(work).map_err(|source| MetadataError::Io {
            action: "wait for the metadata lock in",
            path: root.to_owned(),
            source,
        })?,
    }
}

/// Runs `work` with a timeout on a separate thread, so the caller may be inside an async runtime. `prefix` is for the
/// error message.
fn block_on_bucket<T: Send>(
    root: &Path,
    prefix: &str,
    time_limit: Duration,
    work: impl Future<Output = Result<T, MetadataError>> + Send,
) -> Result<T, MetadataError> {
    let failed = |source| MetadataError::Io { action: "start a thread for", path: root.to_owned(), source };
    let unavailable = |reason| StoreError::Unavailable { action: "reach", uri: prefix.to_owned(), reason };
    let timed_out = || {
        unavailable(format!("no response within {} s while checking whether the stream is new", time_limit.as_secs()))
    };
    let run = || block_on(async { tokio::time::timeout(time_limit, boxed(work)).await });
    let result = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run).map_err(failed)?;
        Ok::<_, MetadataError>(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    result.map_err(|error| unavailable(error.to_string()))?.unwrap_or_else(|_| Err(timed_out().into()))
}

/// Async body of [`ensure_metadata`].
async fn ensure_async(
    root: &Path,
    stream: &JournalStreamMetadata,
    options: &MetadataInitOptions<'_>,
) -> Result<StreamMetadata, MetadataError> {
    let store = MetadataStore::new(root, &stream.name, options.bucket.clone());
    let mut found = store.current().await?;
    if found.is_none()
        && let Some(prefix) = options.published
    {
        let live = live_log(stream, join_uri(prefix, &stream.name), None)?;
        found = store.read_copy(&StreamMetadata::new(&stream.name, &stream.stream_id, live)).await?;
        if let Some(copy) = &found {
            check_copy_adoptable(root, copy, stream)?;
            let manifest = store.carry_over_manifest(copy).await?;
            found =
                Some(store.commit(copy.metadata.clone(), manifest, None, MetadataCopyWriteOrder::DataRootFirst).await?);
        }
    }
    let Some(found) = found else {
        let mut metadata = initial_metadata(root, stream, options)?;
        if stream.end_offset == stream.first_offset {
            check_no_table(&stream.name, metadata.live_log.published.as_deref().unwrap_or_default())?;
            if let Some(published) = options.published {
                check_bucket_unused(&store, &stream.name, published).await?;
            }
        } else if let Some(directory) = metadata.external_directory()
            && options.table == Some(metadata.live_log.table())
            && !directory.starts_with(root)
            && is_missing_or_empty(&directory)
        {
            // Fail instead of creating new metadata: the volume with the tables and the metadata copy is not mounted,
            // and mounting it later would hide any files written now.
            return Err(StoreError::DirectoryMissing { directory }.into());
        } else {
            tracing::warn!(
                stream = stream.name,
                help = "Erasures do not reach unlisted logs. If the stream had metadata, stop the broker and put it \
                        back.",
                "stream has rows but no metadata; creating new metadata without retention, retirement or earlier logs"
            );
        }
        if stream.log != stream.name {
            super::table_field_ids::adopt_field_ids(&mut metadata.live_log, options.bucket.as_deref()).await?;
        }
        if let Some(directory) = metadata.external_directory() {
            directory.parent().map_or(Ok(()), |prefix| check_sibling_directories(root, prefix))?;
        }
        store.start_ownership(&mut metadata, stream.end_offset - 1).await?;
        return Ok(store
            .commit(metadata, StatisticsManifestUpdate::Clear, None, MetadataCopyWriteOrder::DataRootFirst)
            .await?
            .metadata);
    };
    check_matches_journal(&found, stream)?;
    let mut metadata = found.metadata.clone();
    upgrade_metadata(&mut metadata, root, stream, options)?;
    metadata.retention = options.retention.apply(metadata.retention);
    metadata.key = options.key.map_or(metadata.key, <[String]>::to_vec);
    check_published_prefix(&metadata, options.published)?;
    // Serving with the stored retention policy could expire rows that the declared one keeps.
    let is_optional = metadata.live_log.published == found.metadata.live_log.published
        && (metadata.retention == found.metadata.retention || found.metadata.retention.is_unlimited());
    let result = if metadata != found.metadata || found.version.is_none() {
        let manifest = store.carry_over_manifest(&found).await?;
        store.commit_local(metadata, manifest, None).await.map(|now| now.metadata)
    } else {
        store.repair_local(&found).await.map(|()| metadata)
    };
    match result {
        // Start despite a full disk, so that reads can be served. The failed metadata write was not essential: it only
        // adds optional fields and refreshes the unversioned copies.
        Err(error) if error.is_disk_full() && found.version.is_some() && is_optional => {
            tracing::warn!(
                stream = stream.name,
                error = %error.coded(),
                help = error.help_text(),
                "disk is full; the metadata is updated at a later startup"
            );
            Ok(found.metadata)
        }
        result => result,
    }
}

/// Builds the first metadata version of a stream without writing it.
pub(crate) fn initial_metadata(
    root: &Path,
    stream: &JournalStreamMetadata,
    options: &MetadataInitOptions<'_>,
) -> Result<StreamMetadata, MetadataError> {
    let published = match options.published {
        Some(prefix) => validate_prefix(&join_uri(prefix, &stream.name))?,
        None => validated_default_prefix(root, &stream.name, &stream.log)?,
    };
    let live = live_log(stream, published, options.first_ts_us)?;
    let retention = options.retention.apply(RetentionPolicy::default());
    let key = options.key.unwrap_or_default().to_vec();
    Ok(StreamMetadata { key, retention, ..StreamMetadata::new(&stream.name, &stream.stream_id, live) })
}

/// Fills in fields that older metadata lacks and updates the paths if the data root was moved.
fn upgrade_metadata(
    metadata: &mut StreamMetadata,
    root: &Path,
    stream: &JournalStreamMetadata,
    options: &MetadataInitOptions<'_>,
) -> Result<(), MetadataError> {
    let live = &mut metadata.live_log;
    let default = default_table_prefix(root, &stream.name, &live.name)?;
    live.published.get_or_insert(default);
    live.sort_by.get_or_insert_with(|| stream.sort_by.clone());
    if live.start_ts.is_none() {
        live.start_ts = options.first_ts_us;
    }
    relocate(metadata, root)?;
    let owner = metadata.owner.get_or_insert_default();
    // Metadata of a release without epochs names no holder. A copy gets one when it takes an epoch.
    if owner.holder.is_empty() && !was_copied_before_upgrade(root, stream) {
        let this = this_root(root)?;
        (owner.holder, owner.host, owner.data_root) = (this.holder, this.host, this.data_root);
    }
    Ok(())
}

/// Rejects metadata that belongs to another stream or predates the journal's live log.
pub(crate) fn check_matches_journal(
    found: &MetadataVersion,
    stream: &JournalStreamMetadata,
) -> Result<(), MetadataError> {
    let metadata = &found.metadata;
    for (field, in_metadata, recorded) in
        [("stream", &metadata.stream, &stream.name), ("stream_id", &metadata.stream_id, &stream.stream_id)]
    {
        if in_metadata != recorded {
            return Err(MetadataError::StreamMismatch {
                path: found.source.clone().into(),
                field,
                found: format!("{in_metadata:?}"),
                recorded: format!("{recorded:?}"),
            });
        }
    }
    if metadata.is_older_than(&stream.log) {
        return Err(MetadataError::OlderThanJournal { stream: stream.name.clone(), log: stream.log.clone() });
    }
    Ok(())
}

/// Checks that the metadata copy next to the tables can replace metadata that the data root has lost.
///
/// Adopting another owner's copy would let this data root modify that owner's tables. Adopting a copy in which the live
/// log has ended would make the journal drop unpublished rows.
fn check_copy_adoptable(
    root: &Path,
    copy: &MetadataVersion,
    stream: &JournalStreamMetadata,
) -> Result<(), MetadataError> {
    check_matches_journal(copy, stream)?;
    let StreamMetadata { owner, live_log, retirement, .. } = &copy.metadata;
    let identity = root_identity(root)?;
    let is_other = |owner: &&OwnerFencingToken| match owner.holder.is_empty() {
        true => owner.is_successor() && Path::new(&owner.data_root) != root,
        false => owner.holder != identity,
    };
    if let Some(owner) = owner.as_ref().filter(is_other) {
        return Err(MetadataError::Fenced { stream: stream.name.clone(), owner: owner.to_string() });
    }
    if live_log.name != stream.log || retirement.as_ref().is_some_and(|end| end.end_offset > stream.end_offset) {
        let evidence =
            format!("{} records an end of log {:?} that the journal has not reached", copy.source, stream.log);
        return Err(MetadataError::Stale { stream: stream.name.clone(), evidence });
    }
    Ok(())
}

/// Returns the default table prefix of a log: `file://<root>/<stream>/<log>/published`. It is not percent-encoded,
/// because Iceberg readers use it verbatim.
///
/// # Errors
/// Fails if `root` is relative, is not UTF-8 or contains `%`.
pub fn default_table_prefix(root: &Path, stream: &str, log: &str) -> Result<String, MetadataError> {
    let fail = |reason| MetadataError::InvalidDataRoot { root: root.to_owned(), reason };
    let root_text = root.to_str().ok_or_else(|| fail("is not UTF-8"))?;
    if !root.is_absolute() {
        return Err(fail("is not absolute"));
    }
    if root_text.contains('%') {
        return Err(fail("contains a percent sign"));
    }
    Ok(format!("file://{}/{stream}/{log}/published", root_text.trim_end_matches('/')))
}

/// Like [`default_table_prefix`], but also rejects characters that Iceberg readers cannot handle. For a log without a
/// table, whose data root may have moved.
pub(crate) fn validated_default_prefix(root: &Path, stream: &str, log: &str) -> Result<String, MetadataError> {
    let prefix = default_table_prefix(root, stream, log)?;
    let reason = "contains `#`, `?`, `\"` or a control character, which table readers cannot handle";
    validate_prefix(&local_uri(root))
        .map(|_| prefix)
        .map_err(|_| MetadataError::InvalidDataRoot { root: root.to_owned(), reason })
}

/// Validates the table location of a new stream: readers must be able to open it, it must not be inside another
/// stream's log, and it must not contain files that would be deleted as orphans. Existing metadata is not reported
/// here.
///
/// # Errors
/// [`MetadataError::InvalidPrefix`], [`MetadataError::InvalidDataRoot`], [`MetadataError::TableExists`],
/// or [`MetadataError::PathOccupied`].
pub fn check_new_stream_location(root: &Path, stream: &str, published: Option<&str>) -> Result<(), MetadataError> {
    let prefix =
        published.map_or_else(|| default_table_prefix(root, stream, stream), |prefix| Ok(join_uri(prefix, stream)))?;
    validate_prefix(&prefix)?;
    if published.is_some() && is_inside_foreign_log_dir(&prefix, root, stream) {
        let reason = "is inside the directory of another stream's log";
        return Err(MetadataError::InvalidPrefix { prefix, reason });
    }
    let nested = published.map(|published| nested_prefixes(stream, published)).unwrap_or_default();
    for directory in nested.iter().filter_map(|other_prefix| file_uri_to_path(other_prefix)) {
        check_no_owner(root, &directory, stream)?;
    }
    let has_metadata = || matches!(MetadataStore::read_local(root, stream), Ok(Some(_)));
    let Some(path) = find_conflicting_file(root, stream)?.filter(|_| !has_metadata()) else { return Ok(()) };
    check_no_table(stream, &prefix)?;
    Err(MetadataError::PathOccupied { stream: stream.to_owned(), path })
}

/// Checks that no other stream has metadata or a table under the new stream's name, and creates its local table prefix.
/// Call this before recording the stream, because the location cannot be changed afterwards.
///
/// # Errors
/// Those of [`check_new_stream_location`], [`MetadataError::NotInJournal`], or an I/O or object
/// store error.
pub fn prepare_new_stream_location(
    root: &Path,
    stream: &str,
    options: &MetadataInitOptions<'_>,
) -> Result<(), MetadataError> {
    check_new_stream_location(root, stream, options.published)?;
    if let Some(found) = MetadataStore::read_local(root, stream)? {
        return Err(MetadataError::NotInJournal { stream: stream.to_owned(), path: found.source.into() });
    }
    let Some(published) = options.published else { return Ok(()) };
    let prefix = join_uri(published, stream);
    if let Some(directory) = file_uri_to_path(published) {
        check_directory_unused(root, stream, published)?;
        return create_table_directory(&directory);
    }
    let store = MetadataStore::new(root, stream, options.bucket.clone());
    block_on_bucket(root, &prefix, BUCKET_TIMEOUT, async {
        match store.current_at_prefix(&prefix).await? {
            Some(_) => Err(MetadataError::TableExists { stream: stream.to_owned(), published: prefix.clone() }),
            None => check_bucket_unused(&store, stream, published).await,
        }
    })
}

/// Returns the prefixes at which a stream of the same name would have its table nested in this one, or the reverse.
/// Orphan file removal in the outer table would delete the inner one. Example: a stream named `data` published to
/// `PREFIX/data` and another published to `PREFIX`.
fn nested_prefixes(stream: &str, published: &str) -> Vec<String> {
    if !TABLE_SUBDIRS.contains(&stream) {
        return Vec::new();
    }
    let published = published.trim_end_matches('/');
    let outer = published.ends_with(&format!("/{stream}")).then(|| published.to_owned());
    outer.into_iter().chain([join_uri(&join_uri(published, stream), stream)]).collect()
}

/// Rejects a new stream if its bucket prefix already has a table, or one of its [`nested_prefixes`] has metadata. Read
/// errors are ignored, since the credentials may not cover those prefixes.
async fn check_bucket_unused(store: &MetadataStore, stream: &str, published: &str) -> Result<(), MetadataError> {
    let prefix = join_uri(published, stream);
    let hint = format!("{prefix}/{stream}/{TABLE_VERSION_HINT}");
    if is_s3_uri(&prefix) && matches!(store.bucket()?.get(&hint).await, Ok(Some(_))) {
        return Err(MetadataError::TableExists { stream: stream.to_owned(), published: prefix });
    }
    for other_prefix in nested_prefixes(stream, published) {
        if is_s3_uri(&other_prefix) && matches!(store.current_at_prefix(&other_prefix).await, Ok(Some(_))) {
            return Err(MetadataError::TableExists { stream: stream.to_owned(), published: other_prefix });
        }
    }
    Ok(())
}

/// Rejects a local table directory that belongs to another stream or data root. Bucket prefixes are not checked.
///
/// # Errors
/// [`MetadataError::TableExists`], [`MetadataError::PathOccupied`], or an unmounted volume.
pub fn check_directory_unused(root: &Path, stream: &str, published: &str) -> Result<(), MetadataError> {
    let Some(directory) = file_uri_to_path(published) else { return Ok(()) };
    check_sibling_directories(root, &directory)?;
    check_no_table(stream, &join_uri(published, stream))?;
    check_no_owner(root, &directory.join(stream), stream)
}

/// Fails if the local table directory `directory` has an owner, other than an interrupted creation in `root`.
fn check_no_owner(root: &Path, directory: &Path, stream: &str) -> Result<(), MetadataError> {
    let is_own = || {
        let record =
            MetadataStore::new(root, stream, None).ownership_at(&local_uri(directory)).ok()?.read().now_or_never();
        Some(record?.ok()??.owner.holder == root_identity(root).ok()?)
    };
    match owner_copy_dir(directory)? {
        Some(copy) if copy.exists() || is_own() != Some(true) => {
            Err(MetadataError::TableExists { stream: stream.to_owned(), published: local_uri(directory) })
        }
        _ => Ok(()),
    }
}

/// Checks that the configured table prefix, if any, equals the one recorded in the metadata.
///
/// # Errors
/// [`MetadataError::PrefixChanged`] if they differ.
pub fn check_published_prefix(metadata: &StreamMetadata, declared: Option<&str>) -> Result<(), MetadataError> {
    let (stream, recorded) = (&metadata.stream, metadata.live_log.published.as_deref().unwrap_or_default());
    match declared.map(|prefix| join_uri(prefix, stream)).filter(|declared| declared != recorded) {
        Some(declared) => {
            Err(MetadataError::PrefixChanged { stream: stream.clone(), declared, recorded: recorded.to_owned() })
        }
        None => Ok(()),
    }
}

/// Rejects a local table location that already has a table, even one without stream metadata, or any file that would be
/// deleted as an orphan.
fn check_no_table(stream: &str, published: &str) -> Result<(), MetadataError> {
    if published.starts_with("file://") && has_table(published, stream) {
        return Err(MetadataError::TableExists { stream: stream.to_owned(), published: published.to_owned() });
    }
    let table = file_uri_to_path(&join_uri(published, stream));
    let found =
        table.and_then(|table| TABLE_SUBDIRS.iter().find_map(|part| find_nonempty_file(&table.join(part)).transpose()));
    found.transpose()?.map_or(Ok(()), |path| Err(MetadataError::PathOccupied { stream: stream.to_owned(), path }))
}

fn create_table_directory(path: &Path) -> Result<(), MetadataError> {
    create_dir_durable(path).map_err(|source| MetadataError::Io {
        action: "create the table directory",
        path: path.to_owned(),
        source,
    })
}

/// Checks that Iceberg readers can open `prefix` verbatim.
fn validate_prefix(prefix: &str) -> Result<String, MetadataError> {
    let local = prefix.strip_prefix("file://");
    let reason = match local {
        Some(path) if !path.starts_with('/') => "has no absolute path after file://",
        Some(path) if path.contains('%') => "contains a percent sign",
        None if !is_s3_uri(prefix) => "is neither file:///path nor s3://bucket/prefix",
        // The remaining rules for table prefixes apply only to new streams, because an existing stream cannot change
        // its prefix.
        _ if prefix.contains(['#', '?']) => "contains `#` or `?`, which ends the path of a URI",
        _ if prefix.contains(|character: char| character == '"' || character.is_control()) => {
            "contains `\"` or a control character, which table readers cannot handle"
        }
        _ => return Ok(prefix.to_owned()),
    };
    Err(MetadataError::InvalidPrefix { prefix: prefix.to_owned(), reason })
}

fn live_log(
    stream: &JournalStreamMetadata,
    published: String,
    start_ts: Option<i64>,
) -> Result<LiveLogMetadata, MetadataError> {
    let schema: Value = json::deserialize(&stream.schema_canonical).map_err(|error| MetadataError::Corrupt {
        path: "journal.db".into(),
        reason: format!("the recorded schema of stream {:?} is not JSON: {error}", stream.name),
    })?;
    Ok(LiveLogMetadata {
        name: stream.log.clone(),
        published: Some(published),
        start_offset: stream.floor.unwrap_or(stream.first_offset),
        start_ts,
        schema,
        system_schema: system_schema(),
        sort_by: Some(stream.sort_by.clone()),
    })
}

#[cfg(test)]
mod tests;
