//! The `restore` operation.

use streamcast_journal::JournalAccess;
use streamcast_lake::{DeclaredTableLayout, LifecycleError, RestoreOptions, RestoreOutcome};

use super::context::StreamOperations;
use super::create::configured_layout;
use super::report::RestoredStream;
use crate::manager::placement::check_restore_source;
use crate::{RestoreStreamArgs, ServiceError};

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Restores a stream from its published tables. A running broker then serves it.
    pub(super) fn restore(&mut self, args: &RestoreStreamArgs) -> Result<RestoredStream, ServiceError> {
        check_restore_source(self.config, &args.published)?;
        let name = args.stream.as_str();
        // Do not disconnect the clients of a stream that the restore would refuse to replace.
        let is_served = self.manager().is_some_and(|manager| manager.find(name).is_some());
        if is_served && self.record(name)?.is_some_and(|record| record.end_offset > record.first_offset) {
            return Err(ServiceError::from(LifecycleError::StreamExists { stream: name.to_owned() }));
        }
        let options = RestoreOptions {
            stream: name,
            published: &args.published,
            revive: args.revive,
            take_over: args.take_over,
            exactly_once: args.exactly_once,
            ignore_replica: args.ignore_replica,
            table_only: args.table_only,
            declared: &self.required_layout(name)?,
        };
        let outcome = self.while_stopped(name, |this| {
            let outcome = this.root.restore(&options).map_err(ServiceError::from);
            // Do this even if the restore failed: an earlier, interrupted one may have completed every other step.
            let adopted = this.adopt_restored(name);
            outcome.and_then(|outcome| adopted.map(|()| outcome))
        })?;
        Ok(summarise(args, outcome))
    }

    /// The schema, sort order and table location that the stream is declared with. They are checked first, so that a
    /// restore that could not be served does not fence the broker that owns the tables.
    pub(super) fn required_layout(&self, name: &str) -> Result<DeclaredTableLayout, ServiceError> {
        // Ignore a declaration with a pending operation: an unfinished migration may already have changed the tables.
        if let Some(declared) = self.declared(name)?.filter(|it| it.stream_id.is_none() || it.pending.is_none()) {
            let definition = declared.definition;
            let profile = self.config.registry.as_ref().and_then(|it| it.profile(&definition.storage_profile));
            let published = profile.and_then(|profile| profile.published.clone());
            return Ok(DeclaredTableLayout::new(Some(&definition.schema_value()), definition.sort_by, published));
        }
        self.configured(name).map_or(Ok(DeclaredTableLayout::default()), configured_layout)
    }

    /// Updates the control API's declaration and the batch API's state for a stream that was restored.
    pub(super) fn adopt_restored(&mut self, name: &str) -> Result<(), ServiceError> {
        let Some(record) = self.root.restored_record(name) else { return Ok(()) };
        if self.declared(name)?.is_some_and(|declared| declared.pending.is_none()) {
            self.update_declaration(name)?;
        }
        if let Some(broker) = self.broker {
            broker.reload_stream(&record, self.root.journal().recorded()?);
        }
        Ok(())
    }
}

fn summarise(args: &RestoreStreamArgs, outcome: RestoreOutcome) -> RestoredStream {
    let mut warnings = Vec::new();
    if let Some(former) = outcome.former_root.as_ref().filter(|_| args.take_over) {
        warnings.push(format!(
            "the old data root {} still exists. Unpublished rows are only there, or in files beside local tables that \
             the next start may delete; copy both now if you need those rows",
            former.display()
        ));
    }
    if outcome.tables_in_former_root {
        warnings
            .push("do not delete or move the old data root: it holds the stream's tables, including new rows".into());
    }
    if outcome.from_table_only {
        warnings.push(
            "restored without stream metadata: the stream has a new stream id and no retention period, and rows that \
             were erased but not purged are back"
                .into(),
        );
    }
    let mut notes = vec!["older logs stay in their original locations".to_owned()];
    if args.take_over {
        notes.push("erasures and validator changes from the last seconds may be lost: repeat them".into());
    }
    if !args.exactly_once && outcome.marks == 0 {
        notes.push("without --exactly-once, publisher ids are accepted only if the configuration enables them".into());
    }
    let RestoreOutcome { log, rows, published_end, next_offset, .. } = outcome;
    RestoredStream { name: args.stream.clone(), log, rows, published_end, next_offset, notes, warnings }
}
