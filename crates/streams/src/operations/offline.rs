//! Runs admin operations in the command's own process, on a data root that no broker serves.

use serde_json::Value;
use streamcast_config::BrokerConfig;
use streamcast_journal::{JournalSettings, open_journal};
use streamcast_lake::{BackupRestore, IncompleteRestoreMarker};

use super::backup::backup_error;
use super::dispatch::{StreamOperations, to_json};
use super::error::lifecycle_error;
use super::report::StreamList;
use super::{create, listing};
use crate::manager::lake_setup::open_data_root;
use crate::manager::placement::check_not_replicated;
use crate::{AdminCall, AdminError, AdminRequest};

/// Locks the data root of `config`, creating it if it is missing, and runs one operation. A failed operation removes a
/// data root that it created.
///
/// # Errors
/// The operation's error, or if the data root is in use or cannot be opened.
pub fn execute_offline(config: &BrokerConfig, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, AdminError> {
    match &request {
        // Only the journal is opened, so that a data root with other faults can still be listed.
        AdminRequest::Streams { stream } => {
            let journal = open_journal(&config.root, JournalSettings::default()).map_err(lifecycle_error)?;
            let streams = listing::list(config, &journal, None, stream.as_deref());
            return to_json(streams.map(|streams| StreamList { streams }));
        }
        AdminRequest::Create(args) => drop(create::check_request(args)?),
        _ => {}
    }
    if !matches!(request, AdminRequest::Show { .. } | AdminRequest::Publishers { .. }) {
        check_not_replicated(&config.root)?;
    }
    match &request {
        AdminRequest::RestoreBackup(args) => BackupRestore::check_outside(&args.directory, &config.root),
        _ => IncompleteRestoreMarker::check_absent(&config.root),
    }
    .map_err(backup_error)?;
    let is_new = !config.root.exists();
    let mut root = open_data_root(&config.root, config).map_err(lifecycle_error)?;
    let result = StreamOperations { config, root: &mut root, broker: None, call }.execute(request);
    if result.is_err() && is_new {
        root.remove_if_empty();
    }
    result
}
