//! The `migrate` operation.

use std::sync::Arc;

use streamcast_config::StreamConfig;
use streamcast_journal::JournalAccess;
use streamcast_lake::{DeclaredTableLayout, MetadataStore, SchemaMigrationStatus};
use streamcast_proto::{JournalStreamMetadata, Schema, schema_warnings};

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use super::report::{LiveLogChange, MigratedStream};
use super::request::MigrateArgs;
use super::schema_change::{describe_rejections, find_lost_column};
use super::service::{Locking, StreamRef};
use super::validator::check_next_schema;
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Starts a new log with another schema or sort order. `stream_id` is as in [`StreamRef`].
    ///
    /// # Errors
    /// Fails if the schema is invalid, narrows a column's type, lacks a column that the key or the validator uses, or
    /// was evidently derived from an outdated one.
    pub fn migrate(
        self: &Arc<Self>,
        args: &MigrateArgs,
        stream_id: Option<&str>,
    ) -> Result<MigratedStream, ServiceError> {
        let locking = if args.dry_run { Locking::Name } else { Locking::Declaration };
        self.run(StreamRef { name: &args.stream, stream_id }, locking, |operations| operations.migrate(args))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn migrate(&mut self, args: &MigrateArgs) -> Result<MigratedStream, ServiceError> {
        let name = args.stream.as_str();
        let sort_by = args.sort_by.as_deref();
        let schema = Schema::compile_new(&args.schema, true);
        let schema = schema.map_err(|source| ServiceError::Schema { name: name.to_owned(), source })?;
        self.ensure_not_guarded(name)?;
        self.ensure_not_view(name)?;
        let pending = self.root.pending_migration(name, &schema, sort_by)?;
        let rejects = match pending {
            SchemaMigrationStatus::NewLog => self.check_new_schema(args, &schema)?,
            _ => Vec::new(),
        };
        let served = self.manager().and_then(|manager| manager.find(name));
        let publishers = self.broker.and_then(|it| it.find(name).ok()).map_or(0, |stream| stream.active_publishers());
        let is_done = served.is_some() && pending != SchemaMigrationStatus::NewLog;
        drop(served);
        let changed = match args.dry_run || is_done {
            true => false,
            false => self.change_log(name, |root| root.migrate(name, &schema, sort_by))?.changed,
        };
        let mut log = LiveLogChange { warnings: schema_warnings(&args.schema), ..self.live_log(name, changed)? };
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        log.warnings.extend(self.configured(name).and_then(|it| outdated_declaration_warning(it, &record)));
        Ok(MigratedStream { log, rejects, publishers })
    }

    /// Checks `schema` against the validator and the earlier schemas, and describes the rows that it newly rejects.
    fn check_new_schema(&self, args: &MigrateArgs, schema: &Schema) -> Result<Vec<String>, ServiceError> {
        let name = &args.stream;
        check_next_schema(self.root.journal(), name, schema)?;
        let current = self.stored_schema(name)?;
        let finished = MetadataStore::read_local(self.root.path(), name)?.map(|it| it.metadata.sealed_logs);
        let earlier = finished.iter().flatten().filter_map(|log| Schema::compile(&log.schema, true).ok());
        if let Some(column) = find_lost_column(&Vec::from_iter(earlier), &current, schema, &args.drop) {
            return Err(RejectedOperation::OutdatedSchema { stream: name.clone(), column: column.to_owned() }.into());
        }
        Ok(describe_rejections(&current, schema))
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
