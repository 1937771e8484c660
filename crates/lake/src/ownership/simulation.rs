//! Seeded, deterministic simulation of two machines that share one stream.
//!
//! The machines run the ownership protocol against an in-memory object store that fails requests, loses answers and
//! delivers writes late. Their operations interleave at every request. They crash, restore the stream from its table,
//! and restore old backups of either machine. A model of the journal and the table replaces the real ones.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use futures_util::future::LocalBoxFuture;
use streamcast_store::StoreError;
use streamcast_table::OwnerFencingToken;

use super::protocol::{LocalClaim, OwnershipStore, RESTORE_OFFSET_GAP, Takeover, unrecorded_gap};
use super::record::{OwnershipRecord, OwnershipState};
use crate::metadata::MetadataError;

thread_local! {
    /// Removes the epoch comparison from [`OwnershipRecord::fences`].
    pub(super) static SKIPS_EPOCH_CHECK: Cell<bool> = const { Cell::new(false) };
}

const SEEDS: u64 = 10_000;
const STEPS: usize = 120;
const STREAM: &str = "t";

/// The durable state of a data root.
#[derive(Clone)]
struct Disk {
    owner: OwnerFencingToken,
    end: i64,
    published_end: i64,
    released_end: Option<i64>,
    unverified_end: Option<i64>,
    created_us: i64,
}

#[derive(Default)]
struct Machine {
    /// Identity of the current data root.
    this: OwnerFencingToken,
    disk: Option<Disk>,
    is_serving: bool,
    /// Holder in the record when this machine last read or wrote it.
    seen_holder: String,
}

#[derive(Debug, PartialEq, Eq, Hash, Clone, Copy)]
enum Violation {
    OffsetAssignedTwice,
    TwoWriters,
}

/// Events that a useful set of seeds must contain.
#[derive(Debug, PartialEq, Eq, Hash, Clone, Copy)]
enum Event {
    RestoredWithoutGap,
    RestoredWithGap,
    CopyAdopted,
    SkippedWhileUnreachable,
    Fenced,
    FoundStale,
    LateWriteApplied,
}

#[derive(Default)]
struct World {
    random: u64,
    now_us: i64,
    record: Option<OwnershipRecord>,
    late_writes: Vec<(Option<OwnershipRecord>, OwnershipRecord)>,
    table_owner: Option<OwnerFencingToken>,
    table_end: i64,
    machines: [Machine; 2],
    backups: Vec<Disk>,
    roots: u32,
    acknowledged: HashSet<i64>,
    events: HashSet<Event>,
    violations: HashSet<Violation>,
}

impl World {
    /// Returns a number below `bound` (SplitMix64).
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    /// Replaces a machine's data root with a new one that has the content `disk`.
    fn new_root(&mut self, index: usize, disk: Option<Disk>) {
        self.roots += 1;
        let this = OwnerFencingToken { holder: self.roots.to_string(), host: index.to_string(), ..Default::default() };
        self.machines[index] = Machine { this, disk, ..Machine::default() };
    }

    fn swap(&mut self, expected: Option<&OwnershipRecord>, new: &OwnershipRecord) -> bool {
        if self.record.as_ref() != expected {
            return false;
        }
        if expected.is_some_and(|old| old.owner.holder != new.owner.holder && old.owner.epoch >= new.owner.epoch) {
            self.violations.insert(Violation::TwoWriters);
        }
        self.record = Some(new.clone());
        true
    }

    /// Commits to the table, subject to the same epoch check as a real commit.
    fn commit(&mut self, owner: &OwnerFencingToken, end: i64) -> bool {
        let is_permitted = OwnerFencingToken::permits_write(self.table_owner.as_ref(), Some(owner));
        if is_permitted {
            if self.table_owner.as_ref().is_some_and(|old| old.holder != owner.holder && old.epoch >= owner.epoch) {
                self.violations.insert(Violation::TwoWriters);
            }
            (self.table_owner, self.table_end) = (Some(owner.clone()), self.table_end.max(end));
        }
        is_permitted
    }
}

/// One machine's access to the world.
#[derive(Clone, Copy)]
struct Process<'a> {
    world: &'a RefCell<World>,
    index: usize,
}

/// Lets the scheduler run the other machine, or crash this one.
async fn pause() {
    let mut has_paused = false;
    poll_fn(|_| if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

fn unavailable() -> MetadataError {
    StoreError::Unavailable { action: "reach", uri: String::new(), reason: String::new() }.into()
}

impl OwnershipStore for Process<'_> {
    async fn read(&self) -> Result<Option<OwnershipRecord>, MetadataError> {
        pause().await;
        let world = &mut *self.world.borrow_mut();
        if world.below(8) == 0 {
            return Err(unavailable());
        }
        world.machines[self.index].seen_holder = world.record.iter().map(|it| it.owner.holder.as_str()).collect();
        Ok(world.record.clone())
    }

    async fn swap(&self, expected: Option<&OwnershipRecord>, new: &OwnershipRecord) -> Result<bool, MetadataError> {
        pause().await;
        let result = {
            let world = &mut *self.world.borrow_mut();
            match world.below(10) {
                0 => Err(unavailable()),
                1 => {
                    world.swap(expected, new);
                    Err(unavailable())
                }
                2 => {
                    world.late_writes.push((expected.cloned(), new.clone()));
                    Err(unavailable())
                }
                _ => {
                    world.machines[self.index].seen_holder.clone_from(&new.owner.holder);
                    Ok(world.swap(expected, new))
                }
            }
        };
        pause().await;
        result
    }
}

impl Process<'_> {
    fn machine<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(&mut self.world.borrow_mut().machines[self.index])
    }

    fn disk<T>(&self, work: impl FnOnce(&mut Disk) -> T) -> T {
        // panics: never, only `restore` runs on a machine without the stream
        self.machine(|machine| work(machine.disk.as_mut().expect("the machine has the stream")))
    }

    fn note(&self, event: Event) {
        self.world.borrow_mut().events.insert(event);
    }

    fn claim(&self) -> (LocalClaim, OwnerFencingToken) {
        let this = self.machine(|machine| machine.this.clone());
        let claim = self.disk(|disk| LocalClaim {
            stream: STREAM.to_owned(),
            stream_id: STREAM.to_owned(),
            owner: disk.owner.clone(),
            end: disk.unverified_end.unwrap_or(disk.end),
            is_copy: disk.owner.holder != this.holder,
            may_be_released: disk.released_end == Some(disk.end),
            is_external: true,
        });
        (claim, this)
    }

    fn gap(&self) -> i64 {
        let created_us = self.disk(|disk| disk.created_us);
        unrecorded_gap(created_us, self.world.borrow().now_us)
    }

    /// Checks the record, and stops serving if the stream is lost. Returns `None` if the record is unreachable.
    async fn check(self) -> Option<bool> {
        let (claim, this) = self.claim();
        match claim.confirm(&self, &this).await {
            Ok(()) => {
                if self.machine(|machine| machine.seen_holder != this.holder) {
                    self.world.borrow_mut().violations.insert(Violation::TwoWriters);
                }
                self.disk(|disk| (disk.released_end, disk.unverified_end) = (None, None));
                return Some(true);
            }
            Err(MetadataError::Fenced { .. }) => self.note(Event::Fenced),
            Err(MetadataError::Stale { .. }) => self.note(Event::FoundStale),
            Err(_) => return None,
        }
        self.machine(|machine| machine.is_serving = false);
        Some(false)
    }

    /// Starts the broker, with the steps of `claim_streams`.
    async fn start(self, force: bool) {
        let (claim, this) = self.claim();
        if claim.is_copy {
            let claim = LocalClaim { end: self.disk(|disk| disk.end), ..claim };
            let adopted = claim.adopt_copy(&self, &this, self.gap(), force).await;
            if matches!(adopted, Err(MetadataError::Stale { .. })) {
                self.note(Event::FoundStale);
            }
            let Ok((owner, end)) = adopted else { return };
            self.disk(|disk| disk.end = end);
            pause().await;
            self.disk(|disk| (disk.owner, disk.released_end, disk.unverified_end) = (owner, Some(end), None));
            self.note(Event::CopyAdopted);
        }
        if self.claim().0.may_be_released {
            match self.check().await {
                Some(true) => {}
                Some(false) => return,
                None => {
                    let gap = self.gap();
                    self.disk(|disk| {
                        disk.unverified_end.get_or_insert(disk.end);
                        disk.end += gap;
                    });
                    self.note(Event::SkippedWhileUnreachable);
                }
            }
        }
        self.machine(|machine| machine.is_serving = true);
    }

    fn append(self) {
        let offset = self.disk(|disk| {
            disk.end += 1;
            disk.end - 1
        });
        let world = &mut *self.world.borrow_mut();
        if !world.acknowledged.insert(offset) {
            world.violations.insert(Violation::OffsetAssignedTwice);
        }
    }

    async fn publish(self) {
        if self.disk(|disk| disk.unverified_end.is_some()) && self.check().await != Some(true) {
            return;
        }
        let (owner, end) = self.disk(|disk| (disk.owner.clone(), disk.end));
        pause().await;
        if self.world.borrow_mut().commit(&owner, end) {
            self.disk(|disk| disk.published_end = end);
        }
    }

    async fn stop(self) {
        self.machine(|machine| machine.is_serving = false);
        self.publish().await;
        if self.disk(|disk| disk.published_end == disk.end && disk.unverified_end.is_none()) {
            self.disk(|disk| disk.released_end = Some(disk.end));
            let (claim, this) = self.claim();
            let _unreleased = claim.release(&self, &this).await;
        }
    }

    /// Restores the stream from its table, with the steps of `restore_stream`.
    async fn restore(self, force: bool) {
        let Ok(record) = self.read().await else { return };
        pause().await;
        let (this, known_end) = (self.machine(|machine| machine.this.clone()), self.world.borrow().table_end);
        let (gap, state) = (RESTORE_OFFSET_GAP, OwnershipState::Released);
        let (stream, stream_id, trusts_release) = (STREAM, STREAM, true);
        let takeover = Takeover { stream, stream_id, known_epoch: 1, known_end, gap, trusts_release, force, state };
        let Ok(taken) = takeover.commit(&self, &this, record.as_ref()).await else { return };
        let (end, created_us) = (taken.issued_through + 1, self.world.borrow().now_us);
        if self.world.borrow_mut().commit(&taken.owner, end) {
            pause().await;
            self.note(if end == known_end { Event::RestoredWithoutGap } else { Event::RestoredWithGap });
            let (owner, released_end) = (taken.owner, Some(end));
            let disk = Disk { owner, end, published_end: end, released_end, unverified_end: None, created_us };
            self.machine(|machine| machine.disk = Some(disk));
        }
    }

    /// Runs one operation that the machine's state allows.
    async fn act(self) {
        let choice = self.world.borrow_mut().below(12);
        let (disk, is_serving) = self.machine(|machine| (machine.disk.clone(), machine.is_serving));
        match (disk, is_serving, choice) {
            (Some(disk), _, 0) => self.world.borrow_mut().backups.push(disk),
            (_, true, 1..=6) => self.append(),
            (_, true, 7) => self.publish().await,
            (_, true, 8..=9) => drop(self.check().await),
            (_, true, _) => self.stop().await,
            (_, false, 1..=2) => {
                let world = &mut *self.world.borrow_mut();
                let chosen = world.below(world.backups.len().min(3) + 1);
                let backup = world.backups.iter().rev().nth(chosen).cloned();
                world.new_root(self.index, backup);
            }
            (Some(_), false, _) => self.start(choice == 3).await,
            (None, false, _) => self.restore(choice < 6).await,
        }
    }
}

fn simulate(seed: u64) -> World {
    let mut world = World { random: seed, now_us: 1, table_end: 1, ..World::default() };
    world.new_root(1, None);
    world.new_root(0, None);
    let owner = OwnerFencingToken { epoch: 1, ..world.machines[0].this.clone() };
    world.record = Some(OwnershipRecord::after(None, (STREAM, &owner), 0, OwnershipState::Active));
    world.machines[0].disk =
        Some(Disk { owner, end: 1, published_end: 1, released_end: None, unverified_end: None, created_us: 1 });
    let world = RefCell::new(world);
    let mut running: [Option<LocalBoxFuture<'_, ()>>; 2] = [None, None];
    for _ in 0..STEPS {
        let (index, choice) = {
            let world = &mut *world.borrow_mut();
            world.now_us += 1_000 + world.below(60_000_000) as i64;
            if world.below(12) == 0
                && let Some((expected, new)) = world.late_writes.pop()
                && world.swap(expected.as_ref(), &new)
            {
                world.events.insert(Event::LateWriteApplied);
            }
            (world.below(2), world.below(25))
        };
        if choice == 0 {
            // A crash.
            running[index] = None;
            world.borrow_mut().machines[index].is_serving = false;
            continue;
        }
        let operation = running[index].get_or_insert_with(|| Box::pin(Process { world: &world, index }.act()));
        if operation.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            running[index] = None;
        }
    }
    drop(running);
    world.into_inner()
}

#[test]
fn one_writer_at_a_time_and_no_offset_twice() {
    let (mut events, mut rows) = (HashSet::new(), 0);
    for seed in 0..SEEDS {
        let world = simulate(seed);
        assert!(world.violations.is_empty(), "seed {seed}: {:?}", world.violations);
        events.extend(world.events);
        rows += world.acknowledged.len() as u64;
    }
    assert_eq!(events.len(), Event::LateWriteApplied as usize + 1, "only {events:?} occurred");
    assert!(rows > 5 * SEEDS, "only {rows} rows were acknowledged");
}

#[test]
fn same_seed_gives_the_same_history() {
    let (one, other) = (simulate(7), simulate(7));
    assert_eq!((one.record, one.acknowledged), (other.record, other.acknowledged));
}

#[test]
fn both_invariants_fail_without_the_epoch_check() {
    SKIPS_EPOCH_CHECK.set(true);
    let mut found = HashSet::new();
    let has_both = (0..SEEDS).any(|seed| {
        found.extend(simulate(seed).violations);
        found.len() == 2
    });
    SKIPS_EPOCH_CHECK.set(false);
    assert!(has_both, "found only {found:?}");
}
