//! The read-only operations `streams` and `show`.

use std::collections::BTreeMap;
use std::path::Path;

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::JournalAccess;
use streamcast_lake::MetadataStore;
use streamcast_proto::{ColumnRoles, DiagnosticDisplayExt as _, JournalStreamMetadata, json};

use super::context::{StreamOperations, declarations};
use super::error::not_found;
use super::report::{DeclarationSource, StreamDetails, StreamState, StreamSummary};
use crate::manager::stream_manager::StreamManager;
use crate::{DesiredStreamState, ServiceError, StreamRegistryRecord, ViewReport};

/// Everything that mentions one stream name.
#[derive(Default)]
struct StreamSources<'a> {
    record: Option<JournalStreamMetadata>,
    configured: Option<&'a StreamConfig>,
    is_configured_view: bool,
    declared: Option<StreamRegistryRecord>,
}

/// Summarises the streams in the journal, the configuration and the registry, sorted by name. With `only`, the list
/// has exactly that stream.
pub(super) fn list(
    config: &BrokerConfig,
    journal: &impl JournalAccess,
    manager: Option<&StreamManager>,
    only: Option<&str>,
    may_read: &dyn Fn(&str) -> bool,
) -> Result<Vec<StreamSummary>, ServiceError> {
    let records = match only {
        Some(name) => journal.record(name).map(Vec::from_iter),
        None => journal.streams(),
    };
    let mut found: BTreeMap<String, StreamSources<'_>> = BTreeMap::new();
    for record in records? {
        let name = record.name.clone();
        found.entry(name).or_default().record = Some(record);
    }
    for configured in &config.streams {
        found.entry(configured.name.clone()).or_default().configured = Some(configured);
    }
    for view in &config.views {
        found.entry(view.name.clone()).and_modify(|sources| sources.is_configured_view = true);
    }
    for declared in declarations(journal)? {
        let name = declared.name.clone();
        found.entry(name).or_default().declared = Some(declared);
    }
    if let Some(name) = only {
        found = BTreeMap::from([found.remove_entry(name).ok_or_else(|| not_found(name))?]);
    }
    Ok(found.into_iter().map(|(name, sources)| summarise(journal.root(), manager, name, sources, may_read)).collect())
}

fn summarise(
    root: &Path,
    manager: Option<&StreamManager>,
    name: String,
    sources: StreamSources<'_>,
    may_read: &dyn Fn(&str) -> bool,
) -> StreamSummary {
    let StreamSources { record, configured, is_configured_view, declared } = sources;
    let served = manager.and_then(|manager| manager.find(&name));
    let mut error = manager.and_then(|manager| manager.failure(&name));
    let retired_us = match &served {
        Some(served) => served.retired.map(|(at_us, _)| at_us),
        None if record.is_none() || error.is_some() => None,
        None => match MetadataStore::read_local(root, &name) {
            Ok(current) => current.and_then(|current| current.metadata.retirement).map(|retirement| retirement.at),
            Err(unreadable) => {
                error = Some(unreadable.coded().to_string());
                None
            }
        },
    };
    let is_stopped = match manager {
        Some(_) => served.is_none(),
        None => declared.as_ref().is_some_and(|declared| declared.desired == DesiredStreamState::Stopped),
    };
    let state = match () {
        () if error.is_some() => StreamState::Failed,
        () if is_stopped => StreamState::Stopped,
        () if retired_us.is_some() => StreamState::Retired,
        () if served.as_ref().is_some_and(|served| served.shared.status.get().is_fenced) => StreamState::Fenced,
        () if record.is_none() && configured.is_some_and(|configured| !configured.durable) => StreamState::LiveOnly,
        () => StreamState::Active,
    };
    let declared_schema =
        || configured.and_then(|it| it.schema.clone()).or(declared.as_ref().map(|it| it.definition.schema_value()));
    let record = record.as_ref();
    let view = record.and_then(|record| record.view.as_ref());
    StreamSummary {
        name,
        stream_id: record.map(|record| record.stream_id.clone()),
        state,
        error,
        declared_in: (configured.is_some() || is_configured_view)
            .then_some(DeclarationSource::Configuration)
            .or(declared.as_ref().map(|_| DeclarationSource::ControlApi)),
        first_offset: record.map(|record| record.first_offset),
        end_offset: record.map(|record| record.end_offset),
        exactly_once: record.is_some_and(|record| record.exactly_once),
        sort_by: record.map(|record| record.sort_by.clone()).unwrap_or_default(),
        created_us: record.map(|record| record.created_us),
        retired_us,
        view: view.map(|view| ViewReport::new(view, served.as_ref().map(|served| &*served.shared), may_read)),
        schema: record.map_or_else(declared_schema, |record| json::deserialize(&record.schema_canonical).ok()),
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Reports one stream. The storage details are empty if it has no log or cannot be opened.
    pub(super) fn show(&self, name: &str, may_read: &dyn Fn(&str) -> bool) -> Result<StreamDetails, ServiceError> {
        let mut listed = list(self.config, self.root.journal(), self.manager(), Some(name), may_read)?;
        let summary = listed.pop().ok_or_else(|| not_found(name))?;
        let served = self.manager().and_then(|manager| manager.find(name)).filter(|served| served.durable());
        let validator = self.record(name)?.map(|record| self.root.journal().validator_source(record.id));
        let mut details = StreamDetails {
            summary,
            validator: validator.transpose()?.flatten(),
            roles: ColumnRoles::default(),
            retention_us: None,
            retention_bytes: None,
            age_by_event_time: false,
            pending_floor: None,
            unsealed_rows: 0,
            unpublished_rows: 0,
            max_append_rows: served.as_ref().map(|served| (served.settings.max_backlog_frames / 2).max(1)),
            max_row_bytes: served.map(|served| served.settings.max_row_bytes),
            logs: Vec::new(),
        };
        if details.summary.stream_id.is_none() || details.summary.error.is_some() && self.broker.is_some() {
            return Ok(details);
        }
        let report = self.root.report(name)?;
        (details.retention_us, details.retention_bytes) = (report.retention.max_age_us, report.retention.max_bytes);
        (details.unsealed_rows, details.unpublished_rows) = (report.unsealed_rows, report.unpublished_rows);
        details.age_by_event_time = report.retention.age_by_event_time;
        details.roles = report.roles;
        details.pending_floor = report.pending_floor;
        details.logs = report.logs;
        Ok(details)
    }
}
