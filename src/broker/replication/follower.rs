//! The threads of a serving follower: one applies the log and claims it when the leader is silent, unfit or
//! unreachable, and the other starts replicas and evicts published rows.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::{Command, JournalAccess as _, LogRecord};
use streamcast_lake::GroupMembership;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{ClaimOutcome, Fitness, Follower, Record, RecordContent};
use streamcast_session::load_end_offset;
use streamcast_streams::{ServiceError, StreamManager};
use streamcast_sys::{failpoint, now_us};
use tokio::runtime::Handle;

use super::error::NodeError;
use super::identity;
use super::node::NodeEvent;
use super::probes::count_replacement;
use super::state::ReplicationState;
use crate::broker::error::BrokerError;

/// Size of the transactions that are applied to the journal together.
const APPLY_BYTES: usize = 4 << 20;

/// Maximum time for which a serving follower collects transactions before it applies them.
const APPLY_DELAY: Duration = Duration::from_millis(5);

/// Interval at which replicas are started and rows evicted.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between attempts to read stream metadata that was not available.
const METADATA_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which published rows are evicted.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of published rows per stream that a follower keeps for replays. The leader serves older ones.
const MAX_KEPT_ROWS: u64 = 100_000;

/// Transactions that were read from the log and not yet applied.
#[derive(Default)]
pub(super) struct UnappliedRecords {
    records: Vec<LogRecord>,
    bytes: usize,
    since: Option<Instant>,
}

impl UnappliedRecords {
    /// Adds the transactions of `record`, if it has any.
    pub(super) fn push(&mut self, record: Record) {
        let RecordContent::Transactions(bodies) = record.content else { return };
        let position = streamcast_journal::LogPosition { slot: record.position.slot, digest: record.position.digest };
        self.bytes += bodies.iter().map(|body| body.len()).sum::<usize>();
        self.since.get_or_insert_with(Instant::now);
        self.records.push(LogRecord { position, bodies: bodies.into_iter().map(Vec::from).collect() });
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= APPLY_BYTES
    }

    /// Removes all records, or returns `None` if there are none.
    pub(super) fn take(&mut self) -> Option<Vec<LogRecord>> {
        Some(std::mem::take(self).records).filter(|records| !records.is_empty())
    }
}

/// Applies the log to a running broker.
pub(super) struct LogApplier {
    pub state: Arc<ReplicationState>,
    pub streams: Arc<StreamManager>,
    pub runtime: Handle,
}

impl LogApplier {
    /// Runs until this node wins a claim, fails or stops.
    pub(super) fn run(self, follower: Follower) {
        match self.follow(follower) {
            Ok(event) => self.state.lock().event = event,
            Err(BrokerError::Replication(error)) => self.state.fail(error),
            // A restart applies the records again, and fails if the error lasts.
            Err(BrokerError::Streams(ServiceError::Journal(error))) => {
                self.state.fail(NodeError::StorageFailed(error.coded().to_string()));
            }
            Err(error) => self.state.fail(NodeError::Failed(error.coded().to_string())),
        }
    }

    fn follow(&self, mut follower: Follower) -> Result<Option<NodeEvent>, BrokerError> {
        let mut unapplied = UnappliedRecords::default();
        loop {
            let Some(next) = self.state.block_on_until_ended(&self.runtime, follower.next()) else { return Ok(None) };
            let is_more = match next {
                Ok(Some(record)) => {
                    if !self.observe(&record) {
                        return Ok(Some(NodeEvent::Restart));
                    }
                    unapplied.push(record);
                    true
                }
                Ok(None) => {
                    self.state.lock().current_at = Some(Instant::now());
                    false
                }
                // The monitor reports a log that stays unreachable.
                Err(error) if error.is_transient() => false,
                Err(error) => return Err(error.into()),
            };
            if is_more && !unapplied.is_full() && unapplied.since.is_some_and(|since| since.elapsed() < APPLY_DELAY) {
                continue;
            }
            if let Some(records) = unapplied.take() {
                failpoint("replication: records read");
                let has_changes = self.streams.apply_log(&records)?;
                self.state.lock().has_stream_changes |= has_changes;
            }
            self.state.process.metrics.replication.position.store(follower.position().slot, Relaxed);
            self.state.news.notify();
            if is_more {
                continue;
            }
            let fitness = self.state.fitness_to_claim();
            follower.set_fitness(fitness);
            let is_replaceable = self.state.lock().leader.as_ref().is_some_and(|leader| leader.is_replaceable);
            let replaces = is_replaceable && fitness == Fitness::Healthy && !follower.may_claim();
            if !replaces && !follower.may_claim() {
                self.runtime.block_on(follower.wait());
                continue;
            }
            // A leader that offers the log still serves the connections that are forwarded to it.
            let is_offered = follower.has_offer();
            if !is_offered && !replaces {
                self.state.set_leader(None);
            }
            match self.state.block_on_until_ended(&self.runtime, follower.force_claim()).transpose()? {
                Some(ClaimOutcome::Won(leader)) => {
                    if replaces {
                        count_replacement();
                    }
                    self.state.set_leader(None);
                    return Ok(Some(NodeEvent::Elected(Box::new(leader))));
                }
                Some(ClaimOutcome::Lost(lost)) => follower = lost,
                None => return Ok(None),
            }
            // The slot may have gone to the same leader.
            if !is_offered && !replaces {
                self.state.set_leader(follower.leader());
            }
        }
    }

    /// Updates the node's view of the group. Returns `false` for a record that only startup can handle.
    fn observe(&self, record: &Record) -> bool {
        match &record.content {
            RecordContent::Gap => return false,
            RecordContent::Claim(node) if identity::is_async(node) => return false,
            RecordContent::Claim(node) => {
                tracing::info!(leader = identity::name_of(node), epoch = record.epoch, "following a new leader");
                self.state.set_leader(Some(node));
            }
            RecordContent::Release { .. } => self.state.set_leader(None),
            _ => {}
        }
        self.state.process.metrics.replication.epoch.store(record.epoch, Relaxed);
        let age = Duration::from_millis((now_us() as u64 / 1000).saturating_sub(record.time_ms));
        let mut progress = self.state.lock();
        match record.content {
            RecordContent::Offer(fitness) => progress.is_leader_cut_off = fitness == Fitness::CutOff,
            RecordContent::Transactions(_) => progress.transaction_records += 1,
            RecordContent::Checkpoint => {}
            _ => progress.is_leader_cut_off = false,
        }
        progress.last_record_at = Some(Instant::now());
        progress.current_at = progress.current_at.max(Instant::now().checked_sub(age));
        true
    }
}

/// Keeps a follower's replicas up to date and its journal small.
pub(super) struct ReplicaMaintainer {
    pub state: Arc<ReplicationState>,
    pub streams: Arc<StreamManager>,
    pub membership: GroupMembership,
}

impl ReplicaMaintainer {
    /// Runs until this node is promoted or stops.
    pub(super) fn run(self) {
        let mut config = self.streams.config();
        let mut refresh_at = Some(Instant::now());
        let mut evict_at = Instant::now();
        let mut evicted_below = HashMap::new();
        let mut last_error = None;
        while !self.is_cancelled() {
            let now = Instant::now();
            let mut error = None;
            let has_changes = std::mem::take(&mut self.state.lock().has_stream_changes);
            let previous_config = std::mem::replace(&mut config, self.streams.config());
            if has_changes || !Arc::ptr_eq(&previous_config, &config) || refresh_at.is_some_and(|at| now >= at) {
                let refreshed = self.streams.refresh_replicas(&self.membership, || self.is_cancelled());
                let is_complete = matches!(refreshed, Ok(true));
                refresh_at = (!is_complete).then(|| Instant::now() + METADATA_RETRY_INTERVAL);
                error = refreshed.err().map(BrokerError::from);
            }
            if now >= evict_at {
                evict_at = now + EVICTION_INTERVAL;
                error = self.evict(&mut evicted_below).err().or(error);
            }
            let error = error.map(|error| error.coded().to_string());
            if let Some(error) = error.filter(|error| last_error.as_ref() != Some(error) && !self.is_cancelled()) {
                tracing::warn!(error, "cannot maintain this follower's streams; will retry");
                last_error = Some(error);
            }
            std::thread::park_timeout(MAINTENANCE_INTERVAL);
        }
    }

    fn is_cancelled(&self) -> bool {
        let progress = self.state.lock();
        progress.has_ended || progress.has_claimed
    }

    /// Evicts the published rows that have expired or exceed the limit. `evicted_below` has the progress, by journal id.
    fn evict(&self, evicted_below: &mut HashMap<u32, i64>) -> Result<(), BrokerError> {
        let (mut journal, table) = (self.streams.journal(), self.streams.table());
        for published in journal.published_ends()?.into_iter().take_while(|_| !self.is_cancelled()) {
            let stream = published.stream;
            let replica = table.find_by_journal_id(stream);
            let end = replica.and_then(|it| load_end_offset(&it.shared.end_offset)).unwrap_or(published.end_offset);
            let kept = replica.and_then(|it| it.settings.max_replay).map_or(MAX_KEPT_ROWS, |it| it.min(MAX_KEPT_ROWS));
            let floor = replica.map_or(0, |it| it.retention_floor.get());
            let below = published.end_offset.min(floor.max(end.saturating_sub_unsigned(kept)));
            if below > evicted_below.get(&stream).copied().unwrap_or(0) {
                journal.apply(Command::Evict { stream, below })?;
                evicted_below.insert(stream, below);
            }
        }
        Ok(())
    }
}
