//! The `backup` and `restore_backup` operations.

use std::ops::ControlFlow;
use std::path::Path;

use serde_json::json;
use streamcast_journal::{Command, JournalAccess};
use streamcast_lake::{
    BackupProgress, BackupRestore, BackupSummary, IncompleteRestoreMarker, RestoredBackupStream, join_uri, write_backup,
};

use super::context::StreamOperations;
use super::error::not_found;
use super::report::RestoredBackup;
use crate::error::ServiceError;
use crate::manager::name_locks::NAME_LOCK_TIMEOUT;
use crate::manager::placement::check_own_stream;
use crate::{AdminCall, RestoreBackupArgs};

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Writes a backup of `streams`, or of all streams if it is empty. No stream is stopped or locked.
    pub(super) fn backup(
        &self,
        directory: &Path,
        streams: Vec<String>,
        call: AdminCall<'_>,
    ) -> Result<BackupSummary, ServiceError> {
        if let Some(unknown) = streams.iter().find(|name| matches!(self.record(name), Ok(None))) {
            return Err(not_found(unknown));
        }
        if let Some(manager) = self.manager() {
            // Reading an unresponsive directory would block the backup indefinitely.
            for failed in manager.failed_streams().iter().filter(|it| streams.is_empty() || streams.contains(it)) {
                manager.check_responsive(failed, None)?;
            }
        }
        let mut report = |progress: &BackupProgress| {
            (call.progress)(json!(progress));
            let is_stopping = self.manager().is_some_and(|manager| manager.begin_operation().is_none());
            if is_stopping { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        write_backup(self.root.lake(), self.root.journal(), directory, streams, &mut report).map_err(ServiceError::from)
    }

    /// Restores streams from a backup. A running broker serves each as soon as it is restored.
    pub(super) fn restore_backup(
        &mut self,
        args: &RestoreBackupArgs,
        call: AdminCall<'_>,
    ) -> Result<RestoredBackup, ServiceError> {
        let report = call.progress;
        // The data root cannot hold the tables of a replication group.
        let group_location = self.config.published.as_deref().filter(|_| self.config.replication.is_some());
        let target = (self.root.path(), args.publish_to.as_deref().or(group_location));
        let backup = BackupRestore::open(&args.directory, &args.streams, target, &mut |it| report(json!(it)));
        let backup = backup?;
        for name in backup.streams() {
            check_own_stream(self.config, name)?;
            backup.check(self.root.lake(), self.root.journal(), name)?;
        }
        let marker = self.broker.is_none().then(|| IncompleteRestoreMarker::create(self.root.path()));
        let marker = marker.transpose()?;
        let mut progress = BackupProgress { streams: backup.streams().count() as u64, ..BackupProgress::default() };
        let mut restored = RestoredBackup::default();
        for name in backup.streams() {
            let stream = self.restore_backup_stream(&backup, name, &mut |bytes| {
                progress.bytes += bytes;
                report(json!(progress));
            })?;
            progress.streams_done += 1;
            restored.streams.push(stream);
        }
        match (backup.registry(), self.broker) {
            (Some(registry), None) => {
                self.root.journal_mut().apply(Command::RestoreDeclarations(registry.clone()))?;
            }
            (Some(registry), Some(_)) => restored.warnings.extend(registry.declarations.iter().map(|declared| {
                format!(
                    "the control API declaration of stream {:?} is restored only without a running broker; declare \
                     the stream again with `open_existing`",
                    declared.name
                )
            })),
            (None, _) => {}
        }
        for stream in &restored.streams {
            let declared = self.required_layout(&stream.stream).ok().and_then(|layout| layout.published);
            let is_elsewhere =
                |prefix: &String| !stream.table.starts_with(&format!("{}/", join_uri(prefix, &stream.stream)));
            restored.warnings.extend(declared.filter(is_elsewhere).map(|prefix| {
                format!(
                    "stream {:?} is configured with published = {prefix:?}, but its table is now {}; change the \
                     configuration before serving it",
                    stream.stream, stream.table
                )
            }));
        }
        marker.map_or(Ok(()), IncompleteRestoreMarker::finish)?;
        Ok(restored)
    }

    fn restore_backup_stream(
        &mut self,
        backup: &BackupRestore,
        name: &str,
        copied: &mut dyn FnMut(u64),
    ) -> Result<RestoredBackupStream, ServiceError> {
        let _external_change = self.manager().map(|manager| manager.begin_external_change(name)).transpose()?;
        let busy = || ServiceError::Busy { name: name.to_owned() };
        let lock = self.manager().map(|manager| manager.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or_else(busy));
        let _name_lock = lock.transpose()?;
        // A stream that exists is either refused or already restored, so its clients stay connected.
        if self.record(name)?.is_some() {
            return self.root.restore_backup(backup, name, copied).map_err(ServiceError::from);
        }
        self.while_stopped(name, |this| {
            let restored = this.root.restore_backup(backup, name, copied).map_err(ServiceError::from);
            // Do this even after an error, which may follow the commit point.
            if let (Some(broker), Some(record)) = (this.broker, this.record(name)?) {
                broker.reload_stream(&record, this.root.journal().recorded()?);
            }
            restored
        })
    }
}
