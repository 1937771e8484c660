//! Applies a changed configuration to the streams of a running broker.

use std::collections::{BTreeMap, BTreeSet};

use streamcast_config::{BrokerConfig, ConfigKey, StreamConfig};
use streamcast_lake::SchemaMigrationStatus;
use streamcast_proto::{DiagnosticDisplayExt as _, Schema};

use super::build;
use super::stream_manager::StreamManager;
use super::validate::{validate_stream, with_stored_schema};
use crate::StreamRegistryError;
use crate::error::{ServiceError, UnusableSettingError};
use crate::operations::validator::check_next_schema;

impl StreamManager {
    /// Makes the served streams match the `[[stream]]` sections of `new`, as a restart would. Streams whose declaration
    /// is unchanged are not touched. A durable stream that is no longer declared keeps its rows and gets the defaults.
    ///
    /// # Errors
    /// If a declaration conflicts with the data root, nothing is changed. If applying one fails, the others are still
    /// applied.
    pub fn reload(&self, new: &BrokerConfig) -> Result<(), ServiceError> {
        let Some(_running) = self.begin_operation() else { return Ok(()) };
        let old = self.config();
        let merged =
            BrokerConfig { streams: new.streams.clone(), views: new.views.clone(), ..BrokerConfig::clone(&old) };
        if self.is_follower() {
            // Only the leader changes streams. This node uses the declarations for its replicas, and when it leads.
            self.replace_config(merged);
            return Ok(());
        }
        let (before, after) = (by_name(&old), by_name(new));
        let names = before.keys().chain(after.keys()).copied();
        let changed: BTreeSet<&str> = names.filter(|name| before.get(name) != after.get(name)).collect();
        for name in &changed {
            self.wait_for_takeover(Some(name))?;
        }
        // Other operations hold no lock while they wait for one, so holding several cannot deadlock.
        let name_locks: Vec<_> = changed.iter().map(|name| self.lock_name(name)).collect();
        for declared in changed.iter().filter_map(|name| after.get(name)) {
            self.check_declaration(&merged, declared)?;
        }
        self.replace_config(merged);
        let mut result = Ok(());
        for (name, _name_lock) in changed.into_iter().zip(name_locks) {
            match self.apply_declaration(name, before.get(name).copied(), after.get(name).copied()) {
                Ok(()) => tracing::info!(stream = name, "applied the stream's changed declaration"),
                Err(error) => {
                    tracing::error!(stream = name, error = %error.coded(), help = error.help_text(), "cannot apply the stream's changed declaration");
                    result = Err(error);
                }
            }
        }
        result
    }

    fn check_declaration(&self, config: &BrokerConfig, declared: &StreamConfig) -> Result<(), ServiceError> {
        let name = &declared.name;
        if self.is_managed(name) {
            return Err(StreamRegistryError::DuplicateStream { name: name.clone() }.into());
        }
        let completed = with_stored_schema(self.root(), declared, self.record(name)?.as_ref())?;
        validate_stream(config, completed, &self.journal(), self.lake().store(), declared.may_migrate())?;
        let Some(schema) = self.pending_schema(declared)? else { return Ok(()) };
        if config.has_history_guard(name) {
            let error = UnusableSettingError::MigrationGuarded { name: name.clone() };
            return Err(error.for_key(ConfigKey::stream(name, "migrate")).into());
        }
        check_next_schema(&self.journal(), name, &schema)
    }

    /// The schema to which `migrate = true` must migrate the stream, if it differs.
    fn pending_schema(&self, declared: &StreamConfig) -> Result<Option<Schema>, ServiceError> {
        if !declared.may_migrate() || self.record(&declared.name)?.is_none() {
            return Ok(None);
        }
        let Some(schema) = build::compile_schema(declared, false)? else { return Ok(None) };
        let pending =
            self.data_root(&declared.name).pending_migration(&declared.name, &schema, declared.sort_order())?;
        Ok((pending == SchemaMigrationStatus::NewLog).then_some(schema))
    }

    fn apply_declaration(
        &self,
        name: &str,
        before: Option<&StreamConfig>,
        after: Option<&StreamConfig>,
    ) -> Result<(), ServiceError> {
        // Retention is stored in the stream metadata, so changing only that needs no restart of the stream.
        if let Some((before, after)) = before.zip(after)
            && *before == (StreamConfig { retention: before.retention, ..after.clone() })
            && self.find(name).is_some_and(|served| served.durable())
        {
            return Ok(self.data_root(name).retain(name, after.retention)?);
        }
        self.while_stopped(name, || {
            if let Some(declared) = after
                && let Some(schema) = self.pending_schema(declared)?
            {
                self.data_root(name).migrate(name, &schema, declared.sort_order())?;
            }
            self.start_declared(name)
        })
    }
}

fn by_name(config: &BrokerConfig) -> BTreeMap<&str, &StreamConfig> {
    config.streams.iter().map(|stream| (stream.name.as_str(), stream)).collect()
}
