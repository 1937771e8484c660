//! Pauses, resumes and rebuilds views, and creates the configured ones.

use std::sync::Arc;

use streamcast_config::ViewConfig;
use streamcast_journal::{Command, JournalAccess};
use streamcast_proto::RetentionUpdate;
use streamcast_sys::ViewActivity;

use super::define::ViewArgs;
use crate::operations::context::StreamOperations;
use crate::operations::error::not_found;
use crate::operations::service::Locking;
use crate::{CreateStreamArgs, IfExists, RejectedOperation, ServiceError, StreamRef, StreamService};

/// A change of a view's course.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViewChange {
    /// Makes the view ignore new rows until it is resumed. Erasures still reach it.
    Pause,
    /// Continues a paused view, or retries a failed one.
    Resume,
    /// Erases the view's rows, and computes them again from the rows that its sources have now.
    Rebuild,
}

impl StreamService {
    /// Pauses, resumes or rebuilds a view. After a pause has returned, the view reads no new row.
    ///
    /// # Errors
    /// Fails if the stream is not a view.
    pub fn change_view(self: &Arc<Self>, stream: StreamRef<'_>, change: ViewChange) -> Result<(), ServiceError> {
        self.run(stream, Locking::Name, |operations| operations.change_view(stream.name, change))
    }

    /// Creates a view unless an identical one exists, and applies its retention.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn declare_view(self: &Arc<Self>, view: &ViewConfig) -> Result<(), ServiceError> {
        let lateness_us = view.lateness.map(|lateness| i64::try_from(lateness.as_micros()).unwrap_or(i64::MAX));
        let args = CreateStreamArgs {
            stream: view.name.clone(),
            roles: view.roles.clone(),
            view: Some(ViewArgs { sql: view.sql.clone(), lateness_us, since: view.since.clone() }),
            ..CreateStreamArgs::default()
        };
        self.create(&args, IfExists::Compare)?;
        if view.retention != RetentionUpdate::default() {
            self.retain(view.name.as_str().into(), view.retention, false)?;
        }
        Ok(())
    }

    /// Declares every view of the configuration, unless this node is a follower.
    ///
    /// # Errors
    /// The first error, with the name of its view. The later views are still declared.
    pub fn declare_configured_views(self: &Arc<Self>) -> Result<(), ServiceError> {
        let config = self.manager.config();
        let views = config.views.iter().filter(|_| !self.manager.is_follower());
        let results = views.map(|view| {
            self.declare_view(view).map_err(|error| match error {
                ServiceError::Rejected(RejectedOperation::InvalidView(reason)) => {
                    RejectedOperation::InvalidView(format!("{reason} (in the view {:?})", view.name)).into()
                }
                error => error,
            })
        });
        results.fold(Ok(()), Result::and)
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(crate) fn change_view(&mut self, name: &str, change: ViewChange) -> Result<(), ServiceError> {
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        let mut view = record.view.ok_or_else(|| RejectedOperation::NotView(name.to_owned()))?;
        view.is_paused = change == ViewChange::Pause;
        view.build += u32::from(change == ViewChange::Rebuild);
        self.root.journal_mut().apply(Command::SetView { stream: record.id, view })?;
        if let Some(stream) = self.broker.and_then(|broker| broker.find(name).ok()) {
            let activity = if change == ViewChange::Pause { ViewActivity::Paused } else { ViewActivity::Starting };
            stream.view_signals.restart(|| stream.served.shared.view.update(|status| status.activity = activity));
        }
        Ok(())
    }
}
