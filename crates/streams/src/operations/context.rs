//! The data root on which an operation runs, and the steps that operations share.

use std::sync::Arc;

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::JournalAccess;
use streamcast_lake::{DataRoot, LifecycleError, MetadataStore};
use streamcast_proto::{JournalStreamMetadata, Schema};

use super::error::{RejectedOperation, not_found};
use super::report::LiveLogChange;
use crate::error::ServiceError;
use crate::manager::stream_manager::StreamManager;
use crate::{StreamRegistryRecord, StreamService, read_declaration, read_declarations, sync_declaration};

/// The admin operations on one data root. The caller has locked the data root, or in a running broker the name of the
/// stream that it changes.
pub(crate) struct StreamOperations<'a, J> {
    pub config: &'a BrokerConfig,
    pub root: &'a mut DataRoot<J>,
    /// The broker that serves the data root, if one does.
    pub broker: Option<&'a Arc<StreamService>>,
}

/// Reads the declarations that were made through the control API.
pub(super) fn declarations(journal: &impl JournalAccess) -> Result<Vec<StreamRegistryRecord>, ServiceError> {
    Ok(read_declarations(journal)?)
}

impl<'a, J: JournalAccess> StreamOperations<'a, J> {
    pub(crate) fn manager(&self) -> Option<&'a StreamManager> {
        self.broker.map(|broker| &*broker.manager)
    }

    /// The stream's entry in the configuration, if it has one.
    pub(super) fn configured(&self, name: &str) -> Option<&'a StreamConfig> {
        self.config.streams.iter().find(|stream| stream.name == name)
    }

    /// Whether the configuration has a view of this name.
    pub(super) fn is_configured_view(&self, name: &str) -> bool {
        self.config.views.iter().any(|view| view.name == name)
    }

    /// The stream's control API declaration, if it has one.
    pub(crate) fn declared(&self, name: &str) -> Result<Option<StreamRegistryRecord>, ServiceError> {
        Ok(read_declaration(self.root.journal(), name)?)
    }

    /// Makes the stream's control API declaration match its schema, sort order and retirement.
    pub(super) fn update_declaration(&mut self, name: &str) -> Result<(), ServiceError> {
        let Some(current) = MetadataStore::read_local(self.root.path(), name)? else { return Ok(()) };
        Ok(sync_declaration(self.root.journal_mut(), name, current.metadata.retirement.is_some())?)
    }

    pub(crate) fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, ServiceError> {
        self.root.journal().record(name).map_err(ServiceError::from)
    }

    /// The schema of the stream's live log.
    pub(super) fn stored_schema(&self, name: &str) -> Result<Schema, ServiceError> {
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        Schema::compile_text(&record.schema_canonical, true)
            .map_err(|error| ServiceError::InvalidStoredSchema { name: record.name, detail: error.to_string() })
    }

    /// Fails if `[registry.history_guards]` requires the stream to keep its schema and all its rows.
    pub(super) fn ensure_not_guarded(&self, name: &str) -> Result<(), ServiceError> {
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
        work: impl FnOnce(&mut Self) -> Result<T, ServiceError>,
    ) -> Result<T, ServiceError> {
        match self.manager() {
            Some(manager) => manager.while_stopped(name, || work(self)),
            None => work(self),
        }
    }

    /// Runs `work`, which ends or begins a log, on the stopped stream, and updates its declaration to match.
    pub(super) fn change_log<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut DataRoot<J>) -> Result<T, LifecycleError>,
    ) -> Result<T, ServiceError> {
        let declared = self.declared(name)?;
        // Publish while the stream is still served. That shortens the pause, and an unreachable table location fails
        // the operation before any client is disconnected.
        if self.manager().and_then(|manager| manager.find(name)).is_some_and(|served| served.retired.is_none()) {
            self.root.flush(name, false)?;
        }
        self.while_stopped(name, |this| {
            let outcome = work(this.root).map_err(ServiceError::from);
            // A failed change may have taken effect too. Only a successful one supersedes a control API operation.
            let is_due = declared.is_some_and(|declared| outcome.is_ok() || declared.pending.is_none());
            let updated = if is_due { this.update_declaration(name) } else { Ok(()) };
            outcome.and_then(|value| updated.map(|()| value))
        })
    }

    pub(super) fn live_log(&self, name: &str, changed: bool) -> Result<LiveLogChange, ServiceError> {
        let live = self.root.report(name)?.logs.pop().ok_or_else(|| not_found(name))?;
        let (log, start_offset, table) = (live.name, live.start_offset, live.table);
        Ok(LiveLogChange { name: name.to_owned(), changed, log, start_offset, table, warnings: Vec::new() })
    }
}
