//! A model of a node: a journal of transaction ids on top of the real follower and leader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::task::Poll;

use futures_util::future::join;
use streamcast_replication::{
    CheckpointTicket, ClaimOutcome, Environment as _, Fitness, Group, Leader, LogPosition, RecordContent,
    ReplicationError,
};
use streamcast_table::OwnerFencingToken;

use crate::stores::{Backend, Result, SETTINGS, Sabotage, identity, open};
use crate::world::World;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    /// Two journals differ at the same index.
    Fork,
    /// A new leader lacks an acknowledged transaction.
    AcknowledgedLost,
    /// An answer lacks a transaction that was acknowledged before the request.
    StaleAnswer,
    /// A table passed to an earlier leader.
    TableTakenBack,
    /// No node could lead after the faults ended.
    Stuck,
    /// A node met an error that requires an operator.
    Stopped(String),
}

/// Events that a useful set of seeds must contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    Fenced,
    ClaimLost,
    ClaimVoid,
    Released,
    OfferAccepted,
    Rebuilt,
    MultiSlotRecordApplied,
    Trimmed,
}

/// The combined history of all nodes.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct History {
    /// The longest journal so far.
    pub(crate) transactions: Vec<u64>,
    /// Length of the longest journal whose last transaction was acknowledged.
    pub(crate) acknowledged: usize,
    pub(crate) events: BTreeSet<Event>,
    pub(crate) violations: BTreeSet<Violation>,
}

/// The durable state of a node.
pub(crate) struct DataRoot {
    node_id: String,
    transactions: Vec<u64>,
    position: LogPosition,
    /// The fitness that the node reports. It commits all the same, as a hung disk may do at any time.
    pub(crate) fitness: Fitness,
}

impl DataRoot {
    pub(crate) fn new(node_id: u64) -> Self {
        Self {
            node_id: node_id.to_string(),
            transactions: Vec::new(),
            position: LogPosition::START,
            fitness: Fitness::Healthy,
        }
    }
}

/// A checkpoint that waits for the background task.
type CheckpointJob = Cell<Option<(Group, CheckpointTicket, Vec<u8>)>>;

#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    pub(crate) world: &'a World,
    pub(crate) backend: Backend,
    pub(crate) sabotage: Option<Sabotage>,
    pub(crate) history: &'a RefCell<History>,
    pub(crate) root: &'a RefCell<DataRoot>,
}

impl Node<'_> {
    /// Runs the node's process until it is dropped.
    pub(crate) async fn run(self) {
        let job = CheckpointJob::default();
        let serve = async {
            loop {
                let outcome = async {
                    let (group, leader) = self.become_leader().await;
                    self.lead(&group, leader, &job).await
                };
                self.inspect(outcome.await);
                self.world.sleep_ms(self.world.below(100)).await;
            }
        };
        let checkpoints = async {
            loop {
                let (group, ticket, file) = poll_fn(|_| job.take().map_or(Poll::Pending, Poll::Ready)).await;
                self.inspect(self.checkpoint(&group, &ticket, &file).await);
            }
        };
        let _: (Infallible, Infallible) = join(serve, checkpoints).await;
    }

    pub(crate) async fn become_leader(self) -> (Group, Leader) {
        loop {
            match self.follow_and_claim().await {
                Ok(won) => return won,
                Err(ReplicationError::Outrun { .. }) => self.inspect(self.rebuild().await),
                Err(error) => self.inspect(Err(error)),
            }
            self.world.sleep_ms(10).await;
        }
    }

    async fn follow_and_claim(self) -> Result<(Group, Leader)> {
        let group = open(self.world, self.backend, self.sabotage).await?;
        let (position, node) = (self.root.borrow().position, identity(&self.root.borrow().node_id));
        let mut follower = group.follow(position, node).await?;
        loop {
            let previous_slot = follower.position().slot;
            follower.set_fitness(self.root.borrow().fitness);
            match follower.next().await {
                Ok(Some(record)) => {
                    if let RecordContent::Transactions(bodies) = record.content {
                        if record.position.slot > previous_slot + 1 {
                            self.note(Event::MultiSlotRecordApplied);
                        }
                        self.commit(bodies.iter().flat_map(|body| decode_ids(&body[..8])), Some(record.position));
                    }
                }
                Ok(None) if follower.may_claim() => {
                    let acknowledged = self.history.borrow().acknowledged;
                    let is_offered = follower.has_offer();
                    match follower.claim().await.inspect_err(|_| self.note(Event::ClaimVoid))? {
                        ClaimOutcome::Won(leader) => {
                            self.require(self.journal_len() >= acknowledged, Violation::AcknowledgedLost);
                            if is_offered {
                                self.note(Event::OfferAccepted);
                            }
                            return Ok((group, leader));
                        }
                        ClaimOutcome::Lost(unchanged) => follower = unchanged,
                    }
                    self.note(Event::ClaimLost);
                }
                Err(error) if !error.is_transient() => return Err(error),
                Ok(None) | Err(_) => follower.wait().await,
            }
        }
    }

    async fn rebuild(self) -> Result<()> {
        let group = open(self.world, self.backend, self.sabotage).await?;
        let checkpoint = group.checkpoint().await?.expect("a checkpoint, after being outrun");
        let mut file = Vec::new();
        group.download_checkpoint(&checkpoint, &mut file).await?;
        self.root.borrow_mut().transactions.clear();
        self.commit(decode_ids(&file), Some(checkpoint.position()));
        self.note(Event::Rebuilt);
        Ok(())
    }

    async fn lead(self, group: &Group, mut leader: Leader, job: &CheckpointJob) -> Result<()> {
        self.inspect(self.take_table(leader.epoch()).await);
        loop {
            self.world.sleep_ms(self.world.below(30)).await;
            match self.world.below(60) {
                0 => {
                    leader.release(None).await?;
                    self.note(Event::Released);
                    return Ok(());
                }
                1..=35 => self.publish(&mut leader).await?,
                36..=47 => {
                    let acknowledged = self.history.borrow().acknowledged;
                    if self.sabotage != Some(Sabotage::NoBarrier) {
                        leader.barrier().await?;
                    }
                    self.require(self.journal_len() >= acknowledged, Violation::StaleAnswer);
                }
                _ if leader.is_checkpoint_due() => match leader.begin_checkpoint().await {
                    Ok(ticket) => {
                        let file = self.root.borrow().transactions.iter().flat_map(|id| id.to_le_bytes()).collect();
                        job.set(Some((group.clone(), ticket, file)));
                    }
                    Err(error) if error.is_transient() => {}
                    Err(error) => return Err(error),
                },
                _ => {}
            }
            let fitness = self.root.borrow().fitness;
            if leader.heartbeat_due_in(fitness).is_zero() {
                leader.heartbeat(fitness).await?;
            }
        }
    }

    async fn publish(self, leader: &mut Leader) -> Result<()> {
        let mut bodies = vec![Vec::new(); 1 + self.world.below(5) as usize / 4];
        for body in &mut bodies {
            body.resize(if self.world.below(5) == 0 { 150 } else { 8 }, 0);
            self.world.fill_random(body);
        }
        let ids = bodies.iter().flat_map(|body| decode_ids(&body[..8]));
        if self.sabotage == Some(Sabotage::CommitBeforeAppend) {
            self.commit(ids, None);
            let position = leader.append(&bodies).await?;
            self.root.borrow_mut().position = position;
        } else {
            let position = leader.append(&bodies).await?;
            self.commit(ids, Some(position));
        }
        let history = &mut *self.history.borrow_mut();
        history.acknowledged = history.acknowledged.max(self.journal_len());
        Ok(())
    }

    async fn checkpoint(self, group: &Group, ticket: &CheckpointTicket, file: &[u8]) -> Result<()> {
        let uploaded = group.upload_checkpoint(ticket, file).await?;
        let checkpoint = group.commit_checkpoint(&uploaded).await?;
        self.world.sleep(SETTINGS.trim_delay).await;
        group.trim(&checkpoint).await?;
        self.note(Event::Trimmed);
        Ok(())
    }

    /// Takes over a table, with the epoch check of a real table commit.
    async fn take_table(self, epoch: u64) -> Result<()> {
        let is_ordered = self.sabotage != Some(Sabotage::UnorderedTableOwners);
        let owner = OwnerFencingToken { epoch: if is_ordered { epoch } else { 0 }, ..OwnerFencingToken::default() };
        let request = self.world.request(move |servers| {
            if OwnerFencingToken::permits_write(servers.table_owners.last().map(|(owner, _)| owner), Some(&owner)) {
                servers.table_owners.push((owner.clone(), epoch));
            }
        });
        request.await
    }

    /// Commits to the journal, which must remain a prefix of every longer journal.
    fn commit(self, ids: impl Iterator<Item = u64>, position: Option<LogPosition>) {
        let (root, history) = (&mut *self.root.borrow_mut(), &mut *self.history.borrow_mut());
        for id in ids {
            match history.transactions.get(root.transactions.len()) {
                None => history.transactions.push(id),
                Some(known) if *known == id => {}
                Some(_) => drop(history.violations.insert(Violation::Fork)),
            }
            root.transactions.push(id);
        }
        root.position = position.unwrap_or(root.position);
    }

    fn journal_len(self) -> usize {
        self.root.borrow().transactions.len()
    }

    fn inspect(self, outcome: Result<()>) {
        match outcome {
            Err(ReplicationError::Fenced { .. }) => self.note(Event::Fenced),
            Ok(()) | Err(ReplicationError::Outrun { .. }) => {}
            Err(error) => self.require(error.is_transient(), Violation::Stopped(error.to_string())),
        }
    }

    fn note(self, event: Event) {
        self.history.borrow_mut().events.insert(event);
    }

    fn require(self, condition: bool, otherwise: Violation) {
        if !condition {
            self.history.borrow_mut().violations.insert(otherwise);
        }
    }
}

fn decode_ids(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id))
}
