//! Replicas: the streams that a follower serves from its own journal.
//!
//! A replica has subscribers only, and no files or tables. It is optional, because the leader serves any stream that
//! has none. After the follower's [promotion](super::takeover), each stream takes the place of its replica and keeps the
//! clients.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::{JournalAccess as _, LogRecord, MetadataNotice};
use streamcast_lake::GroupMembership;
use streamcast_proto::{JournalStreamMetadata, Schema, check_durable_name};
use streamcast_session::{ServedStream, SessionInboxMessage, load_end_offset};
use streamcast_shards::ShardCommand;
use streamcast_table::StreamMetadata;

use super::build::{self, ServedStreamConstructorArgs};
use super::declared_streams::definition_config;
use super::lake_setup::StreamMetadataSummary;
use super::stream_manager::StreamManager;
use crate::error::ServiceError;
use crate::{DesiredStreamState, StreamRegistryRecord, read_declarations};

/// Number of streams whose metadata a follower reads at once.
const MAX_CONCURRENT_READS: usize = 16;

/// Serializes changes of replicas with the application of the log.
#[derive(Default)]
pub(super) struct ReplicaGate(Mutex<GateState>);

#[derive(Default)]
struct GateState {
    /// Whether a promotion has begun.
    is_closed: bool,
    /// Journal ids of the streams whose metadata was announced since the last refresh began, which may have read an
    /// older version.
    announced: HashSet<u32>,
}

impl ReplicaGate {
    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` once a promotion has begun.
    fn enter(&self) -> Option<MutexGuard<'_, GateState>> {
        Some(self.lock()).filter(|gate| !gate.is_closed)
    }
}

impl StreamManager {
    /// Whether this node follows, or has not finished taking over.
    pub fn is_follower(&self) -> bool {
        self.node.get().is_follower()
    }

    pub(super) fn replica(&self, name: &str) -> Option<Arc<ServedStream>> {
        self.table().find(name).filter(|stream| stream.is_replica).cloned()
    }

    /// Applies records of the log, and stops the replicas that no longer match their stream. Returns whether
    /// [`Self::refresh_replicas`] may have work.
    ///
    /// # Errors
    /// Fails if a record does not continue the journal, or the journal cannot be written.
    pub fn apply_log(&self, records: &[LogRecord]) -> Result<bool, ServiceError> {
        let mut gate = self.replica_gate.lock();
        let changes = self.journal().apply_log(records)?;
        for name in changes.changed.iter().chain(&changes.deleted) {
            if let Some(replica) = self.replica_to_replace(name)? {
                // The command may have detached the stream.
                self.attach_replica(&replica)?;
            }
        }
        for notice in &changes.notices {
            gate.announced.insert(notice.stream);
            self.apply_notice(notice);
        }
        Ok(changes.has_registry_changes
            || !changes.created.is_empty()
            || !changes.changed.is_empty()
            || !changes.notices.is_empty())
    }

    /// Hides a replica's expired rows, and stops the replica if its stream was retired or revived.
    fn apply_notice(&self, notice: &MetadataNotice) {
        let table = self.table();
        let name = table.find_by_journal_id(notice.stream).map(|stream| stream.name.as_str());
        let Some(replica) = name.and_then(|name| self.replica(name)) else { return };
        if replica.journal_id != Some(notice.stream) {
            return;
        }
        replica.retention_floor.set(notice.retention_floor);
        if replica.retired.map(|(at_us, _)| at_us) != notice.retired_us {
            self.stop_replica(&replica);
        }
    }

    /// Returns the stream's replica if its subscribers can continue with the stream as the journal has it. Otherwise
    /// stops the replica.
    pub(super) fn replica_to_replace(&self, name: &str) -> Result<Option<Arc<ServedStream>>, ServiceError> {
        let Some(replica) = self.replica(name) else { return Ok(None) };
        // The record of a replica that accepts rows changes only by those, and does so during the comparison.
        if !replica.is_read_only_replica() || self.record(name)?.is_some_and(|record| is_current(&replica, &record)) {
            return Ok(Some(replica));
        }
        self.stop_replica(&replica);
        Ok(None)
    }

    fn attach_replica(&self, replica: &ServedStream) -> Result<(), ServiceError> {
        let (Some(id), shared) = (replica.journal_id, Arc::clone(&replica.shared)) else { return Ok(()) };
        Ok(self.on_writer(move |writer| writer.attach(id, true, |_| shared).map(drop))??)
    }

    /// Closes a replica's clients, whose next attempt reaches the leader.
    pub(super) fn stop_replica(&self, replica: &ServedStream) {
        if !replica.is_read_only_replica() {
            return self.stop_without_flush(replica);
        }
        self.table.change(|table| table.without(&replica.name).with_tombstone(replica));
        self.unregister(replica);
        for inbox in self.inboxes() {
            inbox.send(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: Some(replica.index) }), 0);
        }
    }

    /// Starts a replica of each stream that the leader serves, and stops the others. Returns `false` if a
    /// stream's metadata was not available yet.
    ///
    /// # Errors
    /// Fails if the journal or a bucket cannot be read.
    pub fn refresh_replicas(
        &self,
        membership: &GroupMembership,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<bool, ServiceError> {
        self.replica_gate.lock().announced.clear();
        let config = self.config();
        let journal = self.journal();
        let declarations = if config.registry.is_some() { read_declarations(&journal)? } else { Vec::new() };
        let declarations: HashMap<_, _> = declarations.iter().map(|it| (it.name.as_str(), it)).collect();
        let mut unread = Vec::new();
        for record in journal.streams()?.into_iter().filter(|record| check_durable_name(&record.name).is_ok()) {
            let declared = replica_config(&config, declarations.get(record.name.as_str()).copied(), &record);
            let settings = declared.as_ref().map(|declared| build::stream_settings(&config, declared));
            let Some(_gate) = self.replica_gate.enter() else { return Ok(true) };
            let mut replica = self.replica(&record.name);
            if let Some(outdated) = replica.take_if(|replica| Some(&replica.settings) != settings.as_ref()) {
                self.stop_replica(&outdated);
            }
            if replica.is_none() {
                unread.extend(declared.map(|it| (record, it)));
            }
        }
        let mut is_complete = true;
        let mut first_error = None;
        for streams in unread.chunks(MAX_CONCURRENT_READS).take_while(|_| !is_cancelled()) {
            let results = self.lake().read_group_metadata(membership, streams.iter().map(|(record, _)| record));
            for ((record, declared), result) in streams.iter().zip(results) {
                match result {
                    Ok(Some(metadata)) => self.start_replica(declared, record, &metadata)?,
                    Ok(None) => is_complete = false,
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
        }
        first_error.map_or(Ok(is_complete), |error| Err(error.into()))
    }

    /// Serves the stream `read` as `metadata` describes it, unless its log or its metadata has changed since. Such a
    /// change causes another refresh.
    fn start_replica(
        &self,
        declared: &StreamConfig,
        read: &JournalStreamMetadata,
        metadata: &StreamMetadata,
    ) -> Result<(), ServiceError> {
        let Some(schema) = build::compile_schema(&build::config_from_record(read.clone())?, false)? else {
            return Ok(());
        };
        let summary = StreamMetadataSummary::new(self.root(), metadata, &schema);
        let Some(gate) = self.replica_gate.enter() else { return Ok(()) };
        if gate.announced.contains(&read.id) {
            return Ok(());
        }
        let is_same_log = |now: &JournalStreamMetadata| now.stream_id == read.stream_id && now.log == read.log;
        let Some(record) = self.record(&read.name)?.filter(is_same_log) else { return Ok(()) };
        let (shared, settings) =
            (build::new_state(declared, Some(&record)), build::stream_settings(&self.config(), declared));
        let (id, attached) = (record.id, Arc::clone(&shared));
        self.on_writer(move |writer| writer.attach(id, true, |_| attached))??;
        let parts =
            ServedStreamConstructorArgs { schema: Some(schema), record: Some(record), metadata: Some(summary), shared };
        self.add_to_table(None, |index| ServedStream {
            is_replica: true,
            ..build::served_stream(declared, settings, index, self.inboxes().len(), parts)
        });
        Ok(())
    }

    /// Ends all changes of replicas, and detaches them from the writer, so that recovery may change their streams.
    ///
    /// # Errors
    /// Fails if the writer has stopped.
    pub fn freeze_replicas(&self) -> Result<(), ServiceError> {
        self.replica_gate.lock().is_closed = true;
        let ids: Vec<_> = self.table().entries().iter().filter_map(|stream| stream.journal_id).collect();
        self.on_writer(move |writer| ids.into_iter().for_each(|id| writer.detach(id)))
    }
}

/// Whether `replica` has the identity and schema of `record`, and has delivered all its rows.
pub(super) fn is_current(replica: &ServedStream, record: &JournalStreamMetadata) -> bool {
    let any_object = Schema::any_object();
    replica.stream_id.as_ref() == Some(&record.stream_id)
        && replica.floor == record.floor
        && replica.schema.as_ref().unwrap_or(&any_object).canonical() == record.schema_canonical
        && load_end_offset(&replica.shared.end_offset) == Some(record.end_offset)
}

/// The settings with which the leader serves a stream, or `None` if the control API has stopped it or is changing it.
pub(super) fn replica_config(
    config: &BrokerConfig,
    declaration: Option<&StreamRegistryRecord>,
    record: &JournalStreamMetadata,
) -> Option<StreamConfig> {
    let declared = match declaration {
        Some(it) if it.desired == DesiredStreamState::Stopped || it.pending.is_some() => return None,
        Some(it) => definition_config(&it.name, &it.definition),
        None => match config.streams.iter().find(|it| it.name == record.name) {
            Some(configured) => configured.clone(),
            None => build::undeclared_config(record),
        },
    };
    Some(StreamConfig { exactly_once: Some(record.exactly_once), ..declared })
}
