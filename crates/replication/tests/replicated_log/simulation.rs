//! Seeded, deterministic simulation of three nodes that are paused, crashed, wiped and made unfit, on an unreliable
//! network.
//!
//! `STREAMCAST_SIMULATION_SEEDS` sets the number of seeds per backend.

use std::cell::RefCell;
use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use streamcast_replication::Fitness;

use crate::node::{DataRoot, Event, History, Node, Violation};
use crate::stores::{Backend, Sabotage, open};
use crate::world::World;

const NODES: usize = 3;
const DURATION_MS: u64 = 4_000;
const DEFAULT_SEEDS: u64 = 500;
/// Number of seeds within which each sabotage must be found.
const SABOTAGE_SEEDS: u64 = 2_000;

fn simulate(seed: u64, backend: Backend, sabotage: Option<Sabotage>) -> History {
    let (world, history) = (World::new(seed), RefCell::new(History::default()));
    world.run(open(&world, backend, sabotage)).expect("a new group");
    let fault_rate = [0, 10, 40, 120][world.below(4) as usize];
    world.state().fault_rate = fault_rate;
    let new_root = || DataRoot::new(world.below(u64::MAX));
    let roots: [_; NODES] = std::array::from_fn(|_| RefCell::new(new_root()));
    let node = |index: usize| Node { world: &world, backend, sabotage, history: &history, root: &roots[index] };
    let start = |index| -> LocalBoxFuture<'_, ()> { Box::pin(node(index).run()) };
    let mut processes: [_; NODES] = std::array::from_fn(start);

    let (mut wake_ms, mut fault_ms) = ([0; NODES], 0);
    while world.now_ms() < DURATION_MS {
        let index = (0..NODES).min_by_key(|index| wake_ms[*index]).expect("nodes");
        if wake_ms[index] < fault_ms {
            world.advance_to(wake_ms[index]);
            wake_ms[index] = world.poll(processes[index].as_mut()).expect_err("a process never ends");
            continue;
        }
        world.advance_to(fault_ms);
        let (victim, fault, now_ms) = (world.below(NODES as u64) as usize, world.below(8), world.now_ms());
        if fault < 2 {
            processes[victim] = start(victim);
            wake_ms[victim] = now_ms + world.below(300);
            if fault == 0 {
                roots[victim].replace(new_root());
            }
        } else {
            wake_ms[victim] = wake_ms[victim].max(now_ms + world.below(if fault < 5 { 500 } else { 2_000 }));
        }
        let fitness = [Fitness::Broken, Fitness::Full, Fitness::LowOnSpace, Fitness::CutOff]
            .get(world.below(12) as usize)
            .copied();
        roots[world.below(NODES as u64) as usize].borrow_mut().fitness = fitness.unwrap_or(Fitness::Healthy);
        fault_ms = now_ms + world.below(600);
    }
    drop(processes);

    // All nodes are lost. A new one must recover everything that was acknowledged.
    world.state().fault_rate = 0;
    roots[0].replace(new_root());
    let is_stuck = world.run_for(10_000, node(0).become_leader()).is_none();
    let is_table_ordered = world.state().servers.table_owners.is_sorted_by_key(|(_, epoch)| *epoch);
    let mut history = history.take();
    history.violations.extend(is_stuck.then_some(Violation::Stuck));
    history.violations.extend((!is_table_ordered).then_some(Violation::TableTakenBack));
    history
}

/// The number of seeds to run on each backend.
pub(crate) fn seeds(default: u64) -> u64 {
    std::env::var("STREAMCAST_SIMULATION_SEEDS").map_or(default, |seeds| seeds.parse().expect("a number"))
}

fn check_invariants(backend: Backend, impossible: &[Event]) {
    let seeds = seeds(DEFAULT_SEEDS);
    let (mut events, mut acknowledged) = (BTreeSet::new(), 0);
    for seed in 0..seeds {
        let history = simulate(seed, backend, None);
        assert!(history.violations.is_empty(), "seed {seed}: {:?}", history.violations);
        events.extend(history.events);
        acknowledged += history.acknowledged as u64;
    }
    assert_eq!(events.len() + impossible.len(), Event::Trimmed as usize + 1, "{events:?} occurred");
    assert!(acknowledged > 20 * seeds, "only {acknowledged} transactions were acknowledged");
}

fn assert_found(sabotage: Sabotage, expected: &Violation) {
    let is_found = |seed| simulate(seed, Backend::Bucket, Some(sabotage)).violations.contains(expected);
    assert!((0..SABOTAGE_SEEDS).any(is_found), "{sabotage:?} did not cause {expected:?}");
}

#[test]
fn invariants_hold_on_a_bucket() {
    check_invariants(Backend::Bucket, &[]);
}

#[test]
fn invariants_hold_on_etcd() {
    check_invariants(Backend::Etcd, &[Event::ClaimVoid]);
}

#[test]
fn same_seed_gives_the_same_history() {
    assert_eq!(simulate(7, Backend::Bucket, None), simulate(7, Backend::Bucket, None));
}

#[test]
fn committing_before_the_append_forks() {
    assert_found(Sabotage::CommitBeforeAppend, &Violation::Fork);
}

#[test]
fn deleting_claims_forks() {
    assert_found(Sabotage::DeleteClaims, &Violation::Fork);
}

#[test]
fn deleting_the_slot_at_the_floor_prevents_recovery() {
    assert_found(Sabotage::DeleteFloorSlot, &Violation::Stuck);
}

#[test]
fn claiming_without_the_floor_check_forks() {
    assert_found(Sabotage::NoFloorCheck, &Violation::Fork);
}

#[test]
fn answering_without_a_barrier_is_stale() {
    assert_found(Sabotage::NoBarrier, &Violation::StaleAnswer);
}

#[test]
fn unordered_owners_take_a_table_back() {
    assert_found(Sabotage::UnorderedTableOwners, &Violation::TableTakenBack);
}
