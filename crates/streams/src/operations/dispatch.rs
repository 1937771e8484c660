//! Dispatch of admin requests, and the operations that change one existing stream.

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::JournalAccess;
use streamcast_lake::{
    DataRoot, DeclaredTableLayout, LifecycleError, MetadataStore, RetentionOutcome, SchemaMigrationStatus,
};
use streamcast_proto::{JournalStreamMetadata, RetentionUpdate, Schema, schema_warnings};

use super::connections::ConnectionList;
use super::error::{RejectedOperation, lifecycle_error, not_found};
use super::online::BrokerAdmin;
use super::report::{FlushedStream, LiveLogChange, RetainedStream, RetentionPreview, RetiredStream};
use crate::error::ServiceError;
use crate::manager::stream_manager::StreamManager;
use crate::{
    AdminCall, AdminError, AdminRequest, RetentionArgs, StreamRegistryRecord, read_declaration, read_declarations,
    sync_declaration,
};

/// The admin operations on one data root. The caller has locked the data root, or in a running broker the name of the
/// stream that it changes.
pub(super) struct StreamOperations<'a, J> {
    pub config: &'a BrokerConfig,
    pub root: &'a mut DataRoot<J>,
    /// The broker that serves the data root, if one does.
    pub broker: Option<&'a BrokerAdmin>,
    pub call: AdminCall<'a>,
}

/// Converts the result of an operation to JSON.
pub(super) fn to_json(result: Result<impl serde::Serialize, AdminError>) -> Result<serde_json::Value, AdminError> {
    result.map(|result| serde_json::json!(result))
}

/// Reads the declarations that were made through the control API.
pub(super) fn declarations(journal: &impl JournalAccess) -> Result<Vec<StreamRegistryRecord>, AdminError> {
    Ok(read_declarations(journal).map_err(ServiceError::from)?)
}

impl<'a, J: JournalAccess> StreamOperations<'a, J> {
    /// Runs an operation that works with and without a broker.
    pub(super) fn execute(&mut self, request: AdminRequest) -> Result<serde_json::Value, AdminError> {
        match request {
            AdminRequest::Show { stream } => to_json(self.show(&stream)),
            AdminRequest::Create(args) => to_json(self.create(args)),
            AdminRequest::Migrate { stream, schema, sort_by } => {
                to_json(self.migrate(&stream, &schema, sort_by.as_deref()))
            }
            AdminRequest::Retain(args) => to_json(self.retain(args)),
            AdminRequest::Flush { stream, evict } => to_json(self.flush(&stream, evict)),
            AdminRequest::Retire { stream } => to_json(self.retire(&stream)),
            AdminRequest::Revive { stream } => to_json(self.revive(&stream)),
            AdminRequest::Restore(args) => to_json(self.restore(&args)),
            AdminRequest::Publishers { stream, from } => to_json(self.publishers(&stream, &from.unwrap_or_default())),
            AdminRequest::ReleasePublisher { stream, publisher } => to_json(self.release_publisher(&stream, publisher)),
            // Only reached without a broker, when nothing can be connected.
            AdminRequest::Connections { stream } => {
                if let Some(name) = stream.filter(|name| self.configured(name).is_none()) {
                    self.record(&name)?.ok_or_else(|| not_found(&name))?;
                }
                to_json(Ok(ConnectionList::default()))
            }
            AdminRequest::Backup { directory, streams } => to_json(self.backup(&directory, streams)),
            AdminRequest::RestoreBackup(args) => to_json(self.restore_backup(&args)),
            AdminRequest::Delete { stream } => to_json(self.delete(&stream)),
            _ => Err(RejectedOperation::NeedsBroker.into()),
        }
    }

    pub(super) fn manager(&self) -> Option<&'a StreamManager> {
        self.broker.map(|broker| &*broker.manager)
    }

    /// The stream's entry in the configuration, if it has one.
    pub(super) fn configured(&self, name: &str) -> Option<&'a StreamConfig> {
        self.config.streams.iter().find(|stream| stream.name == name)
    }

    /// The stream's control API declaration, if it has one.
    pub(super) fn declared(&self, name: &str) -> Result<Option<StreamRegistryRecord>, AdminError> {
        Ok(read_declaration(self.root.journal(), name).map_err(ServiceError::from)?)
    }

    /// Makes the stream's control API declaration match its schema, sort order and retirement.
    pub(super) fn update_declaration(&mut self, name: &str) -> Result<(), ServiceError> {
        let Some(current) = MetadataStore::read_local(self.root.path(), name)? else { return Ok(()) };
        Ok(sync_declaration(self.root.journal_mut(), name, current.metadata.retirement.is_some())?)
    }

    pub(super) fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, AdminError> {
        self.root.journal().record(name).map_err(lifecycle_error)
    }

    /// Fails if `[registry.history_guards]` requires the stream to keep its schema and all its rows.
    pub(super) fn ensure_not_guarded(&self, name: &str) -> Result<(), AdminError> {
        match self.config.has_history_guard(name) {
            true => Err(RejectedOperation::HistoryGuarded(name.to_owned()).into()),
            false => Ok(()),
        }
    }

    /// Runs `work` while the stream accepts no clients. A running broker closes its connections with a code that
    /// clients retry, and serves the stream again afterwards, whatever the outcome.
    pub(super) fn while_stopped<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Self) -> Result<T, AdminError>,
    ) -> Result<T, AdminError> {
        match self.manager() {
            Some(manager) => manager.while_stopped(name, || work(self)),
            None => work(self),
        }
    }

    /// Runs `work`, which ends or begins a log, on the stopped stream, and updates its declaration to match.
    fn change_log<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut DataRoot<J>) -> Result<T, LifecycleError>,
    ) -> Result<T, AdminError> {
        let declared = self.declared(name)?;
        // Publish while the stream is still served. That shortens the pause, and an unreachable table location fails
        // the operation before any client is disconnected.
        if self.manager().and_then(|manager| manager.find(name)).is_some_and(|served| served.retired.is_none()) {
            self.root.flush(name, false).map_err(lifecycle_error)?;
        }
        self.while_stopped(name, |this| {
            let outcome = work(this.root).map_err(lifecycle_error);
            // A failed change may have taken effect too. Only a successful one supersedes a control API operation.
            let is_due = declared.is_some_and(|declared| outcome.is_ok() || declared.pending.is_none());
            let updated = if is_due { this.update_declaration(name) } else { Ok(()) };
            outcome.and_then(|value| Ok(updated.map(|()| value)?))
        })
    }

    fn migrate(
        &mut self,
        name: &str,
        schema: &serde_json::Value,
        sort_by: Option<&[String]>,
    ) -> Result<LiveLogChange, AdminError> {
        let warnings = schema_warnings(schema);
        let schema = Schema::compile_new(schema, true);
        let schema = schema.map_err(|source| ServiceError::Schema { name: name.to_owned(), source })?;
        self.ensure_not_guarded(name)?;
        let pending = self.root.pending_migration(name, &schema, sort_by).map_err(lifecycle_error)?;
        let is_served = self.manager().is_some_and(|manager| manager.find(name).is_some());
        let changed = match is_served && pending != SchemaMigrationStatus::NewLog {
            true => false,
            false => self.change_log(name, |root| root.migrate(name, &schema, sort_by))?.changed,
        };
        let mut migrated = LiveLogChange { warnings, ..self.live_log(name, changed)? };
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        migrated.warnings.extend(self.configured(name).and_then(|it| outdated_declaration_warning(it, &record)));
        Ok(migrated)
    }

    fn live_log(&self, name: &str, changed: bool) -> Result<LiveLogChange, AdminError> {
        let live = self.root.report(name).map_err(lifecycle_error)?.logs.pop().ok_or_else(|| not_found(name))?;
        let (log, start_offset, table) = (live.name, live.start_offset, live.table);
        Ok(LiveLogChange { name: name.to_owned(), changed, log, start_offset, table, warnings: Vec::new() })
    }

    fn retire(&mut self, name: &str) -> Result<RetiredStream, AdminError> {
        self.ensure_not_guarded(name)?;
        self.record(name)?.ok_or_else(|| not_found(name))?;
        let retirement = self.change_log(name, |root| root.retire(name))?;
        Ok(RetiredStream { name: name.to_owned(), end_offset: retirement.end_offset })
    }

    fn revive(&mut self, name: &str) -> Result<LiveLogChange, AdminError> {
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        if self.manager().and_then(|manager| manager.find(name)).is_some_and(|served| served.retired.is_none()) {
            return Err(lifecycle_error(LifecycleError::NotRetired { stream: name.to_owned() }));
        }
        self.change_log(name, |root| root.revive(name))?;
        let mut revived = self.live_log(name, true)?;
        if record.exactly_once {
            revived
                .warnings
                .push("publisher marks were reset to 0, so rows that are resent will be stored again".into());
        }
        Ok(revived)
    }

    fn flush(&mut self, name: &str, evict: bool) -> Result<FlushedStream, AdminError> {
        let published = self.root.flush(name, evict).map_err(lifecycle_error)?;
        let table = self.live_log(name, false)?.table;
        Ok(FlushedStream { name: name.to_owned(), rows: published.rows, end_offset: published.end, table })
    }

    fn retain(&mut self, args: RetentionArgs) -> Result<RetainedStream, AdminError> {
        let RetentionArgs { stream: name, max_age_us, max_bytes, dry_run } = args;
        if max_age_us.flatten().is_some_and(|us| us <= 0) || max_bytes == Some(Some(0)) {
            return Err(RejectedOperation::InvalidRetention.into());
        }
        let update = RetentionUpdate { max_age_us, max_bytes };
        let mut preview = None;
        if dry_run {
            preview = match self.root.preview_retention(&name, update).map_err(lifecycle_error)? {
                RetentionOutcome::Unchanged => None,
                RetentionOutcome::Expired { floor, dropped } => {
                    Some(RetentionPreview { floor, deletes_files: false, logs: dropped })
                }
                RetentionOutcome::Deleted { floor, dropped } => {
                    Some(RetentionPreview { floor, deletes_files: true, logs: dropped })
                }
            };
        } else {
            if update.sets_limit() {
                self.ensure_not_guarded(&name)?;
            }
            self.root.retain(&name, update).map_err(lifecycle_error)?;
        }
        let report = self.root.report(&name).map_err(lifecycle_error)?;
        let (retention_us, retention_bytes) = (report.retention.max_age_us, report.retention.max_bytes);
        Ok(RetainedStream { name, retention_us, retention_bytes, pending_floor: report.pending_floor, preview })
    }
}

/// The warning for a configuration that still declares a migrated stream with its old schema or sort order.
fn outdated_declaration_warning(configured: &StreamConfig, record: &JournalStreamMetadata) -> Option<String> {
    let layout = DeclaredTableLayout::new(configured.schema.as_ref(), configured.sort_by.clone(), None);
    let difference = layout.describe_mismatch(&record.schema_canonical, &record.sort_by)?;
    let advice = match configured.may_migrate() {
        true => "update it, or the next start migrates the stream back",
        false => "update it or remove the schema there",
    };
    Some(format!("the configuration still declares stream {:?} {difference}; {advice}", record.name))
}
