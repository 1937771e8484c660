//! Validates the configured streams against the data root. All streams are checked before any is created or migrated,
//! so a rejected start leaves the data root usable with the previous configuration.

use std::borrow::Cow;
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::{Journal, JournalAccess};
use streamcast_lake::{
    DeclaredTableLayout, MetadataError, MetadataInitOptions, MetadataStore, check_migration, check_published_prefix,
    prepare_new_stream_location,
};
use streamcast_proto::{DurableStreamSpec, JournalStreamMetadata, Schema};
use streamcast_store::ObjectStoreClient;
use streamcast_table::FinishedLogMetadata;

use super::build::{check_name, compile_schema, config_from_record, durable_spec, with_default_location};
use super::cleanup::{blocks_location, unfinished};
use super::startup::StartupFailures;
use crate::error::ServiceError;
use crate::manager::placement::check_own_stream;

/// A stream configuration that is compatible with the data root, with its compiled schema.
pub(crate) struct ValidatedStreamConfig<'c> {
    pub(crate) declared: Cow<'c, StreamConfig>,
    pub(crate) schema: Option<Schema>,
}

/// Whether the streams configured with `migrate = true` have been migrated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartupMigrationPhase {
    /// Startup migrations have yet to run, so a configured schema may differ compatibly from the stored one.
    Pending,
    /// Startup migrations have run, so each configured schema must match the one in the journal.
    Done,
}

/// Validates the configured streams against the data root. Those in `failures` are not returned, and are checked only
/// as far as that needs none of their files.
pub(crate) fn validate_streams<'c>(
    config: &'c BrokerConfig,
    failures: &StartupFailures,
    journal: &Journal,
    store: &ObjectStoreClient,
    migrations: StartupMigrationPhase,
) -> Result<Vec<ValidatedStreamConfig<'c>>, ServiceError> {
    let mut names = HashSet::new();
    let mut validated = Vec::new();
    for declared in &config.streams {
        if !names.insert(declared.name.as_str()) {
            return Err(ServiceError::DuplicateStream { name: declared.name.clone() });
        }
        let record = journal.record(&declared.name);
        if failures.contains(&declared.name) {
            check_name(declared)?;
            compile_schema(declared, record.is_none())?;
            continue;
        }
        let migrates = migrations == StartupMigrationPhase::Pending && declared.may_migrate();
        let declared = with_stored_schema(journal.root(), declared, record)?;
        validated.push(validate_stream(config, declared, journal, store, migrates)?);
    }
    Ok(validated)
}

/// Validates one stream. The only side effect is creating the table directory of a new stream.
pub(crate) fn validate_stream<'c>(
    config: &BrokerConfig,
    declared: Cow<'c, StreamConfig>,
    journal: &impl JournalAccess,
    store: &ObjectStoreClient,
    migrates: bool,
) -> Result<ValidatedStreamConfig<'c>, ServiceError> {
    check_name(&declared)?;
    let record = journal.record(&declared.name)?;
    match check_own_stream(config, &declared.name) {
        Err(error) if record.is_some() => tracing::warn!(%error, "clients cannot reach this group's copy of a stream"),
        checked => checked?,
    }
    let declared = with_default_location(config, declared, journal.root(), record.as_ref());
    let (root, name, published) = (journal.root(), &declared.name, declared.published.as_deref());
    let schema = compile_schema(&declared, record.is_none())?;
    if let (Some(spec), Some(schema)) = (durable_spec(&declared, schema.as_ref()), &schema) {
        match record {
            Some(record) if migrates => {
                if let Some(document) =
                    declared.schema.as_ref().filter(|_| schema.canonical() != record.schema_canonical)
                {
                    Schema::compile_new(document, true)
                        .map_err(|source| ServiceError::Schema { name: name.clone(), source })?;
                }
                check_migration(root, name, schema, declared.sort_order())?;
            }
            // The `exactly_once` setting may change at every broker start, so it is not compared with the stored value.
            Some(record) => journal.check(&DurableStreamSpec { exactly_once: record.exactly_once, ..spec })?,
            None => {
                journal.check(&spec)?;
                if let Some(published) = published
                    && unfinished(journal, name)?.iter().any(|deleted| blocks_location(root, deleted, published))
                {
                    return Err(ServiceError::DeletionPending { name: name.clone() });
                }
                let declared = MetadataInitOptions {
                    published,
                    bucket: Some(Arc::new(store.clone())),
                    ..MetadataInitOptions::default()
                };
                match prepare_new_stream_location(root, name, &declared) {
                    Err(MetadataError::TableExists { .. }) if !unfinished(journal, name)?.is_empty() => {
                        return Err(ServiceError::DeletionPending { name: name.clone() });
                    }
                    prepared => prepared?,
                }
            }
        }
        if published.is_some()
            && let Some(current) = MetadataStore::read_local(root, name)?
            // Check that the configured table location (`published`) is unchanged only if the stream metadata records
            // one; the oldest metadata format does not.
            && current.metadata.live_log.published.is_some()
        {
            check_published_prefix(&current.metadata, published)?;
        }
    }
    Ok(ValidatedStreamConfig { declared, schema })
}

/// Fills in the stored schema if the configuration gives none, or gives one from which the stream has been migrated. A
/// stream that has a log is always served as durable.
pub(crate) fn with_stored_schema<'c>(
    root: &Path,
    declared: &'c StreamConfig,
    record: Option<&JournalStreamMetadata>,
) -> Result<Cow<'c, StreamConfig>, ServiceError> {
    let Some(record) = record else { return Ok(Cow::Borrowed(declared)) };
    if !declared.durable && !declared.durable_unspecified {
        return Err(ServiceError::HasLog { name: declared.name.clone() });
    }
    let mut completed = Cow::Borrowed(declared);
    let layout = DeclaredTableLayout::new(declared.schema.as_ref(), declared.sort_by.clone(), None);
    if describes_earlier_log(root, &layout, record) {
        tracing::warn!(
            stream = record.name,
            "the configuration declares the stream's schema from before its migration; update it"
        );
        completed.to_mut().sort_by.clone_from(&record.sort_by);
    } else if !declared.may_migrate() && layout.only_adds_constraints(&record.schema_canonical) {
        tracing::warn!(
            stream = record.name,
            "the configured schema's constraints or date types are not enforced until the stream is migrated to it"
        );
    } else if declared.schema.is_some() {
        return Ok(completed);
    }
    let stream = completed.to_mut();
    if stream.schema.is_none() {
        stream.exactly_once = stream.exactly_once.or(Some(record.exactly_once));
    }
    (stream.schema, stream.durable) = (config_from_record(record.clone())?.schema, true);
    Ok(completed)
}

/// Whether a declaration matches a finished log of the stream but not its live log. The `migrate` command leaves the
/// configuration file like that, and the broker must still be able to restart.
fn describes_earlier_log(root: &Path, layout: &DeclaredTableLayout, record: &JournalStreamMetadata) -> bool {
    let matches = |log: &FinishedLogMetadata| {
        let sort_by = log.sort_by.as_deref().unwrap_or_default();
        Schema::compile(&log.schema, true).is_ok_and(|it| layout.describe_mismatch(it.canonical(), sort_by).is_none())
    };
    layout.describe_mismatch(&record.schema_canonical, &record.sort_by).is_some()
        && MetadataStore::read_local(root, &record.name)
            .is_ok_and(|current| current.is_some_and(|current| current.metadata.sealed_logs.iter().any(matches)))
}
