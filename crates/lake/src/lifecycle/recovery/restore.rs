//! Restores a stream from its published tables into a data root that does not have it.
//!
//! If the previous owner released the stream, it continues at the next offset. Otherwise unpublished rows are lost, and
//! the stream resumes 2^40 above the last known offset, so that no offset is reused. Before any new row is written, the
//! ownership record and the table record the new epoch and the gap, in case this data root is lost too or the old broker
//! returns. Erasures are restored from `holes.json`.

use std::path::{Path, PathBuf};

use streamcast_columnar::TableLayout;
use streamcast_journal::{Command, DataRootLock, RestoredStreamDescriptor};
use streamcast_proto::{DiagnosticDisplayExt as _, RowErasureRecord, Schema};
use streamcast_store::{ObjectStoreClient, is_same_directory, join_uri};
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{
    CommitOptions, DataFile, IcebergTable, LiveLogMetadata, LogStatistics, OwnerFencingToken, StoredLayout as _,
    StreamMetadata, UNKNOWN_TIMESTAMPS,
};

use super::hole_scan::scan_holes;
use super::python_buffer::check_python_buffer;
use super::roll_forward::{adopt_existing_table, discover_later_logs, discover_purged_holes};
use super::source::{candidate_prefixes, find_source};
use super::takeover::{take_epoch, take_over_finished_table, take_over_live_table};
use super::warm_up::warm_local_tier;
use crate::catalog::{ClaimNote, NewCatalogLogEntry, ParquetFileCatalog};
use crate::lifecycle::conflict_retry::retry_on_conflict;
use crate::lifecycle::context::{DataRootStorageHandles, StreamLifecycleDependencies};
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::finish_log;
use crate::lifecycle::finish_log::{layout, table_spec};
use crate::lifecycle::retirement::revived_metadata;
use crate::maintenance::find_newer_file;
use crate::metadata::{
    MetadataStore, MetadataVersion, PublisherFiles, StatisticsManifestUpdate, check_published_prefix,
    data_root_has_stream, file_uri_to_path, find_conflicting_file, is_inside,
};
use crate::{MetadataError, TableLocations as _};

/// Source and options of a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions<'a> {
    /// Name of the stream to restore.
    pub stream: &'a str,
    /// URI the stream was published to, with or without the stream name as the last segment.
    pub published: &'a str,
    /// Whether to revive a retired stream. If false, a retired stream is rejected.
    pub revive: bool,
    /// Whether to fence an owner that has not released the stream, and so may be running or have unpublished rows.
    pub take_over: bool,
    /// Whether to enable exactly-once publishing even if no marks are restored.
    pub exactly_once: bool,
    /// Whether to ignore the Python server's buffer or its replica. Rows that exist only there are lost.
    pub ignore_replica: bool,
    /// Whether to restore from a local table that has no stream metadata. A broker still writing that table cannot be
    /// detected.
    pub table_only: bool,
    /// Declared schema, sort order and prefix that the restored stream must match.
    pub declared: &'a DeclaredTableLayout,
}

/// Schema, sort order and table prefix declared for a stream. The default matches any stream.
#[derive(Debug, Clone, Default)]
pub struct DeclaredTableLayout {
    /// Declared columns as a canonical JSON schema (docs/reference/column-types.md#canonical-schema).
    pub schema_canonical: Option<String>,
    /// Declared sort columns. An empty list matches any sort order.
    pub sort_by: Vec<String>,
    /// Declared table prefix.
    pub published: Option<String>,
}

impl DeclaredTableLayout {
    /// Builds the layout from a stream declaration. A schema that does not compile is ignored.
    #[must_use]
    pub fn new(schema: Option<&serde_json::Value>, sort_by: Vec<String>, published: Option<String>) -> Self {
        let canonical = |schema| Some(Schema::compile(schema, true).ok()?.canonical().to_owned());
        Self { schema_canonical: schema.and_then(canonical), sort_by, published }
    }

    /// Describes how the declaration differs from the given schema and sort order, or returns `None` if it matches.
    /// A declaration also matches a schema that has its columns and only some of its constraints.
    #[must_use]
    pub fn describe_mismatch(&self, schema_canonical: &str, sort_by: &[String]) -> Option<String> {
        if self.schema_canonical.as_ref().is_some_and(|declared| declared != schema_canonical)
            && !self.only_adds_constraints(schema_canonical)
        {
            return Some("with other columns".to_owned());
        }
        (!self.sort_by.is_empty() && self.sort_by != sort_by)
            .then(|| format!("with --sort-by {}", self.sort_by.join(",")))
    }

    /// Whether the declared schema is the given one plus constraints. A stream stores only the constraints that were
    /// enforced when its log began, and an Iceberg table stores none.
    #[must_use]
    pub fn only_adds_constraints(&self, schema_canonical: &str) -> bool {
        let compile = |canonical: &str| Schema::compile_text(canonical, true).ok();
        let declared = self.schema_canonical.as_deref().filter(|declared| *declared != schema_canonical);
        declared
            .and_then(compile)
            .is_some_and(|declared| compile(schema_canonical).is_some_and(|it| declared.only_adds_constraints_to(&it)))
    }
}

#[cfg(test)]
impl<'a> RestoreOptions<'a> {
    /// Returns restore options with every flag off.
    pub(crate) fn with_defaults(stream: &'a str, published: &'a str) -> Self {
        Self {
            stream,
            published,
            revive: false,
            take_over: false,
            exactly_once: false,
            ignore_replica: false,
            table_only: false,
            declared: const { &DeclaredTableLayout { schema_canonical: None, sort_by: Vec::new(), published: None } },
        }
    }
}

/// Result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// Name of the live log.
    pub log: String,
    /// Number of rows in the live log's table.
    pub rows: u64,
    /// Offset after the last row of that table.
    pub published_end: i64,
    /// Offset that the next row will get.
    pub next_offset: i64,
    /// Data root the stream was restored from, if it still exists on this machine.
    pub former_root: Option<PathBuf>,
    /// Whether tables remain inside `former_root`, which must therefore be kept.
    pub tables_in_former_root: bool,
    /// Whether the metadata was derived from the Iceberg table, because none was found.
    pub from_table_only: bool,
    /// Whether a validator was restored.
    pub has_validator: bool,
    /// Number of exactly-once publishers whose marks were restored.
    pub marks: u64,
    /// Number of idempotency receipts restored.
    pub receipts: u64,
}

/// Restores a stream from its published tables.
///
/// Steps: take the epoch and the tables, download the newest files, fill the catalog, commit the metadata (data root first), and
/// record the stream in the journal, which is the commit point. An interrupted restore can be repeated.
///
/// # Errors
/// Fails if the source is missing, inconsistent or not writable, or the data root already has the stream.
pub(crate) async fn restore_stream(
    context: &mut StreamLifecycleDependencies<'_>,
    options: &RestoreOptions<'_>,
) -> Result<RestoreOutcome, LifecycleError> {
    let stream = options.stream;
    let metadata_store = context.storage.metadata_store(stream);
    let source = find_source(context.storage, options).await?;
    let (found, mut recorded) = (&source.current, source.holes.clone());
    let former_root = former_root(context.storage.root, options, &found.metadata, source.ownership.is_some())?;
    let existing = metadata_store.current().await?;
    check_no_conflicting_stream(context, stream, existing.as_ref(), &found.metadata)?;
    let is_resumed = existing.as_ref().is_some_and(|existing| {
        existing.metadata.owner.as_ref().is_some_and(OwnerFencingToken::is_successor)
            && existing.metadata.owner == found.metadata.owner
    });
    let (mut metadata, revives) = match (&found.metadata.retirement, options.revive) {
        (Some(_), true) => (revived_metadata(context.storage, &found.metadata)?, true),
        (Some(_), false) => return Err(LifecycleError::SourceRetired { stream: stream.to_owned() }),
        (None, true) if !is_resumed => return Err(LifecycleError::NotRetired { stream: stream.to_owned() }),
        (None, _) => (found.metadata.clone(), false),
    };
    adopt_existing_table(&mut metadata, revives);
    let finished = discover_later_logs(context.storage.store, &mut metadata, &mut recorded.holes).await?;
    let live = &metadata.live_log;
    let invalid_schema = |reason: String| LifecycleError::InvalidSchema { stream: stream.to_owned(), reason };
    let schema = Schema::compile(&live.schema, true).map_err(|error| invalid_schema(error.to_string()))?;
    if options.declared.describe_mismatch(schema.canonical(), live.sort_by.as_deref().unwrap_or_default()).is_some() {
        return Err(LifecycleError::DeclarationMismatch { stream: stream.to_owned() });
    }
    check_published_prefix(&metadata, options.declared.published.as_deref())?;
    let mut table = IcebergTable::open_strict(context.storage.store, &live.table()).await?;
    check_replica(context.storage.store, options, live).await?;
    let mut issued = recorded.holes.last().map_or(0, |last| last.end - 1).max(live.start_offset - 1);
    let mut last = 0;
    if let Some(table) = &mut table {
        check_table_matches(table, stream, live)?;
        warn_if_rolled_back(table);
        last = table.extent().await?.map_or(0, |(_, end)| end - 1);
        issued = issued.max(table.issued_through().unwrap_or(0)).max(last);
    }
    for stream_dir in candidate_prefixes(options).iter().filter_map(|candidate| file_uri_to_path(candidate)) {
        check_python_buffer(&stream_dir, &live.name, live.start_offset.max(last + 1), options)?;
    }
    // Open the Iceberg tables of all earlier logs first, so that an unreadable table fails the restore before the
    // stream's previous owner is fenced.
    let mut older = Vec::new();
    for (prefix, log) in metadata.tables().filter(|(_, log)| *log != live.name) {
        let location = join_uri(prefix, log);
        if let Some(table) = IcebergTable::open(context.storage.store, &location).await? {
            warn_if_rolled_back(&table);
        }
        older.push(location);
    }
    let (layout, begins_log) = (layout(stream, live)?, revives && finished.is_empty() && table.is_none());
    // A sealed file beyond the table's end shows offsets that were assigned, whatever the owner's records say.
    if let Some(data) = file_uri_to_path(&live.table()).map(|table| table.join("data"))
        && let Ok(Some((_, last))) =
            find_newer_file(context.storage.catalog, None, &data, &layout, issued.saturating_add(1))
    {
        issued = last;
    }
    let known = (issued.saturating_add(1), table.as_ref().and_then(IcebergTable::owner));
    let ownership = take_epoch(context.storage, options, &source, known, begins_log).await?;
    let (next_offset, owner) = (ownership.issued_through + 1, Some(ownership.owner));
    metadata.owner.clone_from(&owner);
    let commit = CommitOptions { issued_through: Some(next_offset - 1), owner, ..CommitOptions::default() };
    let mut table = match table {
        Some(table) => table,
        None => IcebergTable::create_or_open(context.storage.store, &table_spec(&layout, live)?).await?,
    };
    take_over_live_table(context.storage, options, &found.metadata, &mut table, &commit).await?;
    failpoint("table taken over");
    let commit = CommitOptions { issued_through: None, ..commit };
    for location in older {
        take_over_finished_table(context.storage.store, &metadata, &location, &commit).await?;
    }
    failpoint("older tables taken over");
    // List the table's data files only after fencing the previous owner, which could add files until then.
    let counted = discover_purged_holes(context.storage.store, &metadata, &mut recorded.holes).await;
    let mut files = table.files().await?;
    let published_end = files.last().map_or(live.start_offset, |file| file.end);
    let publisher_files = match options.revive {
        true => PublisherFiles::of_revived(context.storage.store, &metadata).await?,
        false => PublisherFiles::of(context.storage.store, &metadata),
    };
    let publishers = publisher_files.read_for_restore(published_end, &recorded.holes).await?;
    let (marks, receipts) = (publishers.publisher_count(), publishers.receipts.len() as u64);
    let has_validator = publishers.validator.as_ref().is_some_and(|validator| validator.source.is_some());
    let last_ts_us = last_timestamp(&metadata, &files, &recorded.erasures);
    // The first file can start below the retention floor, because retention deletes only whole files.
    let start_offset = files.first().map_or(live.start_offset, |file| file.start.min(live.start_offset));
    let range = (start_offset, next_offset);
    let holes = scan_holes(context.storage.store, &layout, recorded.holes, &files, range).await?;
    discard_partial_restore(context.storage.catalog, &metadata)?;
    let log = context.storage.catalog.ensure_log(&NewCatalogLogEntry {
        stream,
        stream_id: &metadata.stream_id,
        name: &live.name,
        location: &live.table(),
        start_offset,
    })?;
    let rows = files.iter().map(|file| file.rows).sum();
    files.retain(|file| file.start >= log.sealed_end);
    let new = warm_local_tier(context.storage, stream, live, &live.table(), files).await;
    failpoint("files downloaded");
    context.storage.catalog.append(log.id, &new)?;
    failpoint("catalog updated");
    let manifest = manifest(&metadata_store, (found, &metadata), &counted, finished).await?;
    let written = metadata_store.commit_local(metadata.clone(), manifest, Some(found)).await?;
    failpoint("metadata written");
    retry_on_conflict(|| async { Ok(metadata_store.take_over_copy(&written).await?) }).await?;
    failpoint("metadata copy taken over");
    // The record stays released until this data root first writes the stream.
    let released_end = metadata.has_external_record(context.storage.root).then_some(next_offset);
    context
        .storage
        .catalog
        .set_claim_notes(&[(&metadata.stream_id, ClaimNote { released_end, ..ClaimNote::default() })])?;
    let first = metadata.sealed_logs.first().map_or(start_offset, |log| log.start_offset);
    context.journal.apply(Command::adopt(RestoredStreamDescriptor {
        name: stream.to_owned(),
        stream_id: metadata.stream_id.clone(),
        log: live.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: live.sort_by.clone().unwrap_or_default(),
        exactly_once: options.exactly_once || marks > 0,
        first_offset: first,
        floor: metadata.floor().map(|floor| floor.min(start_offset)),
        holes,
        erasures: recorded.erasures,
        end_offset: next_offset,
        last_ts_us,
        publishers,
    }))?;
    failpoint("stream recorded in journal");
    // Record the skipped offsets as sealed only after the restore has committed. A broker started after an interrupted
    // restore could assign those offsets, and rows that count as sealed are deleted from the journal.
    if let Err(error) = context.storage.catalog.skip_to_offset(log.id, next_offset) {
        // The restore is already committed and cannot be repeated, so only warn. The next startup or seal records the
        // skipped offsets in the catalog.
        tracing::warn!(
            error = %error.coded(),
            help = error.help_text(),
            stream,
            "cannot record the skipped offsets in the catalog yet"
        );
    }
    let tables_in_former_root =
        former_root.as_ref().is_some_and(|root| metadata.tables().any(|(prefix, _)| is_inside(prefix, root, "")));
    Ok(RestoreOutcome {
        log: live.name.clone(),
        rows,
        published_end,
        next_offset,
        former_root,
        tables_in_former_root,
        from_table_only: source.from_table_only,
        has_validator,
        marks,
        receipts,
    })
}

/// Removes the catalog entries left by an interrupted restore. They may be outdated, because another data root may
/// since have compacted the files or finished the log.
fn discard_partial_restore(catalog: &ParquetFileCatalog, metadata: &StreamMetadata) -> Result<(), LifecycleError> {
    for log in catalog.logs_of(&metadata.stream, &metadata.stream_id) {
        if metadata.is_older_than(&log.name) || log.files.iter().any(|file| !file.published) {
            continue;
        }
        if log.name != metadata.live_log.name {
            // Schedule the downloaded Parquet files for deletion now, because orphan file removal may never visit this
            // log.
            let starts: Vec<i64> = log.files.iter().filter(|file| file.local).map(|file| file.start).collect();
            catalog.evict_local(log.id, &starts, now_us())?;
        }
        catalog.remove_log(log.id)?;
    }
    Ok(())
}

/// Builds the manifest of per-log statistics for a restored stream. Starts from the manifest being restored, adds the
/// logs `finished` since it was written, and takes the row counts of purged logs from `counted`.
async fn manifest(
    metadata_store: &MetadataStore,
    (found, metadata): (&MetadataVersion, &StreamMetadata),
    counted: &[LogStatistics],
    finished: Vec<LogStatistics>,
) -> Result<StatisticsManifestUpdate, LifecycleError> {
    let before = finish_log::manifest_rows(metadata_store, found).await?;
    if before.is_empty() && found.metadata.manifest.is_some() {
        // The statistics manifest of the finished logs is missing or corrupt, so rebuild it from their Iceberg tables.
        tracing::warn!(stream = metadata.stream, "rebuilding the statistics of finished logs");
        let earlier = counted.iter().filter(|row| finished.iter().all(|other| other.log != row.log));
        return finish_log::manifest_update(metadata, earlier.chain(&finished).cloned().collect());
    }
    let now = |row: &LogStatistics| {
        let has_fewer = |now: &&LogStatistics| now.log == row.log && now.record_count < row.record_count;
        counted.iter().find(has_fewer).unwrap_or(row).clone()
    };
    let rows: Vec<_> = before.iter().map(now).chain(finished).collect();
    if rows != before {
        return finish_log::manifest_update(metadata, rows);
    }
    Ok(metadata_store.carry_over_manifest(found).await?)
}

/// Checks that anything the data root has under the stream's name belongs to the stream being restored or to a stream
/// without rows, since the restore replaces it.
fn check_no_conflicting_stream(
    context: &mut StreamLifecycleDependencies<'_>,
    stream: &str,
    existing: Option<&MetadataVersion>,
    found: &StreamMetadata,
) -> Result<(), LifecycleError> {
    // The restore may replace an existing stream of the same name if it has no rows. Such a stream is typically created
    // by starting the broker before the restore.
    let record = context.journal.record(stream)?;
    if record.as_ref().is_some_and(|record| record.end_offset > record.first_offset) {
        return Err(LifecycleError::StreamExists { stream: stream.to_owned() });
    }
    let DataRootStorageHandles { root, catalog, .. } = context.storage;
    if let Some(existing) = existing {
        let id = &existing.metadata.stream_id;
        if *id == found.stream_id || record.is_some_and(|record| record.stream_id == *id) {
            return Ok(());
        }
        return Err(
            MetadataError::NotInJournal { stream: stream.to_owned(), path: existing.source.clone().into() }.into()
        );
    }
    let is_resumed = catalog.logs_of(stream, &found.stream_id).next().is_some();
    let has_tables = found.tables().any(|(prefix, _)| is_inside(prefix, root, stream));
    match find_conflicting_file(root, stream)?.filter(|_| !is_resumed && !has_tables) {
        Some(path) => Err(MetadataError::PathOccupied { stream: stream.to_owned(), path }.into()),
        None => Ok(()),
    }
}

/// Returns the latest known timestamp of the stream. New rows never get an earlier one, even if this machine's clock is
/// behind.
pub(crate) fn last_timestamp(
    metadata: &StreamMetadata,
    files: &[DataFile],
    erasures: &[RowErasureRecord],
) -> Option<i64> {
    let finished = metadata.sealed_logs.iter().filter_map(|log| log.end_ts);
    let all = finished.chain(files.iter().map(|file| file.ts_us.1)).chain(erasures.iter().map(|erasure| erasure.ts_us));
    all.filter(|ts_us| *ts_us != UNKNOWN_TIMESTAMPS.1).max()
}

/// Returns the data root that wrote the stream, if it is on this machine. Fails if that data root is in use,
/// unless its broker checks an ownership record outside it, and so can be fenced.
fn former_root(
    own: &Path,
    options: &RestoreOptions<'_>,
    metadata: &StreamMetadata,
    has_record: bool,
) -> Result<Option<PathBuf>, LifecycleError> {
    let published = options.published.strip_prefix("file://").map(Path::new);
    // When looking for the stream's former data root, prefer the path in the stream metadata: the other candidates may
    // be copies of that root.
    let candidates = [metadata.writer_root(), published, published.and_then(Path::parent)];
    let roots = candidates
        .into_iter()
        .flatten()
        .filter(|root| !is_same_directory(root, own) && data_root_has_stream(root, metadata));
    let roots: Vec<&Path> = roots.collect();
    let can_be_fenced = |root: &Path| has_record && metadata.has_external_record(root);
    if let Some(root) = roots.iter().find(|root| DataRootLock::is_held(root) && !can_be_fenced(root)) {
        return Err(LifecycleError::SourceInUse { stream: options.stream.to_owned(), root: root.to_path_buf() });
    }
    let has_tables = |root: &&&Path| metadata.tables().any(|(prefix, _)| is_inside(prefix, root, ""));
    Ok(roots.iter().find(has_tables).or(roots.first()).map(|root| root.to_path_buf()))
}

/// Warns if the Iceberg table was rolled back to an earlier snapshot. This is not an error, because a restore is the
/// remedy for a rollback that brought back erased rows.
fn warn_if_rolled_back(table: &IcebergTable) {
    if let Some(snapshot) = table.rolled_back_from() {
        tracing::warn!(
            table = table.location(),
            snapshot,
            help = "To keep them, do not start a broker: make this snapshot current, then `restore` into another \
                    data root.",
            "table was rolled back; the rows of its later snapshots are not restored"
        );
    }
}

/// Checks that the table is not retired and has exactly the columns and sort order in the metadata.
fn check_table_matches(table: &IcebergTable, stream: &str, live: &LiveLogMetadata) -> Result<(), LifecycleError> {
    let mismatch = |reason: String| LifecycleError::TableMismatch { location: table.location().to_owned(), reason };
    if table.retired().is_some() {
        return Err(LifecycleError::LogHalfFinished { location: table.location().to_owned() });
    }
    let expected = layout(stream, live)?;
    let same = match table.arrow_schema() {
        Some(hex) => TableLayout::from_arrow_schema_hex(hex)? == expected,
        // Without the Arrow schema the table does not record binary encodings, so compare the Iceberg schemas.
        None => {
            TableLayout::from_iceberg_schema(table.schema())?
                == TableLayout::from_iceberg_schema(&expected.iceberg_schema()?)?
        }
    };
    if !same {
        return Err(mismatch("the columns differ".to_owned()));
    }
    let sorted = table.sort_by().unwrap_or_else(|| table.sort_order());
    if let Some(declared) = &live.sort_by
        && sorted != *declared
    {
        return Err(mismatch(format!("it is sorted by {sorted:?}, expected {declared:?}")));
    }
    Ok(())
}

/// Rejects the restore if the table has a replica of the Python server's buffer. The replica may hold unpublished rows,
/// and reading it is not supported.
async fn check_replica(
    store: &ObjectStoreClient,
    options: &RestoreOptions<'_>,
    live: &LiveLogMetadata,
) -> Result<(), LifecycleError> {
    if options.ignore_replica {
        return Ok(());
    }
    let uri = format!("{}/_wal", live.table());
    let mut listing = store.list(&uri)?;
    if listing.next_page().await?.is_empty() {
        return Ok(());
    }
    Err(LifecycleError::BufferReplicaFound { stream: options.stream.to_owned(), uri })
}
