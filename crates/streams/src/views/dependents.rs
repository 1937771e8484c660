//! The effects of a stream's migration and deletion on the views that read it.

use streamcast_journal::JournalAccess;
use streamcast_proto::{JournalStreamMetadata, Schema};

use crate::manager::name_locks::NAME_LOCK_TIMEOUT;
use crate::operations::context::StreamOperations;
use crate::{DeleteMode, RejectedOperation, ServiceError};

/// Fails if the stream is a view, or if its next schema changes a column that a view reads.
pub(crate) fn check_views(
    journal: &impl JournalAccess,
    record: &JournalStreamMetadata,
    next: &Schema,
) -> Result<(), ServiceError> {
    if record.view.is_some() {
        return Err(RejectedOperation::IsView(record.name.clone()).into());
    }
    let views = journal.views_of(&record.stream_id)?;
    let Ok(current) = Schema::compile_text(&record.schema_canonical, true) else { return Ok(()) };
    let names = |schema: &Schema| schema.columns().iter().map(|column| column.name.clone()).collect::<Vec<_>>();
    let is_changed = |name: &&String| {
        let kind = |schema: &Schema| schema.find(name).map(|index| schema.columns()[index].kind.clone());
        kind(&current) != kind(next)
    };
    let all = [names(&current), names(next)].concat();
    let moved = current.columns().iter().zip(next.columns()).find(|(old, new)| old.name != new.name);
    for (view, definition) in views {
        for source in definition.sources.iter().filter(|source| source.stream_id == record.stream_id) {
            let changed = match &source.columns {
                Some(columns) => columns.iter().find(is_changed),
                None => all.iter().find(is_changed).or(moved.map(|(old, _)| &old.name)),
            };
            if let Some(column) = changed.or(all.first().filter(|_| current.is_any_object() && !next.is_any_object())) {
                return Err(RejectedOperation::BreaksView { view, column: column.clone() }.into());
            }
        }
    }
    Ok(())
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(crate) fn ensure_not_view(&self, name: &str) -> Result<(), ServiceError> {
        match self.record(name)?.is_some_and(|record| record.view.is_some()) {
            true => Err(RejectedOperation::IsView(name.to_owned()).into()),
            false => Ok(()),
        }
    }

    /// Fails if the configuration prevents the deletion of a view that the stream `stream_id` feeds.
    fn check_views_deletable(&self, stream_id: &str) -> Result<(), ServiceError> {
        for (name, _) in self.root.journal().views_of(stream_id)? {
            self.ensure_deletable(&name)?;
            self.record(&name)?.map_or(Ok(()), |view| self.check_views_deletable(&view.stream_id))?;
        }
        Ok(())
    }

    /// Deletes the views that the stream `stream_id` feeds, directly or not, and returns their names. They go before
    /// their source, so that a crash leaves none of them without it.
    pub(crate) fn delete_views_of(
        &mut self,
        stream_id: &str,
        mode: DeleteMode,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<String>, ServiceError> {
        self.check_views_deletable(stream_id)?;
        let mut deleted = Vec::new();
        for (name, _) in self.root.journal().views_of(stream_id)? {
            let lock = self.manager().map(|manager| manager.lock_name_within(&name, NAME_LOCK_TIMEOUT));
            let _name_lock =
                lock.map(|lock| lock.ok_or_else(|| ServiceError::Busy { name: name.clone() })).transpose()?;
            // A join of the stream with one of its own views is gone already.
            if self.record(&name)?.and_then(|record| record.view).is_some_and(|view| view.reads(stream_id)) {
                let report = self.delete(&name, mode, Box::new(|| {}))?;
                warnings.extend(report.warnings);
                deleted.extend(report.views.into_iter().chain([name.clone()]));
            }
        }
        Ok(deleted)
    }
}
