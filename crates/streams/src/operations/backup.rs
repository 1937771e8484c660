//! The `backup` and `restore_backup` operations.

use std::ops::ControlFlow;
use std::path::Path;

use serde_json::json;
use streamcast_journal::{Command, DeclarationRow, JournalAccess, RegistryContents};
use streamcast_lake::{
    BackupError, BackupProgress, BackupRestore, BackupSummary, IncompleteRestoreMarker, OmittedStream,
    RestoredBackupStream, write_backup,
};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_store::join_uri;

use super::context::StreamOperations;
use super::error::not_found;
use super::report::RestoredBackup;
use crate::error::ServiceError;
use crate::manager::name_locks::NAME_LOCK_TIMEOUT;
use crate::manager::placement::check_own_stream;
use crate::{AdminCall, DesiredStreamState, RestoreBackupArgs};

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
        let mut unreadable = Vec::new();
        if let Some(manager) = self.manager() {
            // Reading an unresponsive directory would block the backup indefinitely.
            for failed in manager.failed_streams().iter().filter(|it| streams.is_empty() || streams.contains(it)) {
                if let Err(error) = manager.check_responsive(failed, None) {
                    unreadable.push(OmittedStream { stream: failed.clone(), reason: error.coded().to_string() });
                }
            }
        }
        let mut report = |progress: &BackupProgress| {
            (call.progress)(json!(progress));
            let is_stopping = self.manager().is_some_and(|manager| manager.begin_operation().is_none());
            if is_stopping { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        write_backup(self.root.lake(), self.root.journal(), directory, streams, &unreadable, &mut report)
            .map_err(ServiceError::from)
    }

    /// Restores streams from a backup. A running broker serves each as soon as it is restored, or brings
    /// it to the state of its declaration.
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
        // Without a broker, the declarations are restored together at the end, with their unfinished operations.
        let declarations = backup.registry().filter(|_| self.broker.is_some()).map_or(&[][..], |it| &it.declarations);
        declarations.iter().try_for_each(|declared| self.check_declaration(&backup, &declared.name))?;
        let marker = self.broker.is_none().then(|| IncompleteRestoreMarker::create(self.root.path()));
        let marker = marker.transpose()?;
        let mut progress = BackupProgress { streams: backup.streams().count() as u64, ..BackupProgress::default() };
        let mut restored = RestoredBackup::default();
        for name in backup.streams() {
            let mut copied = |bytes| {
                progress.bytes += bytes;
                report(json!(progress));
            };
            let declared = declarations.iter().find(|declared| declared.name == name);
            let stream = self.with_declaration(name, declared, |this| this.restore_rows(&backup, name, &mut copied))?;
            progress.streams_done += 1;
            restored.streams.push(stream);
        }
        for declared in declarations {
            let name = &declared.name;
            if !backup.streams().any(|stream| stream == name) {
                self.with_declaration(name, Some(declared), |_| Ok(()))?;
            }
            let is_stopped = self.declared(name)?.is_none_or(|it| it.desired == DesiredStreamState::Stopped);
            if !is_stopped && self.manager().is_some_and(|manager| manager.find(name).is_none()) {
                restored.warnings.push(format!("stream {name:?} cannot be served as declared; see the broker's log"));
            }
        }
        if let (Some(registry), None) = (backup.registry(), self.broker) {
            self.root.journal_mut().apply(Command::RestoreDeclarations(registry.clone()))?;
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
        backup.check_not_partial()?;
        Ok(restored)
    }

    /// Checks that the running broker can honour the backup's declaration of the stream `name`.
    fn check_declaration(&self, backup: &BackupRestore, name: &str) -> Result<(), ServiceError> {
        check_own_stream(self.config, name)?;
        let stream = name.to_owned();
        let error = if self.config.registry.is_none() {
            BackupError::DeclarationRefused { stream, reason: "this broker has no control API" }
        } else if self.configured(name).is_some() {
            BackupError::DeclarationRefused { stream, reason: "it is in this broker's configuration" }
        } else if !backup.streams().any(|restored| restored == name)
            && self.record(name)?.is_some()
            && self.declared(name)?.is_none()
        {
            BackupError::StreamExists { stream }
        } else {
            return Ok(());
        };
        Err(ServiceError::from(error))
    }

    /// Runs `restore` with the stream's name locked. A running broker first gets the declaration `declared`, unless it
    /// has one, so that the stream never exists without it.
    fn with_declaration<T>(
        &mut self,
        name: &str,
        declared: Option<&DeclarationRow>,
        restore: impl FnOnce(&mut Self) -> Result<T, ServiceError>,
    ) -> Result<T, ServiceError> {
        let Some(manager) = self.manager() else { return restore(self) };
        // Dropping this guard, after the lock, starts or stops the stream as declared.
        let external_change = manager.begin_external_change(name)?;
        let busy = || ServiceError::Busy { name: name.to_owned() };
        let _name_lock = manager.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or_else(busy)?;
        let (Some(declared), None) = (declared, self.declared(name)?) else {
            return restore(self);
        };
        // An unfinished operation is not resumed, but the stream is brought to the state that it asked for.
        let declarations = vec![DeclarationRow { pending: None, ..declared.clone() }];
        let contents = RegistryContents { declarations, ..RegistryContents::default() };
        self.root.journal_mut().apply(Command::RestoreDeclarations(contents))?;
        let outcome = external_change.load_declaration().map_err(ServiceError::from);
        let outcome = outcome.and_then(|()| restore(self));
        let is_retiring = declared.pending.is_some()
            && self.declared(name)?.is_some_and(|stored| stored.desired == DesiredStreamState::Retired);
        if outcome.is_err() && self.record(name)?.is_none() {
            let remove = Command::RemoveDeclaration { name: name.to_owned() };
            self.root.journal_mut().apply(remove)?;
        } else if !is_retiring {
            // The backup read the declaration first, so the stream may have been migrated or retired since.
            self.update_declaration(name)?;
        }
        outcome
    }

    fn restore_rows(
        &mut self,
        backup: &BackupRestore,
        name: &str,
        copied: &mut dyn FnMut(u64),
    ) -> Result<RestoredBackupStream, ServiceError> {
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
