//! Takes over the streams of a replication group after this data root has claimed its log.
//!
//! The journal already has every transaction of the log, so no offset is skipped. A data root that was a stream's last
//! owner keeps its files. Any other takes the next ownership epoch, and rebuilds the stream's directory and catalog
//! entries from the bucket. The commit point is the local stream metadata.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use streamcast_journal::{Command, DataLossRepairPlan, DeletedStream, JournalAccess};
use streamcast_proto::{EmptyOffsetRange, JournalStreamMetadata, TRASH_DIRECTORY, check_durable_name};
use streamcast_store::{StoreError, join_uri};
use streamcast_sys::{failpoint, remove_durable};
use streamcast_table::{CommitOptions, IcebergTable, OwnerFencingToken, StreamMetadata, TableError};
use tokio::sync::watch;

use super::takeover::take_over_finished_table;
use crate::TableLocations as _;
use crate::catalog::{ClaimNote, NewCatalogLogEntry, NewParquetFileEntry, ParquetFileOrigin};
use crate::lifecycle::conflict_retry::retry_on_conflict;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::finish_log::{layout, table_spec};
use crate::lifecycle::reconciliation::is_journal_behind;
use crate::maintenance::{MaintenanceError, TableMaintenanceService};
use crate::metadata::{
    MetadataCopyWriteOrder, MetadataError, MetadataInitOptions, MetadataStore, MetadataVersion,
    StatisticsManifestUpdate, check_matches_journal, initial_metadata,
};
use crate::ownership::{
    GroupMembership, OwnershipRecord, OwnershipState, OwnershipStore as _, RESTORE_OFFSET_GAP, this_root,
};

/// Maximum number of streams that are taken over concurrently.
const MAX_CONCURRENT_TAKEOVERS: usize = 64;

/// Maximum number of a stream's tables that are fenced concurrently. Each migration has added one.
const MAX_CONCURRENT_TABLES: usize = 16;

/// Timeout of the first attempt to take over a stream.
const FIRST_TIMEOUT: Duration = Duration::from_secs(15);

/// Minimum interval between attempts to take over a stream, and the timeout of each retry.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of a follower's read of stream metadata.
const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_secs(3);

impl TableMaintenanceService {
    /// Makes this data root the owner of all streams in `journal`, which must have applied the whole replication log.
    /// No stream may be registered. Idempotent.
    ///
    /// A stream that fails or takes too long is left to [`Self::ensure_taken_over`].
    ///
    /// # Errors
    /// Fails if the group's own bucket is unreachable, because another node may then do better.
    pub fn take_over_group(&self, journal: &dyn JournalAccess) -> Result<(), LifecycleError> {
        let Some(takeover) = self.takeover(FIRST_TIMEOUT)? else { return Ok(()) };
        self.context().set_this_root(takeover.this.clone());
        let (mut records, deleted) = (journal.streams()?, journal.recorded()?.deleted);
        records.retain(|record| check_durable_name(&record.name).is_ok());
        let failures = self.block_on(async {
            let mut results = Vec::new();
            for deleted in &deleted {
                results.push((&deleted.stream_id, takeover.limit(takeover.resume_deletion(deleted)).await));
            }
            let take = async |record: &'_ JournalStreamMetadata| {
                takeover.limit(retry_on_conflict(|| takeover.stream(record))).await
            };
            let all = futures_util::stream::iter(&records).map(|record| take(record).map(|it| (&record.stream_id, it)));
            results.extend(all.buffer_unordered(MAX_CONCURRENT_TAKEOVERS).collect::<Vec<_>>().await);
            let failures: Vec<_> = results.into_iter().filter_map(|(id, it)| Some((id, it.err()?))).collect();
            if let Some((stream_id, _)) = failures.first() {
                takeover.limit(location(takeover.storage, &takeover.membership, stream_id)).await?;
            }
            Ok::<_, LifecycleError>(failures)
        })?;
        let pending = failures.iter().map(|(stream_id, error)| ((*stream_id).clone(), PendingTakeover::new(error)));
        *self.context().pending_takeovers() = pending.collect();
        Ok(())
    }

    /// Like [`Self::take_over_group`], but makes no request, and leaves every stream to [`Self::ensure_taken_over`]. The
    /// data root must have no files from an earlier term as the leader.
    ///
    /// # Errors
    /// Fails if the data root's identity cannot be read.
    pub fn defer_group_takeover(
        &self,
        records: &[JournalStreamMetadata],
        deleted: &[DeletedStream],
    ) -> Result<(), LifecycleError> {
        let context = self.context();
        context.set_this_root(this_root(self.root())?);
        let unpurged = deleted.iter().filter(|deleted| deleted.purged_us.is_none()).map(|deleted| &deleted.stream_id);
        let stream_ids = records.iter().map(|record| &record.stream_id).chain(unpurged);
        *context.pending_takeovers() = stream_ids.map(|id| (id.clone(), PendingTakeover::NotTried)).collect();
        Ok(())
    }

    /// Whether the last attempt to take over the stream with this UUID found that it has another owner.
    #[must_use]
    pub fn is_takeover_refused(&self, stream_id: &str) -> bool {
        matches!(
            self.context().pending_takeovers().get(stream_id),
            Some(PendingTakeover::Failed { is_refused: true, .. })
        )
    }

    /// Makes the takeovers that are under way fail, and all later ones.
    pub fn cancel_takeovers(&self) {
        self.context().takeovers_cancelled.send_replace(true);
    }

    /// Takes over a stream that was deferred, or whose takeover has failed. Does nothing for any other stream.
    ///
    /// # Errors
    /// [`MetadataError::Store`] with the cause. The stream must not be opened.
    pub fn ensure_taken_over(&self, record: &JournalStreamMetadata) -> Result<(), MetadataError> {
        self.retry_pending(&record.name, &record.stream_id, async |it| retry_on_conflict(|| it.stream(record)).await)
    }

    /// Like [`Self::ensure_taken_over`], for a deleted stream whose tables are about to be removed.
    ///
    /// # Errors
    /// [`MetadataError::Store`] with the cause.
    pub fn ensure_deletion_taken_over(&self, deleted: &DeletedStream) -> Result<(), MetadataError> {
        self.retry_pending(&deleted.name, &deleted.stream_id, async |it| it.resume_deletion(deleted).await)
    }

    fn retry_pending(
        &self,
        name: &str,
        stream_id: &str,
        work: impl AsyncFnOnce(&GroupTakeover<'_>) -> Result<(), LifecycleError>,
    ) -> Result<(), MetadataError> {
        let context = self.context();
        let failed = |reason| StoreError::Unavailable { action: "take over", uri: name.to_owned(), reason }.into();
        let timeout = match context.pending_takeovers().get(stream_id) {
            None => return Ok(()),
            Some(PendingTakeover::NotTried) => FIRST_TIMEOUT,
            Some(PendingTakeover::Failed { at, .. }) if at.elapsed() >= RETRY_INTERVAL => RETRY_TIMEOUT,
            Some(PendingTakeover::Failed { cause, .. }) => return Err(failed(cause.clone())),
        };
        let result = self.takeover(timeout).and_then(|takeover| match takeover {
            Some(takeover) => self.block_on(takeover.limit(work(&takeover))),
            None => Ok(()),
        });
        match &result {
            Ok(()) => context.pending_takeovers().remove(stream_id),
            Err(error) => context.pending_takeovers().insert(stream_id.to_owned(), PendingTakeover::new(error)),
        };
        result.map_err(|error| failed(error.to_string()))
    }

    /// Returns `None` if the data root is not replicated.
    fn takeover(&self, timeout: Duration) -> Result<Option<GroupTakeover<'_>>, LifecycleError> {
        let Some(membership) = GroupMembership::read(self.root())? else { return Ok(None) };
        let cancelled = self.context().takeovers_cancelled.subscribe();
        Ok(Some(GroupTakeover {
            storage: self.storage(),
            membership,
            this: this_root(self.root())?,
            timeout,
            cancelled,
        }))
    }

    /// Deletes the files that this data root has from a term as the leader, because a follower would not purge erased
    /// rows from them. The journal and the tables have all their rows. No stream may be registered.
    ///
    /// # Errors
    /// Fails if the journal cannot be read or a file cannot be deleted.
    pub fn discard_leader_files(&self, journal: &dyn JournalAccess) -> Result<(), LifecycleError> {
        let deleted = journal.recorded()?.deleted.into_iter().map(|deleted| deleted.name);
        let names = journal.streams()?.into_iter().map(|record| record.name).chain(deleted);
        for name in names.filter(|name| check_durable_name(name).is_ok()) {
            discard_local(self.storage(), &name)?;
        }
        remove_directory(&self.root().join(TRASH_DIRECTORY))
    }

    /// Concurrently reads the metadata of streams from their buckets, for a follower. A result is `None` if the metadata
    /// is not there yet or does not describe the record's log. It is an error if the bucket does not answer within a few
    /// seconds, or the metadata is corrupt.
    pub fn read_group_metadata<'a>(
        &self,
        membership: &GroupMembership,
        records: impl Iterator<Item = &'a JournalStreamMetadata>,
    ) -> Vec<Result<Option<StreamMetadata>, LifecycleError>> {
        let storage = self.storage();
        let read = async |record: &JournalStreamMetadata| {
            let Some(prefix) = location(storage, membership, &record.stream_id).await? else { return Ok(None) };
            let found = storage.metadata_store(&record.name).current_at_prefix(&prefix).await?.map(|it| it.metadata);
            Ok(found.filter(|found| found.stream_id == record.stream_id && found.live_log.name == record.log))
        };
        let unresponsive = || MaintenanceError::BucketUnresponsive {
            location: membership.url.clone(),
            seconds: FOLLOWER_READ_TIMEOUT.as_secs(),
        };
        let results = self.block_on(async {
            join_all(records.map(|record| tokio::time::timeout(FOLLOWER_READ_TIMEOUT, read(record)))).await
        });
        results.into_iter().map(|result| result.unwrap_or_else(|_| Err(unresponsive().into()))).collect()
    }

    /// Skips 2^40 offsets in every stream that accepts rows, because an earlier leader may have acknowledged rows that
    /// the replication log lacks. No stream may be served.
    ///
    /// # Errors
    /// Fails if stream metadata is unreadable or the journal cannot be written.
    pub fn skip_unreplicated_offsets(&self, journal: &mut dyn JournalAccess) -> Result<(), LifecycleError> {
        for record in journal.streams()? {
            let metadata = MetadataStore::read_local_if_valid(self.root(), &record.name)?;
            if metadata.is_some_and(|metadata| metadata.retirement.is_some()) {
                continue;
            }
            let exhausted = || MetadataError::OffsetsExhausted { stream: record.name.clone() };
            let end_offset = record.end_offset.checked_add(RESTORE_OFFSET_GAP).ok_or_else(exhausted)?;
            let holes = vec![EmptyOffsetRange { first: record.end_offset, end: end_offset, marker: None }];
            let plan = DataLossRepairPlan { holes, end_offset, ..DataLossRepairPlan::default() };
            journal.apply(Command::RepairLoss { stream: record.id, plan })?;
        }
        Ok(())
    }

    /// In a replicated data root, copies a stream's metadata to its bucket. The journal may record a migration or
    /// retirement only afterwards, because another node reads the bucket's version.
    ///
    /// # Errors
    /// Fails if the bucket is unreachable or the stream is fenced.
    pub fn replicate_metadata(&self, stream: &str) -> Result<(), LifecycleError> {
        if self.context().is_replicated() {
            self.block_on(self.storage().metadata_store(stream).sync_copies())?;
        }
        Ok(())
    }
}

/// The state of a stream that is not taken over yet.
#[derive(Debug, Clone)]
pub(crate) enum PendingTakeover {
    NotTried,
    Failed { cause: String, at: Instant, is_refused: bool },
}

impl PendingTakeover {
    fn new(error: &LifecycleError) -> Self {
        let is_refused = matches!(
            error,
            LifecycleError::Metadata(MetadataError::Fenced { .. })
                | LifecycleError::Table(TableError::OwnerMismatch { .. })
        );
        Self::Failed { cause: error.to_string(), at: Instant::now(), is_refused }
    }
}

struct GroupTakeover<'a> {
    storage: DataRootStorageHandles<'a>,
    membership: GroupMembership,
    this: OwnerFencingToken,
    timeout: Duration,
    cancelled: watch::Receiver<bool>,
}

impl GroupTakeover<'_> {
    /// Cancels `work` after the timeout, or at a shutdown. Every step of a takeover can be repeated.
    async fn limit<T>(&self, work: impl Future<Output = Result<T, LifecycleError>>) -> Result<T, LifecycleError> {
        let unresponsive = |_| MaintenanceError::BucketUnresponsive {
            location: "the bucket".to_owned(),
            seconds: self.timeout.as_secs(),
        };
        let mut cancelled = self.cancelled.clone();
        tokio::select! {
            biased;
            () = cancelled.wait_for(|is_cancelled| *is_cancelled).map(drop) => Err(MaintenanceError::ShutdownTimeout.into()),
            result = tokio::time::timeout(self.timeout, work) => result.map_err(unresponsive)?,
        }
    }

    /// Whether `owner` is this data root or an earlier leader of its group.
    fn may_take_from(&self, owner: &OwnerFencingToken) -> bool {
        owner.holder == self.this.holder || self.membership.leadership().succeeds(owner)
    }

    async fn stream(&self, record: &JournalStreamMetadata) -> Result<(), LifecycleError> {
        let store = self.storage.metadata_store(&record.name);
        let local = MetadataStore::read_local_if_valid(self.storage.root, &record.name)?;
        let local = local.filter(|local| local.stream_id == record.stream_id);
        let prefix = match &local {
            Some(local) => Some(local.ownership_prefix()),
            None => location(self.storage, &self.membership, &record.stream_id).await?,
        };
        // A stream without a location has no rows, and gets one when it is opened.
        let Some(prefix) = prefix else { return Ok(()) };
        let file = store.ownership_at(&prefix)?;
        let found = file.read().await?;
        let live = found.as_ref().filter(|found| found.state != OwnershipState::Deleted);
        let leader = self.membership.leadership();
        let is_lost =
            |found: &&OwnershipRecord| found.stream_id != record.stream_id || !self.may_take_from(&found.owner);
        if let Some(found) = live.filter(is_lost) {
            // A stream that was restored outside the group is served like any fenced stream, if its files are here.
            if local.is_some() && found.owner.leader.is_none() {
                return Ok(());
            }
            let owner = found.describe(&record.stream_id);
            return Err(MetadataError::Fenced { stream: record.name.clone(), owner }.into());
        }
        let is_own = |local: &&StreamMetadata| {
            local.owner.as_ref().is_some_and(|owner| owner.holder == self.this.holder)
                && live.is_none_or(|found| !found.fences(&record.stream_id, local.owner.as_ref()))
        };
        let own = local.as_ref().filter(is_own);
        let owner = match own.and_then(|own| own.owner.clone()) {
            Some(owner) => OwnerFencingToken { leader: Some(leader.clone()), ..owner },
            None => {
                let epoch = found.as_ref().map_or(0, |found| found.owner.epoch).saturating_add(1);
                OwnerFencingToken { epoch, ..self.this.clone() }
            }
        };
        if let Some(own) = own.filter(|_| live.is_none_or(|found| found.owner.leader.is_none())) {
            store.record_location(own).await?;
        }
        let issued_through = live.map_or(record.end_offset - 1, |found| found.issued_through);
        let new =
            OwnershipRecord::after(found.as_ref(), (&record.stream_id, &owner), issued_through, OwnershipState::Active);
        if !file.swap(found.as_ref(), &new).await? {
            return Err(MetadataError::Conflict { stream: record.name.clone() }.into());
        }
        if self.storage.catalog.claim_note(&record.stream_id)? != ClaimNote::default() {
            self.storage.catalog.set_claim_notes(&[(&record.stream_id, ClaimNote::default())])?;
        }
        match own {
            Some(own) if is_journal_behind(record, own) || own.retirement.is_some() => Ok(store.sync_copies().await?),
            Some(_) => Ok(()),
            None => self.rebuild(record, &prefix, owner).await,
        }
    }

    /// Fences the stream's tables with `owner`, and replaces the data root's files of the stream.
    async fn rebuild(
        &self,
        record: &JournalStreamMetadata,
        prefix: &str,
        owner: OwnerFencingToken,
    ) -> Result<(), LifecycleError> {
        let DataRootStorageHandles { root, store: objects, catalog, .. } = self.storage;
        let (stream, store) = (record.name.as_str(), self.storage.metadata_store(&record.name));
        let Some(found) = store.current_at_prefix(prefix).await? else {
            // The metadata reaches the bucket before a table is created, so all rows are in the journal.
            discard_local(self.storage, stream)?;
            let published = prefix.strip_suffix(stream);
            let metadata = initial_metadata(root, record, &MetadataInitOptions { published, ..Default::default() })?;
            let (metadata, order) =
                (StreamMetadata { owner: Some(owner), ..metadata }, MetadataCopyWriteOrder::DataRootFirst);
            return Ok(store.commit(metadata, StatisticsManifestUpdate::Clear, None, order).await.map(drop)?);
        };
        check_matches_journal(&found, record)?;
        let metadata = StreamMetadata { owner: Some(owner), ..found.metadata.clone() };
        let (live, commit) =
            (&metadata.live_log, CommitOptions { owner: metadata.owner.clone(), ..Default::default() });
        // Only a table that exists can be fenced.
        IcebergTable::create_or_open(objects, &table_spec(&layout(stream, live)?, live)?).await?;
        let tables: Vec<_> = metadata.tables().map(|(prefix, log)| join_uri(prefix, log)).collect();
        futures_util::stream::iter(&tables)
            .map(|table| take_over_finished_table(objects, &metadata, table, &commit))
            .buffer_unordered(MAX_CONCURRENT_TABLES)
            .try_collect::<()>()
            .await?;
        failpoint("group: tables taken over");
        // Read the table and the metadata again only now, because the earlier owner could change both until here.
        let files = match IcebergTable::open_strict(objects, &live.table()).await? {
            Some(mut table) => table.files().await?,
            None => Vec::new(),
        };
        if store.current_at_prefix(prefix).await?.is_none_or(|now: MetadataVersion| now != found) {
            return Err(MetadataError::Conflict { stream: stream.to_owned() }.into());
        }
        discard_local(self.storage, stream)?;
        // The first file can start below the retention floor, because retention deletes only whole files.
        let start_offset = files.first().map_or(live.start_offset, |file| file.start.min(live.start_offset));
        let (stream_id, name, location) = (&metadata.stream_id, &live.name, &live.table());
        let log = catalog.ensure_log(&NewCatalogLogEntry { stream, stream_id, name, location, start_offset })?;
        // No file is downloaded, so that a failover does not take longer with more rows. Replays read the bucket.
        let tier = ParquetFileOrigin::Ingested;
        let entry = |file| NewParquetFileEntry { file, local: false, path: None, tier, published: true };
        catalog.append(log.id, &files.into_iter().map(entry).collect::<Vec<_>>())?;
        failpoint("group: catalog rebuilt");
        let written =
            store.commit_local(metadata.clone(), store.carry_over_manifest(&found).await?, Some(&found)).await?;
        retry_on_conflict(|| async { Ok(store.take_over_copy(&written).await?) }).await?;
        tracing::info!(stream, epoch = metadata.owner.map(|owner| owner.epoch), "took over the stream's tables");
        Ok(())
    }

    /// Prepares the data root for a deletion that another node may have begun or completed. An unfinished one needs the
    /// stream's current metadata in the trash directory, to find and delete the tables.
    async fn resume_deletion(&self, deleted: &DeletedStream) -> Result<(), LifecycleError> {
        let (root, name) = (self.storage.root, deleted.name.as_str());
        if MetadataStore::read_local_if_valid(root, name)?.is_some_and(|local| local.stream_id == deleted.stream_id) {
            discard_local(self.storage, name)?;
        }
        let trash = root.join(TRASH_DIRECTORY).join(&deleted.stream_id);
        if deleted.purged_us.is_some() {
            return remove_directory(&trash);
        }
        let Some(prefix) = location(self.storage, &self.membership, &deleted.stream_id).await? else { return Ok(()) };
        let store = self.storage.metadata_store(name);
        // The bucket's metadata names the current owner, whose tables the deletion would remove on its behalf.
        if store.ownership_at(&prefix)?.read().await?.is_some_and(|found| !self.may_take_from(&found.owner)) {
            return Ok(());
        }
        let found = store.current_at_prefix(&prefix).await?;
        if let Some(found) = found.filter(|found| found.metadata.stream_id == deleted.stream_id) {
            let store = MetadataStore::new(&trash, name, None);
            store.commit_local(found.metadata, StatisticsManifestUpdate::Clear, None).await?;
        }
        Ok(())
    }
}

/// Reads the prefix `<published>/<stream>` of a stream's tables, or returns `None` if it never had one.
async fn location(
    storage: DataRootStorageHandles<'_>,
    membership: &GroupMembership,
    stream_id: &str,
) -> Result<Option<String>, LifecycleError> {
    let found = storage.store.get(&membership.location_uri(stream_id)).await?;
    Ok(found.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Deletes a stream's directory and catalog entries. Its unpublished rows are still in the journal.
fn discard_local(storage: DataRootStorageHandles<'_>, stream: &str) -> Result<(), LifecycleError> {
    remove_directory(&storage.root.join(stream))?;
    for log in storage.catalog.logs(stream) {
        storage.catalog.remove_log(log.id)?;
    }
    Ok(())
}

fn remove_directory(path: &Path) -> Result<(), LifecycleError> {
    if !streamcast_sys::may_exist(path) {
        return Ok(());
    }
    let failed = |source| MetadataError::Io { action: "delete", path: path.to_owned(), source };
    Ok(remove_durable(path, std::fs::remove_dir_all).map_err(failed)?)
}
