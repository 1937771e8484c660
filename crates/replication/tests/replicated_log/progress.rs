//! Seeded simulation of partial faults under sustained load, with the default timers. It checks progress, not safety.
//!
//! The log and its elections are the production code. The disks, the streams and their tables are models of the broker.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{Either, LocalBoxFuture, join, join_all, select};
use streamcast_replication::{
    CheckpointTicket, ClaimOutcome, Fitness, Group, Leader, LogPosition, LogSettings, ObjectStore as _, RecordContent,
    ReplicationError,
};
use streamcast_sys::COMMIT_STALL_TIME;

use crate::simulation::seeds;
use crate::stores::{Backend, Result, identity, open};
use crate::world::World;

const NODES: usize = 3;
const DEFAULT_SEEDS: u64 = 100;
const FAULTS_PER_SEED: usize = 2;
const FAULT_MS: u64 = 13_000;
/// Time without a fault before each one, in which the nodes catch up.
const CALM_MS: u64 = 4_000;
/// Longest time between two acknowledgements while a healthy node can reach the log.
const MAX_PAUSE_MS: u64 = 10_000;
/// Time without an answer from the log after which a node is not ready.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(10);
/// Longest time for which a leader may be ready without a commit. It exceeds [`UNAVAILABLE_AFTER`].
const MAX_READY_PAUSE_MS: u64 = 12_000;
/// Time for which a checkpoint waits for the tables.
const FLUSH_DEADLINE_MS: u64 = 2_000;
/// Number of tables that a new leader takes over concurrently.
const TABLE_CONCURRENCY: usize = 4;
const TICK_MS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    /// Nothing was acknowledged for [`MAX_PAUSE_MS`].
    NoProgress,
    /// A leader was ready, but committed nothing.
    FalselyReady,
    /// The leadership moved because of a fault that only slows the leader down.
    NeedlessFailover,
    /// A node claimed the log while its disk was hung or full.
    UnfitWinner,
    /// The log was never checkpointed.
    NoCheckpoint,
}

/// A deliberate violation of one rule of progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sabotage {
    LeaderKeepsHeartbeats,
    TablesBeforeRows,
    CheckpointWaitsForTables,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disk {
    /// Each sync takes this many milliseconds.
    Works(u64),
    Full,
    Hung,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Disk(Disk),
    BucketStalls,
    BucketDenies,
}

/// The state that all nodes share with the observer.
struct Cluster {
    world: World,
    backend: Backend,
    sabotage: Option<Sabotage>,
    streams: u64,
    /// Whether the table of stream 0 cannot be written.
    has_broken_stream: bool,
    leader: Cell<usize>,
    elections: Cell<u64>,
    acknowledged_at_ms: Cell<u64>,
    has_checkpoint: Cell<bool>,
    violations: RefCell<BTreeSet<Violation>>,
}

impl Cluster {
    fn require(&self, condition: bool, otherwise: Violation) {
        if !condition {
            self.violations.borrow_mut().insert(otherwise);
        }
    }

    /// Commits to a stream's table, and retries until that succeeds.
    async fn write_table(&self, stream: u64) {
        let name = format!("tables/{stream}");
        while self.world.put_if(&name, None, Bytes::new()).await.is_err() || (stream == 0 && self.has_broken_stream) {
            self.world.sleep_ms(1_000).await;
        }
    }

    async fn take_over_tables(&self) {
        let streams = futures_util::stream::iter(0..self.streams);
        streams.for_each_concurrent(TABLE_CONCURRENCY, |stream| self.write_table(stream)).await;
    }

    async fn checkpoint(&self, group: &Group, ticket: &CheckpointTicket) -> Result<()> {
        if self.sabotage == Some(Sabotage::CheckpointWaitsForTables) {
            self.write_table(0).await;
        } else {
            select(pin!(self.write_table(0)), pin!(self.world.sleep_ms(FLUSH_DEADLINE_MS))).await;
        }
        group.commit_checkpoint(&group.upload_checkpoint(ticket, &b"journal"[..]).await?).await?;
        self.has_checkpoint.set(true);
        Ok(())
    }
}

struct Node<'a> {
    cluster: &'a Cluster,
    index: usize,
    group: Group,
    position: Cell<LogPosition>,
    disk: Cell<Disk>,
    sync_began_ms: Cell<Option<u64>>,
    /// Time of the last commit as the leader, or of the claim. `None` while the node follows.
    committed_at_ms: Cell<Option<u64>>,
    /// The checkpoint under way.
    ticket: Cell<Option<CheckpointTicket>>,
}

impl Node<'_> {
    fn now_ms(&self) -> u64 {
        self.cluster.world.now_ms()
    }

    fn fitness(&self) -> Fitness {
        let sync_ms = self.sync_began_ms.get().map_or(0, |began_ms| self.now_ms() - began_ms);
        match self.disk.get() {
            _ if Duration::from_millis(sync_ms) >= COMMIT_STALL_TIME => Fitness::Broken,
            Disk::Full => Fitness::Full,
            _ => Fitness::Healthy,
        }
    }

    fn is_ready(&self) -> bool {
        self.fitness() == Fitness::Healthy && self.group.since_last_answer() < UNAVAILABLE_AFTER
    }

    async fn run(&self) -> Infallible {
        loop {
            let error = match self.follow().await {
                Ok(leader) => self.lead(leader).await,
                Err(error) => error,
            };
            self.committed_at_ms.set(None);
            match error {
                ReplicationError::Outrun { .. } => {
                    if let Ok(Some(checkpoint)) = self.group.checkpoint().await {
                        self.position.set(checkpoint.position());
                    }
                }
                ReplicationError::Fenced { .. } => {}
                error => assert!(error.is_transient(), "{error}"),
            }
            self.sync().await;
        }
    }

    async fn sync(&self) {
        self.sync_began_ms.set(self.sync_began_ms.get().or(Some(self.now_ms())));
        while self.disk.get() == Disk::Hung {
            self.cluster.world.sleep_ms(TICK_MS).await;
        }
        self.cluster.world.sleep_ms(if let Disk::Works(sync_ms) = self.disk.get() { sync_ms } else { 1 }).await;
        self.sync_began_ms.set(None);
    }

    async fn follow(&self) -> Result<Leader> {
        let mut follower = self.group.follow(self.position.get(), identity(&self.index.to_string())).await?;
        let mut unapplied = None;
        loop {
            match follower.next().await {
                Ok(Some(record)) => {
                    if matches!(record.content, RecordContent::Transactions(_)) {
                        unapplied = Some(record.position);
                    }
                    continue;
                }
                Err(error) if !error.is_transient() => return Err(error),
                Ok(None) | Err(_) => {}
            }
            if let Some(position) = unapplied.take() {
                self.sync().await;
                self.position.set(position);
            }
            follower.set_fitness(self.fitness());
            if !follower.may_claim() {
                follower.wait().await;
                continue;
            }
            match follower.claim().await? {
                ClaimOutcome::Won(leader) => return Ok(leader),
                ClaimOutcome::Lost(unchanged) => follower = unchanged,
            }
        }
    }

    /// Serves until the leadership is lost, and returns the reason.
    async fn lead(&self, leader: Leader) -> ReplicationError {
        let cluster = self.cluster;
        cluster.require(matches!(self.disk.get(), Disk::Works(_)), Violation::UnfitWinner);
        cluster.leader.set(self.index);
        cluster.elections.update(|elections| elections + 1);
        self.committed_at_ms.set(Some(self.now_ms()));
        self.ticket.set(None);
        let has_tables = Cell::new(false);
        let tables = async {
            cluster.take_over_tables().await;
            has_tables.set(true);
        };
        let background = join(tables, self.make_checkpoints());
        match select(pin!(self.serve(leader, &has_tables)), pin!(background)).await {
            Either::Left((Err(error), _)) => error,
            Either::Right((((), never), _)) => match never {},
        }
    }

    async fn make_checkpoints(&self) -> Infallible {
        loop {
            self.cluster.world.sleep_ms(TICK_MS).await;
            let Some(ticket) = self.ticket.get() else { continue };
            if let Err(error) = self.cluster.checkpoint(&self.group, &ticket).await {
                assert!(error.is_transient() || matches!(error, ReplicationError::Outrun { .. }), "{error}");
            }
            self.ticket.set(None);
        }
    }

    async fn serve(&self, mut leader: Leader, has_tables: &Cell<bool>) -> Result<Infallible> {
        let cluster = self.cluster;
        loop {
            self.keep_alive(&mut leader, cluster.world.sleep_ms(cluster.world.below(2 * TICK_MS))).await?;
            if cluster.sabotage == Some(Sabotage::TablesBeforeRows) && !has_tables.get() {
                continue;
            }
            if self.disk.get() == Disk::Full {
                // Each refusal needs a barrier.
                leader.barrier().await?;
                continue;
            }
            let position = leader.append(&[b"rows"]).await?;
            self.keep_alive(&mut leader, self.sync()).await?;
            self.position.set(position);
            self.committed_at_ms.set(Some(self.now_ms()));
            cluster.acknowledged_at_ms.set(self.now_ms());
            if leader.is_checkpoint_due() && self.ticket.get().is_none() {
                match leader.begin_checkpoint().await {
                    Ok(ticket) => self.ticket.set(Some(ticket)),
                    Err(error) if error.is_transient() => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    /// Sends heartbeats until `work` is done.
    async fn keep_alive(&self, leader: &mut Leader, work: impl Future<Output = ()>) -> Result<()> {
        let mut work = pin!(work);
        loop {
            let is_hiding = self.cluster.sabotage == Some(Sabotage::LeaderKeepsHeartbeats);
            let fitness = if is_hiding { Fitness::Healthy } else { self.fitness() };
            if leader.heartbeat_due_in(fitness).is_zero() {
                leader.heartbeat(fitness).await?;
            }
            if let Either::Left(_) = select(work.as_mut(), pin!(self.cluster.world.sleep_ms(TICK_MS))).await {
                return Ok(());
            }
        }
    }
}

/// Injects the faults, one at a time, and checks the nodes from outside.
struct Observer<'a> {
    cluster: &'a Cluster,
    nodes: &'a [Node<'a>],
    /// The last time at which the log was unreachable, or the cluster had not started.
    excused_at_ms: u64,
    /// The last time at which each node was not ready.
    unready_at_ms: [u64; NODES],
}

impl Observer<'_> {
    async fn run(mut self) {
        let cluster = self.cluster;
        let world = &cluster.world;
        for _ in 0..FAULTS_PER_SEED {
            self.watch(CALM_MS, false).await;
            let slow = Disk::Works(500 + world.below(3_500));
            let disk_faults = [Disk::Hung, Disk::Full, slow].map(Fault::Disk);
            let faults = [&disk_faults[..], &[Fault::BucketStalls, Fault::BucketDenies]].concat();
            let fault = faults[world.below(faults.len() as u64) as usize];
            let victim = if world.below(10) < 7 { cluster.leader.get() } else { world.below(NODES as u64) as usize };
            let is_harmless =
                fault == Fault::Disk(slow) || (victim != cluster.leader.get() && matches!(fault, Fault::Disk(_)));
            let elections = cluster.elections.get();
            match fault {
                Fault::Disk(disk) => self.nodes[victim].disk.set(disk),
                Fault::BucketStalls => world.state().bucket.next_stall_ms = Some(0),
                Fault::BucketDenies => world.state().bucket.denies = true,
            }
            self.watch(FAULT_MS, fault == Fault::BucketDenies && cluster.backend == Backend::Bucket).await;
            cluster.require(!is_harmless || cluster.elections.get() == elections, Violation::NeedlessFailover);
            self.nodes[victim].disk.set(Disk::Works(1));
            let bucket = &mut world.state().bucket;
            bucket.next_stall_ms = None;
            bucket.denies = false;
        }
        self.watch(MAX_PAUSE_MS + TICK_MS, false).await;
        cluster.require(cluster.has_checkpoint.get(), Violation::NoCheckpoint);
    }

    async fn watch(&mut self, duration_ms: u64, is_log_unreachable: bool) {
        let cluster = self.cluster;
        for _ in 0..duration_ms / TICK_MS {
            cluster.world.sleep_ms(TICK_MS).await;
            let now_ms = cluster.world.now_ms();
            if is_log_unreachable {
                self.excused_at_ms = now_ms;
            }
            let pause_ms = now_ms - cluster.acknowledged_at_ms.get().max(self.excused_at_ms);
            cluster.require(pause_ms <= MAX_PAUSE_MS, Violation::NoProgress);
            for (node, unready_at_ms) in self.nodes.iter().zip(&mut self.unready_at_ms) {
                if !node.is_ready() {
                    *unready_at_ms = now_ms;
                }
                let idle_ms = node.committed_at_ms.get().map_or(0, |at_ms| now_ms - at_ms.max(*unready_at_ms));
                cluster.require(idle_ms <= MAX_READY_PAUSE_MS, Violation::FalselyReady);
            }
        }
    }
}

fn simulate(seed: u64, backend: Backend, sabotage: Option<Sabotage>) -> BTreeSet<Violation> {
    let world = World::new(seed);
    let defaults = if backend == Backend::Etcd { LogSettings::ETCD } else { LogSettings::BUCKET };
    world.state().settings = LogSettings { checkpoint_min_bytes: 4_000, ..defaults };
    let cluster = Cluster {
        backend,
        sabotage,
        streams: [1, 500][world.below(2) as usize],
        has_broken_stream: world.below(3) == 0,
        leader: Cell::new(0),
        elections: Cell::new(0),
        acknowledged_at_ms: Cell::new(0),
        has_checkpoint: Cell::new(false),
        violations: RefCell::default(),
        world: world.clone(),
    };
    let nodes: [_; NODES] = std::array::from_fn(|index| Node {
        cluster: &cluster,
        index,
        group: world.run(open(&world, backend, None)).expect("a group"),
        position: Cell::new(LogPosition::START),
        disk: Cell::new(Disk::Works(1)),
        sync_began_ms: Cell::new(None),
        committed_at_ms: Cell::new(None),
        ticket: Cell::new(None),
    });
    let latency_ms = [0..1, 30..60, 30..200][world.below(3) as usize].clone();
    world.state().bucket.latency_ms = latency_ms;
    let processes = nodes.iter().map(|node| -> LocalBoxFuture<'_, Infallible> { Box::pin(node.run()) });
    let observer =
        Observer { cluster: &cluster, nodes: &nodes, excused_at_ms: world.now_ms(), unready_at_ms: [0; NODES] };
    world.run(async {
        select(pin!(observer.run()), pin!(join_all(processes))).await;
    });
    cluster.violations.take()
}

fn check_progress(backend: Backend) {
    for seed in 0..seeds(DEFAULT_SEEDS) {
        let violations = simulate(seed, backend, None);
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
    }
}

fn assert_found(sabotage: Sabotage, expected: Violation) {
    for backend in [Backend::Bucket, Backend::Etcd] {
        let is_found = (0..DEFAULT_SEEDS).any(|seed| simulate(seed, backend, Some(sabotage)).contains(&expected));
        assert!(is_found, "{sabotage:?} did not cause {expected:?} on {backend:?}");
    }
}

#[test]
fn commits_continue_on_a_bucket() {
    check_progress(Backend::Bucket);
}

#[test]
fn commits_continue_on_etcd() {
    check_progress(Backend::Etcd);
}

#[test]
fn a_leader_that_cannot_commit_and_keeps_its_heartbeats_stops_the_group() {
    assert_found(Sabotage::LeaderKeepsHeartbeats, Violation::NoProgress);
}

#[test]
fn taking_over_the_tables_first_delays_a_failover() {
    assert_found(Sabotage::TablesBeforeRows, Violation::NoProgress);
    assert_found(Sabotage::TablesBeforeRows, Violation::FalselyReady);
}

#[test]
fn a_checkpoint_that_waits_for_a_broken_stream_never_ends() {
    assert_found(Sabotage::CheckpointWaitsForTables, Violation::NoCheckpoint);
}
