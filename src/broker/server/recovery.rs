//! Opens and recovers the data root, before any thread serves it.

use std::sync::Arc;

use streamcast_config::BrokerConfig;
use streamcast_journal::{Journal, JournalSettings, StorageFaultWatch, StreamAdminMetadataSnapshot, open_journal};
use streamcast_lake::{IncompleteRestoreMarker, TableMaintenanceService};
use streamcast_streams::{
    StartupFailures, StartupStreams, build_initial_streams, check_not_replicated, declared_names, follower_streams,
    lake_settings, migrate_declared, reconcile_declarations, vacate_all_names, warn_of_orphaned_streams,
    warn_of_unused_guards,
};
use streamcast_sys::{ProcessState, ThreadCpuAssignment};

use crate::broker::embed::HostSettings;
use crate::broker::error::BrokerError;
use crate::broker::host::sockets::BoundSockets;
use crate::broker::replication::{AdvertisedUrls, NodeOptions, ReplicationNode, open_replicated_journal};

/// A locked data root and the streams to serve from it. A follower has none yet.
pub(super) struct RecoveredRoot {
    pub journal: Journal,
    pub replication: Option<ReplicationNode>,
    pub lake: Arc<TableMaintenanceService>,
    /// `None` if a fatal storage fault ends the process.
    pub storage_faults: Option<StorageFaultWatch>,
    pub failures: StartupFailures,
    /// Names of the streams that the registry starts.
    pub managed: Vec<String>,
    pub recorded: StreamAdminMetadataSnapshot,
    pub streams: StartupStreams,
}

impl RecoveredRoot {
    /// # Errors
    /// Fails if the data root is in use, corrupt or in conflict with the configuration or its replication group.
    pub(super) fn open(
        config: &BrokerConfig,
        host: &HostSettings,
        (sockets, is_tls): (&BoundSockets, bool),
        plan: &ThreadCpuAssignment,
        process: &Arc<ProcessState>,
    ) -> Result<Self, BrokerError> {
        let settings = JournalSettings {
            max_group_rows: config.group_rows,
            has_own_core: !plan.shards.contains(&plan.writer),
            max_unique_keys: config.max_unique_keys as usize,
            busy_poll: config.busy_poll && plan.may_writer_spin(),
            checkpoint_cores: plan.background.clone(),
            ..JournalSettings::default()
        };
        IncompleteRestoreMarker::check_absent(&config.root)?;
        let (mut journal, mut replication) = match &config.replication {
            Some(replication) => {
                let options = NodeOptions {
                    urls: AdvertisedUrls::new(replication, sockets.addresses[0], sockets.control_address(), is_tls),
                    may_restart: host.may_restart,
                    is_restart: host.listeners.is_some() && !host.is_upgrading,
                };
                let (journal, node) = open_replicated_journal((config, replication), settings, options, plan, process)?;
                (journal, Some(node))
            }
            None => {
                check_not_replicated(&config.root)?;
                migrate_declared(config)?;
                (open_journal(&config.root, settings)?, None)
            }
        };
        let (root, path) = (journal.root().to_owned(), journal.path().to_owned());
        let log_state = replication.as_ref().map(ReplicationNode::state);
        let open_lake = || {
            let mut settings = lake_settings(config, Some(plan));
            settings.replication = log_state.clone().map(|state| state as _);
            TableMaintenanceService::open(&root, &path, &settings).map(Arc::new)
        };
        let storage_faults = (!host.is_dedicated_process).then(|| StorageFaultWatch::new(&root));
        // The recovery of a replicated stream starts from the metadata in its bucket.
        let group_lake = replication.as_ref().map(|_| open_lake()).transpose()?;
        if let Some((node, lake)) = replication.as_ref().zip(group_lake.clone()) {
            if node.is_follower() {
                lake.discard_leader_files(&journal)?;
                let streams = follower_streams(config, process);
                let (failures, managed, recorded) = Default::default();
                return Ok(Self { journal, replication, lake, storage_faults, failures, managed, recorded, streams });
            }
            lake.take_over_group(&journal)?;
        }
        let mut failures = StartupFailures::recover(config, &mut journal, group_lake.as_deref())?;
        let managed = declared_names(config, &journal)?.unwrap_or_default();
        reconcile_declarations(config, &failures, &mut journal)?;
        warn_of_unused_guards(config, &managed);
        let lake = group_lake.map_or_else(open_lake, Ok)?;
        lake.set_checked_streams(host.served_streams.iter().cloned());
        if let Some(node) = &mut replication {
            node.finish_recovery(&lake, &mut journal)?;
        }
        let recorded = journal.recorded()?;
        vacate_all_names(config, &lake, &journal, &recorded.deleted)?;
        warn_of_orphaned_streams(&journal, &recorded.deleted);
        failures.claim(&lake, &mut journal)?;
        let streams =
            build_initial_streams(config, &managed, &mut failures, &mut journal, &lake, process, plan.shards.len())?;
        Ok(Self { journal, replication, lake, storage_faults, failures, managed, recorded, streams })
    }
}
