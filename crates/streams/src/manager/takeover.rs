//! The streams of a follower that has claimed the log (docs/internals/replication.md#failover).
//!
//! The replica of a stable stream accepts rows at once. Background threads then fence each stream's tables, and start the
//! stream in the place of its replica.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Release;
use std::time::Duration;

use streamcast_journal::{Command, DeletedStream, JournalAccess as _};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata, check_durable_name};

use super::build::stream_settings;
use super::declared_streams::{reconcile_declaration, reconcile_declarations};
use super::lifecycle::current_record;
use super::replica::{is_current, replica_config};
use super::startup::StartupFailures;
use super::stream_manager::StreamManager;
use crate::error::ServiceError;
use crate::{read_declaration, read_declarations};

impl StreamManager {
    /// Loads the registry, queues all streams for their takeover, and lets the stable ones accept rows. Makes no request to
    /// a bucket. The replicas must be frozen, and the writer must have its commit log.
    ///
    /// # Errors
    /// Fails if the journal or the registry cannot be read.
    pub fn begin_takeover(&self, deleted: &[DeletedStream]) -> Result<(), ServiceError> {
        let config = self.config();
        let mut journal = self.journal();
        let mut records = journal.streams()?;
        records.retain(|record| check_durable_name(&record.name).is_ok());
        self.lake().defer_group_takeover(&records, deleted)?;
        self.failed.unrecovered().extend(records.iter().map(|record| record.name.clone()));
        reconcile_declarations(&config, &StartupFailures::default(), &mut journal)?;
        self.registry.load(Box::new(journal))?;
        let names = records.iter().map(|it| &it.name).chain(config.streams.iter().map(|it| &it.name));
        let names = Vec::from_iter(names.cloned().collect::<BTreeSet<_>>());
        self.hold(&names);
        self.takeovers.fill(&names);
        self.open_stable_replicas(&records)
    }

    fn open_stable_replicas(&self, records: &[JournalStreamMetadata]) -> Result<(), ServiceError> {
        let config = self.config();
        let journal = self.journal();
        let stable = journal.stable_streams()?;
        let declarations = if config.registry.is_some() { read_declarations(&journal)? } else { Vec::new() };
        let declarations: HashMap<_, _> = declarations.iter().map(|it| (it.name.as_str(), it)).collect();
        let mut opened = Vec::new();
        for record in records.iter().filter(|record| stable.contains(&record.id)) {
            let Some(replica) = self.replica(&record.name).filter(|it| is_current(it, record)) else { continue };
            let declared = replica_config(&config, declarations.get(record.name.as_str()).copied(), record);
            let has_settings = declared.is_some_and(|it| stream_settings(&config, &it) == replica.settings);
            let needs_tables = replica.settings.inserts_wait || config.has_history_guard(&record.name);
            if has_settings && !needs_tables && replica.retired.is_none() {
                opened.push((record.id, replica));
            }
        }
        Ok(self.on_writer(move |writer| {
            opened.into_iter().try_for_each(|(id, replica)| {
                let attached = writer.attach(id, replica.settings.group_commit, |_| Arc::clone(&replica.shared));
                attached.map(|_| replica.shared.is_replica_writable.store(true, Release))
            })
        })??)
    }

    /// Starts the threads that take over the queued streams. Each first calls `init_thread`, and keeps the returned
    /// guard. The registry must have been recovered.
    ///
    /// # Errors
    /// Fails if no thread can be spawned.
    pub fn start_takeover_threads<Guard>(
        self: &Arc<Self>,
        init_thread: impl FnOnce() -> Guard + Clone + Send + 'static,
    ) -> Result<(), ServiceError> {
        for worker in 0..self.takeovers.worker_count() {
            let manager = Arc::downgrade(self);
            let queue = Arc::clone(&self.takeovers);
            let init_thread = init_thread.clone();
            let spawned = std::thread::Builder::new().name("takeover".to_owned()).spawn(move || {
                let _guard = init_thread();
                while let Some(name) = queue.next(worker) {
                    let Some(manager) = manager.upgrade() else { return };
                    let Some(_running) = manager.begin_operation() else { return };
                    manager.take_over(&name);
                }
            });
            match spawned {
                Ok(_) => {}
                Err(error) if worker == 0 => return Err(ServiceError::ThreadSpawn(error)),
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Makes one attempt to take over a queued stream and to start it.
    fn take_over(&self, name: &str) {
        let name_lock = self.lock_name(name);
        if !self.takeovers.contains(name) {
            return;
        }
        if let Err(error) = self.recover_tables(name) {
            let writable = self.replica(name).filter(|replica| !replica.is_read_only_replica());
            let stream_id = writable.and_then(|replica| replica.stream_id.clone());
            if stream_id.is_none_or(|stream_id| self.lake().is_takeover_refused(&stream_id)) {
                self.mark_failed(name, &error);
                self.end_takeover(name);
            } else if self.takeovers.retry(name) {
                tracing::warn!(stream = name, error = %error.coded(), "cannot take over the tables; accepting rows, and will retry");
            }
            return;
        }
        if !self.is_managed(name) {
            let _marked_as_failed = self.start_declared(name);
            return self.end_takeover(name);
        }
        drop(name_lock);
        // The end of an external change makes the registry bring the stream to its desired state. Otherwise an operation
        // is pending, which does that.
        if let Ok(_change) = self.begin_external_change(name) {
            let mut journal = self.journal();
            if let Ok(Some(declared)) = read_declaration(&journal, name) {
                reconcile_declaration(&mut journal, declared);
            }
        }
        let _name_lock = self.lock_name(name);
        self.end_takeover(name);
    }

    fn recover_tables(&self, name: &str) -> Result<(), ServiceError> {
        self.record(name)?.map(|record| current_record(self, record)).transpose().map(drop)
    }

    /// Takes a stream out of the queue, and stops its replica unless the stream has replaced it. Whatever starts the
    /// stream next takes over its tables. The caller holds the name lock.
    pub(crate) fn end_takeover(&self, name: &str) {
        if self.takeovers.contains(name) {
            if let Some(replica) = self.replica(name) {
                self.stop_replica(&replica);
            }
            self.takeovers.remove(name);
        }
    }

    /// Blocks until a new leader has taken over the stream `name`, or with `None` has tried all streams.
    ///
    /// # Errors
    /// [`ServiceError::TakeoverPending`] after a few seconds, or if the takeover has failed.
    pub fn wait_for_takeover(&self, name: Option<&str>) -> Result<(), ServiceError> {
        match self.takeovers.wait_blocking(name) && !name.is_some_and(|name| self.takeovers.contains(name)) {
            true => Ok(()),
            false => Err(ServiceError::TakeoverPending),
        }
    }

    /// Marks the served streams that accept rows as stable, and removes the mark from the others. One on which an
    /// operation is running is left to a later call. `logged` has the marks of earlier calls, by stream generation; an
    /// operation that removes a mark also starts a new generation.
    ///
    /// # Errors
    /// Fails if the journal cannot be written.
    pub fn update_stable_marks(&self, logged: &mut HashMap<u64, bool>) -> Result<(), ServiceError> {
        let mut journal = self.journal();
        let mut marks = HashMap::new();
        let mut changes = [(false, Vec::new()), (true, Vec::new())];
        let mut name_locks = Vec::new();
        for served in self.table().served().filter(|served| !served.is_replica) {
            let Some(id) = served.journal_id else { continue };
            let is_stable = served.retired.is_none() && !served.shared.status.get().is_fenced;
            let generation = served.shared.generation;
            if logged.get(&generation) == Some(&is_stable) {
                marks.insert(generation, is_stable);
            } else if let Some(name_lock) = self.lock_name_within(&served.name, Duration::ZERO)
                && self.find(&served.name).is_some_and(|now| Arc::ptr_eq(&now, served))
            {
                name_locks.push(name_lock);
                marks.insert(generation, is_stable);
                changes[usize::from(is_stable)].1.push(id);
            }
        }
        for (is_stable, streams) in changes.into_iter().filter(|(_, streams)| !streams.is_empty()) {
            journal.apply(Command::SetStable { streams, is_stable })?;
        }
        *logged = marks;
        Ok(())
    }

    /// Removes the stable mark of a stream whose metadata is about to change. A deposed leader fails here, because its
    /// successor may be appending rows already. The caller holds the name lock until the stream is served again.
    pub(super) fn clear_stable_mark(&self, name: &str) -> Result<(), ServiceError> {
        if self.replication.is_some()
            && let Some(record) = self.record(name)?
        {
            self.journal().apply(Command::SetStable { streams: vec![record.id], is_stable: false })?;
        }
        Ok(())
    }
}
