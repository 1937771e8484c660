//! Runs admin operations in the command's own process, on a data root that no broker serves.

use serde_json::{Value, json};
use streamcast_config::BrokerConfig;
use streamcast_journal::{JournalAccess, JournalSettings, open_journal};
use streamcast_lake::{BackupRestore, IncompleteRestoreMarker};

use super::connections::ConnectionList;
use super::context::StreamOperations;
use super::create::IfExists;
use super::delete::DeleteMode;
use super::error::{RejectedOperation, not_found};
use super::report::StreamList;
use super::{create, listing};
use crate::manager::lake_setup::open_data_root;
use crate::manager::placement::check_not_replicated;
use crate::views::define::ViewAuthor;
use crate::{AdminCall, AdminRequest, ServiceError, ViewChange};

/// Locks the data root of `config`, creating it if it is missing, and runs one operation. A failed operation removes a
/// data root that it created.
///
/// # Errors
/// The operation's error, or if the data root is in use or cannot be opened.
pub fn execute_offline(
    config: &BrokerConfig,
    request: AdminRequest,
    call: AdminCall<'_>,
) -> Result<Value, ServiceError> {
    match &request {
        // Only the journal is opened, so that a data root with other faults can still be listed.
        AdminRequest::Streams { stream } => {
            let journal = open_journal(&config.root, JournalSettings::default())?;
            let streams = listing::list(config, &journal, None, stream.as_deref(), call.may_read)?;
            return Ok(json!(StreamList { streams }));
        }
        AdminRequest::Create(args) if args.view.is_none() => drop(create::check_request(args)?),
        _ => {}
    }
    if !matches!(request, AdminRequest::Show { .. } | AdminRequest::Publishers { .. }) {
        check_not_replicated(&config.root)?;
    }
    match &request {
        AdminRequest::RestoreBackup(args) => BackupRestore::check_outside(&args.directory, &config.root),
        _ => IncompleteRestoreMarker::check_absent(&config.root),
    }?;
    let is_new = !config.root.exists();
    let mut root = open_data_root(&config.root, config)?;
    let result = StreamOperations { config, root: &mut root, broker: None }.execute(request, call);
    if result.is_err() && is_new {
        root.remove_if_empty();
    }
    result
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Runs the operation that `request` names, without taking locks.
    pub(super) fn execute(&mut self, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, ServiceError> {
        Ok(match request {
            AdminRequest::Show { stream } => json!(self.show(&stream, call.may_read)?),
            AdminRequest::Create(args) => {
                let author = ViewAuthor { planner: call.view_planner, may_read: call.may_read };
                json!(self.create(&args, IfExists::Compare, author)?)
            }
            AdminRequest::Pause { stream } => self.change_view(&stream, ViewChange::Pause).map(|()| json!({}))?,
            AdminRequest::Resume { stream } => self.change_view(&stream, ViewChange::Resume).map(|()| json!({}))?,
            AdminRequest::Rebuild { stream } => self.change_view(&stream, ViewChange::Rebuild).map(|()| json!({}))?,
            AdminRequest::Alter(args) => json!(self.alter(&args)?),
            AdminRequest::Migrate(args) => json!(self.migrate(&args)?),
            AdminRequest::Retain(args) => {
                json!(self.retain(&args.stream, args.update(), args.dry_run)?)
            }
            AdminRequest::Flush { stream, evict } => json!(self.flush(&stream, evict)?),
            AdminRequest::Retire { stream } => json!(self.retire(&stream)?),
            AdminRequest::Revive { stream } => json!(self.revive(&stream)?),
            AdminRequest::Restore(args) => json!(self.restore(&args)?),
            AdminRequest::Publishers { stream, from } => json!(self.publishers(&stream, &from.unwrap_or_default())?),
            AdminRequest::ReleasePublisher { stream, publisher } => json!(self.release_publisher(&stream, publisher)?),
            // Without a broker, nothing can be connected.
            AdminRequest::Connections { stream } => {
                if let Some(name) = stream.filter(|name| self.configured(name).is_none()) {
                    self.record(&name)?.ok_or_else(|| not_found(&name))?;
                }
                json!(ConnectionList::default())
            }
            AdminRequest::Backup { directory, streams } => json!(self.backup(&directory, streams, call)?),
            AdminRequest::RestoreBackup(args) => json!(self.restore_backup(&args, call)?),
            AdminRequest::Delete { stream } => json!(self.delete(&stream, DeleteMode::Force, Box::new(|| {}))?),
            _ => return Err(RejectedOperation::NeedsBroker.into()),
        })
    }
}
