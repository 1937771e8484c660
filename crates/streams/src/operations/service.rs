//! Runs operations in a running broker, under the locks that each needs.

use std::sync::Arc;

use serde_json::{Value, json};
use streamcast_config::StreamConfig;
use streamcast_journal::JournalHandle;

use super::admin_error::{AdminError, AdminErrorKind};
use super::context::StreamOperations;
use super::create::IfExists;
use super::delete::DeleteMode;
use super::error::{RejectedOperation, kind_of, not_found};
use super::listing;
use super::report::{RestoredStream, StreamDetails, StreamList};
use super::request::{AdminRequest, RestoreStreamArgs};
use crate::manager::name_locks::NAME_LOCK_TIMEOUT;
use crate::manager::placement::check_own_stream;
use crate::{ControlApiError, IdempotentStreamChangeRequest, ServiceError, StoredIdempotentResponse, StreamService};

/// The caller of a running admin operation.
#[derive(Clone, Copy)]
pub struct AdminCall<'a> {
    /// Whether the caller may see the stream with this name in a listing.
    pub is_visible: &'a dyn Fn(&str) -> bool,
    /// Whether the caller may read the rows of the stream with this name.
    pub may_read: &'a dyn Fn(&str) -> bool,
    /// Plans new views if no broker runs.
    pub view_planner: Option<&'a dyn crate::ViewPlanner>,
    /// Reports the progress of long work. The caller receives the latest value, about once a second.
    pub progress: &'a (dyn Fn(Value) + Sync),
}

/// The stream to which an operation applies.
#[derive(Debug, Clone, Copy)]
pub struct StreamRef<'a> {
    /// The stream's name.
    pub name: &'a str,
    /// If given, the operation fails unless the stream has this UUID, and so never reaches a later stream of the name.
    pub stream_id: Option<&'a str>,
}

impl<'a> From<&'a str> for StreamRef<'a> {
    fn from(name: &'a str) -> Self {
        Self { name, stream_id: None }
    }
}

/// The other work that an operation excludes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Locking {
    /// None, because the operation only reads.
    Nothing,
    /// The other operations on the stream.
    Name,
    /// Also the control API, whose declaration the operation may change.
    Declaration,
    /// Like `Name`, but the operation goes ahead if the stream's directory hangs.
    Deletion,
    /// Like `Declaration`, but the operation goes ahead if the stream's directory hangs.
    ForcedDeletion,
}

/// These methods block on the disk, the object store and clients. Call them on a blocking thread of the HTTP runtime.
impl StreamService {
    /// Runs an authorized request of the admin API, and returns its result as a JSON object.
    ///
    /// # Errors
    /// The operation's error.
    pub fn execute(self: &Arc<Self>, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, AdminError> {
        // A leader that was replaced without knowing it fails because of outdated streams or fenced tables. The request
        // may then succeed on its successor.
        self.dispatch(request, call).map_err(|error| {
            let is_final = kind_of(&error) != AdminErrorKind::Unavailable;
            if is_final && !self.confirms_leadership() {
                ServiceError::from(RejectedOperation::NotLeader).into()
            } else {
                error.into()
            }
        })
    }

    fn dispatch(self: &Arc<Self>, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, ServiceError> {
        self.check_running()?;
        request.stream().map(|name| self.check_own(name)).transpose()?;
        Ok(match request {
            AdminRequest::Create(args) => json!(self.create_as(&args, IfExists::Compare, call.may_read)?),
            AdminRequest::Alter(args) => json!(self.alter(&args, None)?),
            AdminRequest::Migrate(args) => json!(self.migrate(&args, None)?),
            AdminRequest::Retain(args) => {
                json!(self.retain(args.stream.as_str().into(), args.update(), args.dry_run)?)
            }
            AdminRequest::Flush { stream, evict } => json!(self.flush(stream.as_str().into(), evict)?),
            AdminRequest::Retire { stream } => json!(self.retire(stream.as_str().into())?),
            AdminRequest::Revive { stream } => json!(self.revive(stream.as_str().into())?),
            AdminRequest::Restore(args) => json!(self.restore(&args, None)?),
            AdminRequest::Delete { stream } => json!(self.delete(stream.as_str().into(), DeleteMode::Force, || {})?),
            AdminRequest::Append { stream, stream_id, rows } => json!(self.append(&stream, &stream_id, rows)?),
            AdminRequest::LoadBegin(args) => json!(self.begin_upload(&args)?),
            AdminRequest::LoadRows(args) => self.upload_rows(args).map(|()| json!({}))?,
            AdminRequest::LoadCommit { stream, upload, parts } => json!(self.commit_upload(&stream, &upload, parts)?),
            AdminRequest::LoadAbort { stream, upload } => {
                self.abort_upload(&stream, &upload);
                json!({})
            }
            AdminRequest::Streams { stream } => {
                let manager = &*self.manager;
                manager.takeovers.wait_blocking(stream.as_deref());
                let mut streams = listing::list(
                    &manager.config(),
                    &manager.journal(),
                    Some(manager),
                    stream.as_deref(),
                    call.may_read,
                )?;
                streams.retain(|stream| (call.is_visible)(&stream.name));
                json!(StreamList { streams })
            }
            AdminRequest::Connections { stream } => json!(self.connections(stream.as_deref())?),
            AdminRequest::Disconnect { id } => json!(self.disconnect(id)?),
            request => {
                let name = request.stream().unwrap_or_default().to_owned();
                let is_change = matches!(
                    request,
                    AdminRequest::ReleasePublisher { .. }
                        | AdminRequest::Pause { .. }
                        | AdminRequest::Resume { .. }
                        | AdminRequest::Rebuild { .. }
                );
                let locking = if is_change { Locking::Name } else { Locking::Nothing };
                self.run(name.as_str().into(), locking, |operations| operations.execute(request, call))?
            }
        })
    }

    /// Reports a stream's settings, offsets, logs, files and tables.
    ///
    /// # Errors
    /// Fails if there is no such stream, or its metadata cannot be read.
    pub fn show(self: &Arc<Self>, stream: StreamRef<'_>) -> Result<StreamDetails, ServiceError> {
        self.run(stream, Locking::Nothing, |operations| operations.show(stream.name, &|_| true))
    }

    /// Restores a stream from its published tables, and checks it against `declared` as if the configuration had that.
    ///
    /// # Errors
    /// Fails if the stream has rows, or the tables are missing, differ from the declaration or have another owner.
    pub fn restore(
        self: &Arc<Self>,
        args: &RestoreStreamArgs,
        declared: Option<&StreamConfig>,
    ) -> Result<RestoredStream, ServiceError> {
        self.run(args.stream.as_str().into(), Locking::Declaration, |operations| {
            let config = declared.map(|declared| operations.config.with_stream(declared.clone()));
            let config = config.as_ref().unwrap_or(operations.config);
            StreamOperations { config, root: &mut *operations.root, broker: operations.broker }.restore(args)
        })
    }

    /// Accepts a change of a declaration of the control API, which the registry's thread then carries out.
    ///
    /// # Errors
    /// The error of the first check that fails.
    pub fn declare(
        &self,
        request: IdempotentStreamChangeRequest<'_>,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        // The checks need the stream's metadata.
        self.manager.wait_for_takeover(Some(request.mutation.name)).map_err(|_| ControlApiError::BrokerUnavailable)?;
        self.manager.registry.mutate(request, Some(&*self.manager))
    }

    /// Checks that operations are accepted.
    ///
    /// # Errors
    /// Fails once the broker is shutting down.
    pub fn check_running(&self) -> Result<(), ServiceError> {
        Ok(self.manager.begin_operation().map(drop).ok_or(RejectedOperation::BrokerUnavailable)?)
    }

    pub(crate) fn run<T>(
        self: &Arc<Self>,
        StreamRef { name, stream_id }: StreamRef<'_>,
        locking: Locking,
        work: impl FnOnce(&mut StreamOperations<'_, JournalHandle>) -> Result<T, ServiceError>,
    ) -> Result<T, ServiceError> {
        let manager = &*self.manager;
        let _running = manager.begin_operation().ok_or(RejectedOperation::BrokerUnavailable)?;
        if locking != Locking::Nothing {
            self.check_own(name)?;
        }
        let taken_over = manager.wait_for_takeover((!name.is_empty()).then_some(name));
        if !matches!(locking, Locking::Deletion | Locking::ForcedDeletion) {
            taken_over?;
        }
        // Fail instead of hanging with the stream's name locked.
        if matches!(locking, Locking::Name | Locking::Declaration) {
            manager.check_responsive(name, None)?;
        }
        let _external_change = match locking {
            Locking::Declaration | Locking::ForcedDeletion => Some(manager.begin_external_change(name)?),
            _ => None,
        };
        let busy = || ServiceError::Busy { name: name.to_owned() };
        let name_lock = match locking {
            Locking::Nothing => None,
            _ => Some(manager.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or_else(busy)?),
        };
        if let Some(expected) = stream_id
            && manager.record(name)?.ok_or_else(|| not_found(name))?.stream_id != expected
        {
            return Err(RejectedOperation::Replaced(name.to_owned()).into());
        }
        let mut root = manager.data_root(name);
        let result = work(&mut StreamOperations { config: &manager.config(), root: &mut root, broker: Some(self) });
        if name_lock.is_some() {
            manager.unregister_unserved(name);
        }
        result
    }

    /// Refuses a stream of another replication group. One that was reassigned can still be backed up and deleted here.
    fn check_own(&self, name: &str) -> Result<(), ServiceError> {
        match check_own_stream(&self.manager.config(), name) {
            Err(foreign) if self.manager.record(name)?.is_none() => Err(foreign),
            _ => Ok(()),
        }
    }

    /// Whether no other node has replaced this one. Waits for the replication log, if commits do.
    fn confirms_leadership(&self) -> bool {
        self.manager.replication.as_ref().is_none_or(|log| log.is_async())
            || matches!(self.manager.on_writer(|writer| writer.confirm_leadership()), Ok(Ok(())))
    }
}
