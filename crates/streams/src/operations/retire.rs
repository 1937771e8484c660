//! The `retire` and `revive` operations.

use std::sync::Arc;

use streamcast_journal::JournalAccess;
use streamcast_lake::LifecycleError;

use super::context::StreamOperations;
use super::error::not_found;
use super::report::{LiveLogChange, RetiredStream};
use super::service::{Locking, StreamRef};
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Publishes all rows of a stream, and makes it read-only.
    ///
    /// # Errors
    /// Fails if the stream has a history guard, or its table cannot be written.
    pub fn retire(self: &Arc<Self>, stream: StreamRef<'_>) -> Result<RetiredStream, ServiceError> {
        self.run(stream, Locking::Declaration, |operations| operations.retire(stream.name))
    }

    /// Makes a retired stream writable again.
    ///
    /// # Errors
    /// Fails if the stream is not retired, or its metadata cannot be written.
    pub fn revive(self: &Arc<Self>, stream: StreamRef<'_>) -> Result<LiveLogChange, ServiceError> {
        self.run(stream, Locking::Declaration, |operations| operations.revive(stream.name))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn retire(&mut self, name: &str) -> Result<RetiredStream, ServiceError> {
        self.ensure_not_guarded(name)?;
        self.ensure_not_view(name)?;
        self.record(name)?.ok_or_else(|| not_found(name))?;
        let retirement = self.change_log(name, |root| root.retire(name))?;
        Ok(RetiredStream { name: name.to_owned(), end_offset: retirement.end_offset })
    }

    pub(super) fn revive(&mut self, name: &str) -> Result<LiveLogChange, ServiceError> {
        self.record(name)?.ok_or_else(|| not_found(name))?;
        if self.manager().and_then(|manager| manager.find(name)).is_some_and(|served| served.retired.is_none()) {
            return Err(ServiceError::from(LifecycleError::NotRetired { stream: name.to_owned() }));
        }
        self.change_log(name, |root| root.revive(name))?;
        self.live_log(name, true)
    }
}
