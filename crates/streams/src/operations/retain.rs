//! The `retain` operation.

use std::sync::Arc;

use streamcast_journal::JournalAccess;
use streamcast_lake::RetentionOutcome;
use streamcast_proto::RetentionUpdate;

use super::context::StreamOperations;
use super::error::RejectedOperation;
use super::report::{DeclarationSource, RetainedStream, RetentionPreview};
use super::service::{Locking, StreamRef};
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Changes a stream's retention limits. With `dry_run`, only reports what would expire.
    ///
    /// # Errors
    /// Fails if a limit is not positive or differs from a configured one, the stream has a history guard, or its
    /// metadata cannot be written.
    pub fn retain(
        self: &Arc<Self>,
        stream: StreamRef<'_>,
        update: RetentionUpdate,
        dry_run: bool,
    ) -> Result<RetainedStream, ServiceError> {
        self.run(stream, Locking::Name, |operations| operations.retain(stream.name, update, dry_run))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn retain(
        &mut self,
        name: &str,
        update: RetentionUpdate,
        dry_run: bool,
    ) -> Result<RetainedStream, ServiceError> {
        if update.max_age_us.flatten().is_some_and(|us| us <= 0) || update.max_bytes == Some(Some(0)) {
            return Err(RejectedOperation::InvalidRetention.into());
        }
        if update.age_by_event_time == Some(true) && self.root.report(name)?.roles.time.is_none() {
            return Err(RejectedOperation::NoEventTime(name.to_owned()).into());
        }
        let mut preview = None;
        if dry_run {
            preview = match self.root.preview_retention(name, update)? {
                RetentionOutcome::Unchanged => None,
                RetentionOutcome::Expired { floor, dropped } => {
                    Some(RetentionPreview { floor, deletes_files: false, logs: dropped })
                }
                RetentionOutcome::Deleted { floor, dropped } => {
                    Some(RetentionPreview { floor, deletes_files: true, logs: dropped })
                }
            };
        } else {
            self.check_configured_retention(name, update)?;
            if update.sets_limit() {
                self.ensure_not_guarded(name)?;
            }
            self.root.retain(name, update)?;
        }
        let report = self.root.report(name)?;
        let (retention_us, retention_bytes) = (report.retention.max_age_us, report.retention.max_bytes);
        Ok(RetainedStream {
            name: name.to_owned(),
            retention_us,
            retention_bytes,
            age_by_event_time: report.retention.age_by_event_time,
            pending_floor: report.pending_floor,
            preview,
        })
    }

    /// Fails if the next start would replace a limit of `update` with that of the configuration.
    fn check_configured_retention(&self, name: &str, update: RetentionUpdate) -> Result<(), ServiceError> {
        let of_view = self.config.views.iter().find(|view| view.name == name).map(|view| view.retention);
        let Some(configured) = self.configured(name).map(|it| it.retention).or(of_view) else { return Ok(()) };
        let key = match () {
            () if configured.max_age_us.zip(update.max_age_us).is_some_and(|(a, b)| a != b) => "max_age",
            () if configured.max_bytes.zip(update.max_bytes).is_some_and(|(a, b)| a != b) => "max_bytes",
            () if configured.age_by_event_time.zip(update.age_by_event_time).is_some_and(|(a, b)| a != b) => {
                "age_by_event_time"
            }
            () => return Ok(()),
        };
        let (declared_in, difference) = (DeclarationSource::Configuration, format!("with another {key}"));
        Err(RejectedOperation::DeclaredDifferently { stream: name.to_owned(), declared_in, difference }.into())
    }
}
