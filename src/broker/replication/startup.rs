//! Opens a replicated data root: follows the log until this node has claimed it, or has seen that another leads.
//!
//! A journal is normally a prefix of the log, and is brought to its end. One that is ahead of the log, after async mode
//! or when an existing data root starts a group, may continue only if no other node has led since.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_config::{BrokerConfig, DiskConfig, ReplicationConfig, ReplicationMode};
use streamcast_journal::{Journal, JournalAccess as _, JournalSettings, open_journal};
use streamcast_lake::{GroupMembership, MetadataStore, TableLocations as _, root_identity};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{
    ClaimOutcome, Follower, Group, Leader, LogBackend, LogPosition, LogSettings, RecordContent, ReplicationError,
};
use streamcast_store::ObjectStoreClient;
use streamcast_streams::{open_data_root, store_config};
use streamcast_sys::{ProcessState, ThreadCpuAssignment, failpoint, try_pin_current_thread};
use tokio::runtime::Runtime;

use super::checkpointer::{CHECKPOINT_FILE, track_floor};
use super::error::NodeError;
use super::fitness;
use super::follower::UnappliedRecords;
use super::identity::{self, AdvertisedUrls};
use super::node::ReplicationNode;
use super::probes::probe_bucket;
use super::state::ReplicationState;
use crate::broker::error::BrokerError;

/// Pause before the log is read again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of heartbeats that a leader must miss before another node takes over.
const MIN_HEARTBEATS_PER_TAKEOVER: u32 = 2;

/// A node that has just left the leadership waits this many takeover times before it claims again.
const REJOIN_TAKEOVER_TIMES: u32 = 2;

/// The settings of a node that do not come from the configuration alone.
pub(crate) struct NodeOptions {
    pub urls: AdvertisedUrls,
    /// Whether the broker can be restarted, which following requires.
    pub may_restart: bool,
    /// Whether it was restarted, so that the other nodes get the first chance to lead.
    pub is_restart: bool,
}

/// Opens the journal with every transaction of the group, as its leader or as a follower. A node that may not follow
/// blocks while another one leads.
///
/// # Errors
/// Fails if the group cannot be reached at first, the log is corrupt, or the data root does not fit the log.
pub(crate) fn open_replicated_journal(
    (config, replication): (&BrokerConfig, &ReplicationConfig),
    settings: JournalSettings,
    options: NodeOptions,
    plan: &ThreadCpuAssignment,
    process: &Arc<ProcessState>,
) -> Result<(Journal, ReplicationNode), BrokerError> {
    let mut journal = open_journal(&config.root, settings.clone())?;
    let root = journal.root().to_owned();
    let stored = GroupMembership::read(&root)?;
    let is_joining = stored.is_none() && journal.replication()?.is_none() && has_contents(&journal)?;
    if is_joining {
        drop(journal);
        publish_existing_streams(config)?;
        journal = open_journal(&root, settings)?;
    }
    let cores = plan.background.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("replication")
        .on_thread_start(move || try_pin_current_thread(&cores))
        .enable_all()
        .build()
        .map_err(BrokerError::ThreadSpawn)?;
    let known = stored.as_ref().map(|it| it.group.clone()).or(journal.replication()?.map(|it| it.group));
    let (backend, log_settings) = log_settings(replication);
    let client = ObjectStoreClient::new(store_config(config));
    let expected = known.map(|id| id.parse().unwrap_or_default());
    let group = runtime.block_on(Group::open(client, &replication.url, &backend, log_settings, expected))?;
    runtime.block_on(group.unlock_keys(replication.log_key_file.as_deref()))?;
    let mut membership =
        GroupMembership { url: replication.url.clone(), group: group.id().to_string(), ..stored.unwrap_or_default() };
    if is_joining {
        // Stored only after the claim, so that a data root which the group refuses stays unreplicated.
        membership.is_ahead_of_log = true;
    } else {
        membership.write(&root)?;
    }
    let may_follow = options.may_restart && replication.mode != ReplicationMode::Async;
    let delay = if options.is_restart { log_settings.claim_after * REJOIN_TAKEOVER_TIMES } else { Duration::ZERO };
    let mut candidate = Candidate {
        replication,
        runtime: &runtime,
        group: &group,
        membership,
        urls: options.urls,
        disk: config.disk,
        may_follow,
        claims_from: Instant::now() + delay,
    };
    let role = candidate.find_role(&mut journal)?;
    let mut membership = candidate.membership;
    let state =
        ReplicationState::new(replication.clone(), Arc::clone(process), may_follow, log_settings.heartbeat_interval);
    if let StartupRole::Leader { has_gap, follows_async_loss, .. } = role {
        if has_gap || membership.is_ahead_of_log {
            state.lock().open_gap();
        }
        membership.is_ahead_of_log |= replication.mode == ReplicationMode::Async;
        membership.must_skip_offsets |= follows_async_loss;
        membership.write(&root)?;
        journal.join_group(&membership.group)?;
    }
    let state = Arc::new(state);
    if matches!((&role, &replication.mode), (StartupRole::Follower(_), ReplicationMode::Etcd(_))) {
        runtime.spawn(track_floor(group.clone(), Arc::clone(&state)));
    }
    if matches!(replication.mode, ReplicationMode::Etcd(_)) {
        runtime.spawn(probe_bucket(group.clone(), Arc::clone(&state)));
    }
    let mut node = ReplicationNode::new((runtime, group), membership, state, &journal, plan);
    match role {
        StartupRole::Leader { leader, .. } => {
            let log = node.lead(leader, &journal)?;
            journal.set_commit_log(log);
        }
        StartupRole::Follower(follower) => node.follow(follower),
    }
    Ok((journal, node))
}

fn log_settings(config: &ReplicationConfig) -> (LogBackend, LogSettings) {
    let (backend, defaults) = match identity::etcd_access(config) {
        Some(access) => (LogBackend::Etcd(access), LogSettings::ETCD),
        None => (LogBackend::Bucket, LogSettings::BUCKET),
    };
    let claim_after = config.takeover_after.unwrap_or(defaults.claim_after);
    let settings = LogSettings {
        claim_after: claim_after + config.claim_delay(&identity::own_name(config)),
        heartbeat_interval: defaults.heartbeat_interval.min(claim_after / MIN_HEARTBEATS_PER_TAKEOVER),
        checkpoint_interval: config.checkpoint_every,
        trim_delay: config.trim_delay,
        ..defaults
    };
    (backend, settings)
}

fn has_contents(journal: &Journal) -> Result<bool, BrokerError> {
    Ok(!journal.streams().is_empty() || !journal.recorded()?.deleted.is_empty() || journal.registry()?.is_some())
}

/// Publishes the sealed rows of a data root that is about to be replicated, because its journal no longer has them.
fn publish_existing_streams(config: &BrokerConfig) -> Result<(), BrokerError> {
    let mut root = open_data_root(&config.root, config)?;
    let mut live = Vec::new();
    for record in root.journal().streams() {
        if let Some(current) = MetadataStore::read_local(root.path(), &record.name)? {
            current.metadata.check_replicable()?;
            live.extend(current.metadata.retirement.is_none().then_some(record.name));
        }
    }
    live.iter().try_for_each(|stream| Ok(root.flush(stream, false).map(drop)?))
}

/// A node that has not claimed the log yet.
struct Candidate<'a> {
    replication: &'a ReplicationConfig,
    runtime: &'a Runtime,
    group: &'a Group,
    membership: GroupMembership,
    urls: AdvertisedUrls,
    disk: DiskConfig,
    may_follow: bool,
    claims_from: Instant,
}

/// The role in which a node starts.
#[expect(clippy::large_enum_variant, reason = "created once per start")]
enum StartupRole {
    Leader {
        leader: Leader,
        /// Whether the log has a gap that no checkpoint repairs. The journal ends before it.
        has_gap: bool,
        /// Whether an earlier leader may have acknowledged rows that the journal lacks.
        follows_async_loss: bool,
    },
    Follower(Follower),
}

/// The records read from the log so far.
#[derive(Default)]
struct ReadProgress {
    unapplied: UnappliedRecords,
    /// Slot of the first gap.
    gap: Option<u64>,
    is_released: bool,
    reported_epoch: u64,
}

impl ReadProgress {
    fn apply(&mut self, journal: &mut Journal) -> Result<(), BrokerError> {
        if let Some(records) = self.unapplied.take() {
            journal.apply_log(&records)?;
        }
        Ok(())
    }
}

impl Candidate<'_> {
    fn find_role(&mut self, journal: &mut Journal) -> Result<StartupRole, BrokerError> {
        loop {
            match self.try_claim(journal) {
                Err(BrokerError::Replication(NodeError::Log(ReplicationError::Outrun { .. }))) => {
                    if !self.membership.is_ahead_of_log {
                        self.load_checkpoint(journal)?;
                    }
                }
                result => return result,
            }
        }
    }

    /// Repeats `request` for as long as the log is unreachable.
    fn retry<T>(&self, mut request: impl FnMut() -> Result<T, ReplicationError>) -> Result<T, ReplicationError> {
        let mut is_reported = false;
        loop {
            match request() {
                Err(error) if error.is_transient() => {
                    if !std::mem::replace(&mut is_reported, true) {
                        tracing::warn!(error = %error.coded(), "cannot read the replication log; retrying");
                    }
                    std::thread::sleep(RETRY_INTERVAL);
                }
                result => return result,
            }
        }
    }

    fn checkpoint_position(&self) -> Result<Option<LogPosition>, ReplicationError> {
        Ok(self.retry(|| self.runtime.block_on(self.group.checkpoint()))?.map(|checkpoint| checkpoint.position()))
    }

    /// Follows the log until a claim succeeds, or another node appends to it.
    fn try_claim(&self, journal: &mut Journal) -> Result<StartupRole, BrokerError> {
        let (root_id, is_ahead) = (root_identity(journal.root())?, self.membership.is_ahead_of_log);
        let after = if is_ahead {
            self.checkpoint_position()?
        } else {
            journal.join_group(&self.membership.group)?;
            let stored = journal.replication()?.and_then(|state| state.position).map(|it| (it.slot, it.digest));
            stored.max(self.membership.position).map(|(slot, digest)| LogPosition { slot, digest })
        };
        let (after, node) =
            (after.unwrap_or(LogPosition::START), identity::own_identity(self.replication, &root_id, &self.urls));
        let mut follower = self.retry(|| self.runtime.block_on(self.group.follow(after, node.clone())))?;
        let (mut read, url) = (ReadProgress::default(), || self.replication.url.clone());
        let mut first_end = None;
        loop {
            self.read_to_end(&mut follower, &mut read, journal)?;
            let last = follower.leader().cloned();
            let other = last.as_ref().filter(|leader| !identity::has_root(leader, &root_id));
            if let Some(leader) = other.filter(|_| is_ahead) {
                return Err(NodeError::Diverged { url: url(), leader: leader.id.clone() }.into());
            }
            if let Some(slot) = read.gap
                && let Some(floor) = self.checkpoint_position()?.filter(|floor| floor.slot > slot)
            {
                return Err(ReplicationError::Outrun { slot, floor: floor.slot }.into());
            }
            let is_active = *first_end.get_or_insert(follower.position()) != follower.position() && !read.is_released;
            if let Some(leader) = other.filter(|leader| is_active && !identity::is_async(leader))
                && self.may_follow
                && read.gap.is_none()
            {
                tracing::info!(leader = identity::name_of(leader), epoch = follower.epoch(), "following the leader");
                return Ok(StartupRole::Follower(follower));
            }
            follower.set_fitness(fitness::of_disk(journal.root(), self.disk));
            if !follower.may_claim() || Instant::now() < self.claims_from {
                if let Some(leader) = other.map(identity::name_of)
                    && std::mem::replace(&mut read.reported_epoch, follower.epoch()) != follower.epoch()
                {
                    tracing::info!(leader, "another node has claimed the group; watching its heartbeats");
                }
                self.runtime.block_on(follower.wait());
                continue;
            }
            if read.gap.is_some()
                && journal.replication()?.is_none_or(|state| state.sequence == 0)
                && self.checkpoint_position()?.is_none()
            {
                return Err(NodeError::NoFirstCheckpoint { url: url() }.into());
            }
            let is_async_unfinished = !read.is_released && last.as_ref().is_some_and(identity::is_async);
            if is_async_unfinished && self.replication.mode != ReplicationMode::Async {
                return Err(NodeError::UnfinishedAsyncTerm { url: url() }.into());
            }
            match self.runtime.block_on(follower.claim())? {
                ClaimOutcome::Won(leader) => {
                    let follows_async_loss = is_async_unfinished && !is_ahead;
                    return Ok(StartupRole::Leader { leader, has_gap: read.gap.is_some(), follows_async_loss });
                }
                ClaimOutcome::Lost(lost) => follower = lost,
            }
        }
    }

    /// Applies the log's transactions up to its end or its first gap. A journal that is ahead already has them.
    fn read_to_end(
        &self,
        follower: &mut Follower,
        read: &mut ReadProgress,
        journal: &mut Journal,
    ) -> Result<(), BrokerError> {
        while let Some(record) = self.retry(|| self.runtime.block_on(follower.next()))? {
            read.is_released = matches!(record.content, RecordContent::Release { .. });
            match record.content {
                _ if self.membership.is_ahead_of_log || read.gap.is_some() => {}
                RecordContent::Gap => read.gap = Some(record.position.slot),
                _ => read.unapplied.push(record),
            }
            if read.unapplied.is_full() {
                read.apply(journal)?;
            }
        }
        read.apply(journal)
    }

    /// Replaces the journal with the group's checkpoint.
    fn load_checkpoint(&mut self, journal: &mut Journal) -> Result<(), BrokerError> {
        let root = journal.root().to_owned();
        let path = root.join(CHECKPOINT_FILE);
        let io_error = |source| NodeError::Io { path: path.clone(), source };
        let Some(checkpoint) = self.retry(|| self.runtime.block_on(self.group.checkpoint()))? else {
            return Err(NodeError::NoFirstCheckpoint { url: self.replication.url.clone() }.into());
        };
        let file = tokio::fs::File::from_std(std::fs::File::create(&path).map_err(io_error)?);
        match self.runtime.block_on(self.group.download_checkpoint(&checkpoint, file)) {
            // The caller is outrun again, and retries with the current checkpoint.
            Err(error) if error.is_transient() || matches!(error, ReplicationError::Outrun { .. }) => {
                tracing::warn!(error = %error.coded(), "cannot download the checkpoint; retrying");
                std::thread::sleep(RETRY_INTERVAL);
                return Ok(());
            }
            downloaded => downloaded?,
        }
        journal.import_checkpoint(&path)?;
        std::fs::remove_file(&path).map_err(io_error)?;
        failpoint("replication: checkpoint imported");
        let LogPosition { slot, digest } = checkpoint.position();
        self.membership.position = Some((slot, digest));
        self.membership.write(&root)?;
        tracing::info!(slot, "loaded the group's checkpoint");
        Ok(())
    }
}
