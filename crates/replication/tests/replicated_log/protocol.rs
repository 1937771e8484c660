//! Scripted scenarios, one rule each.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use streamcast_replication::ReplicationError::{
    Corrupt, Diverged, Fenced, GroupMismatch, InvalidBackend, JournalAhead, Outrun, UnsafeStore,
};
use streamcast_replication::{
    BucketSlotStore, Checkpoint, ClaimOutcome, Environment as _, Fitness, Follower, Group, Leader, LogPosition,
    RecordContent,
};
use uuid::Uuid;

use crate::stores::{Backend, Result, SETTINGS, flip_bit, identity, open};
use crate::world::World;

pub(crate) fn slot_name(slot: u64) -> String {
    format!("log/{slot:020}")
}

pub(crate) async fn read_all(follower: &mut Follower) -> Result<Vec<RecordContent>> {
    let mut records = Vec::new();
    while let Some(record) = follower.next().await? {
        records.push(record.content);
    }
    Ok(records)
}

async fn caught_up(group: &Group, after: LogPosition, node: &str) -> Result<Follower> {
    let mut follower = group.follow(after, identity(node)).await?;
    read_all(&mut follower).await?;
    Ok(follower)
}

async fn take_over(group: &Group, node: &str) -> Result<Leader> {
    match caught_up(group, LogPosition::START, node).await?.force_claim().await? {
        ClaimOutcome::Won(leader) => Ok(leader),
        ClaimOutcome::Lost(_) => panic!("an uncontested claim was lost"),
    }
}

async fn checkpoint(group: &Group, leader: &mut Leader, file: &[u8]) -> Result<Checkpoint> {
    let uploaded = group.upload_checkpoint(&leader.begin_checkpoint().await?, file).await?;
    let checkpoint = group.commit_checkpoint(&uploaded).await?;
    group.trim(&checkpoint).await?;
    Ok(checkpoint)
}

/// Runs a scenario on a new group that node `a` has claimed at slot 1.
fn scenario(backend: Backend, steps: impl AsyncFnOnce(&World, &Group, Leader) -> Result<()>) {
    let world = World::new(1);
    let outcome = world.run(async {
        let group = open(&world, backend, None).await?;
        steps(&world, &group, take_over(&group, "a").await?).await
    });
    outcome.expect("scenario");
}

fn random(world: &World, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    world.fill_random(&mut bytes);
    bytes.into()
}

fn names(world: &World, directory: &str) -> Vec<String> {
    world.state().servers.objects.keys().filter(|name| name.starts_with(directory)).cloned().collect()
}

#[test]
fn records_of_every_kind_and_size_are_read_back() {
    scenario(Backend::Bucket, async |world, _, mut leader| {
        let bodies = vec![Bytes::new(), random(world, 1000), Bytes::from(vec![7; 100_000])];
        let end = leader.append(&bodies).await?.slot;
        assert!((17..25).contains(&end), "compressed, then split: {end}");
        leader.heartbeat(Fitness::Healthy).await?;
        leader.append_gap().await?;
        leader.begin_checkpoint().await?;
        leader.append(&[b"secret row"]).await?;
        leader.release(Some("b".to_owned())).await?;
        let expected = [
            RecordContent::Claim(identity("a")),
            RecordContent::Transactions(bodies),
            RecordContent::Heartbeat,
            RecordContent::Gap,
            RecordContent::Checkpoint,
            RecordContent::Transactions(vec![Bytes::from_static(b"secret row")]),
            RecordContent::Release { successor: Some("b".to_owned()) },
        ];
        let other = open(world, Backend::Bucket, None).await?;
        assert_eq!(read_all(&mut other.follow(LogPosition::START, identity("b")).await?).await?, expected);
        assert!(world.state().servers.objects.values().all(|bytes| bytes.windows(6).all(|it| it != b"secret")));
        Ok(())
    });
}

#[test]
fn a_claim_waits_for_silence_unless_the_log_is_own_or_released() {
    scenario(Backend::Bucket, async |world, group, leader| {
        assert!(!group.follow(leader.position(), identity("a")).await?.may_claim(), "not yet at the end");
        assert!(caught_up(group, leader.position(), "a").await?.may_claim());
        let follower = caught_up(group, leader.position(), "b").await?;
        let ClaimOutcome::Lost(mut follower) = follower.claim().await? else { panic!("claimed without waiting") };

        world.sleep(SETTINGS.claim_after).await;
        assert!(!follower.may_claim(), "time without reads is not silence");
        world.state().fault_rate = 1000;
        while follower.next().await.is_ok() {}
        world.state().fault_rate = 0;
        assert!(follower.next().await?.is_none() && !follower.may_claim(), "an error restarts the timer");
        world.sleep(SETTINGS.claim_after).await;
        assert!(follower.next().await?.is_none() && follower.may_claim());

        leader.release(Some("c".to_owned())).await?;
        let released = caught_up(group, LogPosition::START, "b").await?;
        assert!(!released.may_claim());
        assert!(caught_up(group, LogPosition::START, "c").await?.may_claim());
        assert!(caught_up(group, released.position(), "c").await?.may_claim());
        Ok(())
    });
}

#[test]
fn only_a_fitter_node_may_accept_an_offer() {
    use Fitness::{Broken, Full, Healthy, LowOnSpace};
    scenario(Backend::Bucket, async |world, group, mut leader| {
        for offered in [Broken, Full, LowOnSpace, Healthy] {
            assert!(leader.heartbeat_due_in(offered).is_zero());
            leader.heartbeat(offered).await?;
            let mut follower = caught_up(group, LogPosition::START, "b").await?;
            world.sleep(SETTINGS.heartbeat_interval).await;
            follower.next().await?;
            for fitness in [Broken, Full, LowOnSpace, Healthy] {
                follower.set_fitness(fitness);
                assert_eq!(follower.may_claim(), fitness > offered, "{fitness:?} after {offered:?}");
            }
        }
        Ok(())
    });
}

#[test]
fn a_broken_leader_falls_silent_and_keeps_the_log_until_it_is_claimed() {
    for backend in [Backend::Bucket, Backend::Etcd] {
        scenario(backend, async |world, group, mut leader| {
            for _ in 0..3 {
                leader.heartbeat(Fitness::Broken).await?;
            }
            assert_eq!(leader.position().slot, 2);
            leader.append(&[b"the disk is back"]).await?;
            let mut follower = caught_up(group, LogPosition::START, "b").await?;
            assert!(!follower.may_claim());

            leader.heartbeat(Fitness::Broken).await?;
            read_all(&mut follower).await?;
            world.sleep(2 * SETTINGS.claim_after).await;
            follower.next().await?;
            follower.set_fitness(Fitness::Broken);
            assert!(!follower.may_claim());
            follower.set_fitness(Fitness::Healthy);
            assert!(matches!(follower.claim().await?, ClaimOutcome::Won(_)));
            assert!(matches!(leader.heartbeat(Fitness::Broken).await, Err(Fenced { .. })));
            Ok(())
        });
    }
}

#[test]
fn a_barrier_tells_the_appends_of_its_leader_from_a_claim() {
    for backend in [Backend::Bucket, Backend::Etcd] {
        scenario(backend, async |_, group, mut leader| {
            let overtaken = leader.barrier();
            leader.append(&[b"rows"]).await?;
            overtaken.await?;
            leader.barrier().await?;
            take_over(group, "b").await?;
            assert!(matches!(leader.barrier().await, Err(Fenced { .. })));
            checkpoint(group, &mut take_over(group, "c").await?, b"").await?;
            assert!(matches!(leader.barrier().await, Err(Fenced { .. })), "after a trim");
            Ok(())
        });
    }
}

#[test]
fn a_claim_discards_an_unfinished_record_and_a_dropped_append_fences() {
    let world = World::new(1);
    let group = world.run(open(&world, Backend::Bucket, None)).unwrap();
    let mut old = world.run(take_over(&group, "a")).unwrap();
    assert!(world.run_for(40, old.append(&[random(&world, 10_000)])).is_none());
    assert!(names(&world, "log/").len() > 2);
    assert!(matches!(world.run(old.barrier()), Err(Fenced { .. })));
    world.run(world.sleep_ms(10));
    let records = world.run(async {
        take_over(&group, "b").await?.append(&[b"x"]).await?;
        read_all(&mut group.follow(LogPosition::START, identity("c")).await?).await
    });
    let expected = [RecordContent::Claim(identity("b")), RecordContent::Transactions(vec!["x".into()])];
    assert_eq!(records.unwrap()[1..], expected);
}

#[test]
fn a_damaged_or_missing_slot_stops_the_follower_before_it() {
    scenario(Backend::Bucket, async |world, group, mut leader| {
        let before = leader.position();
        leader.append(&[b"one"]).await?;
        leader.heartbeat(Fitness::Healthy).await?;
        leader.heartbeat(Fitness::Healthy).await?;
        for slot in [2, 3] {
            let original = world.state().servers.objects[&slot_name(slot)].clone();
            let damaged = (0..original.len()).map(|index| Some(flip_bit(&original, index)));
            for replacement in damaged.chain([Some(original.slice(..50)), None]) {
                world.state().servers.objects.remove(&slot_name(slot));
                world.state().servers.objects.extend(replacement.map(|bytes| (slot_name(slot), bytes)));
                let mut follower = group.follow(before, identity("b")).await?;
                for _ in 0..2 {
                    assert!(matches!(read_all(&mut follower).await, Err(Corrupt { .. })));
                    assert!(follower.position().slot == slot - 1 && !follower.may_claim());
                }
            }
            world.state().servers.objects.insert(slot_name(slot), original);
        }
        Ok(())
    });
}

#[test]
fn a_damaged_replica_is_left_for_another() {
    scenario(Backend::Etcd, async |world, _, mut leader| {
        let position = leader.append(&[b"one"]).await?;
        world.state().servers.damaged_etcd_slot = Some(position.slot);
        for start in [LogPosition::START, position] {
            let group = open(world, Backend::Etcd, None).await?;
            assert_eq!(caught_up(&group, start, "b").await?.position(), position);
        }
        Ok(())
    });
}

#[test]
fn a_rolled_back_log_is_detected() {
    scenario(Backend::Bucket, async |world, group, mut leader| {
        let position = leader.append(&[b"one"]).await?;
        let mut running = caught_up(group, position, "c").await?;
        world.state().servers.objects.remove(&slot_name(2));
        assert!(matches!(group.follow(position, identity("a")).await, Err(JournalAhead { slot: 2 })));
        take_over(group, "b").await?.heartbeat(Fitness::Healthy).await?;
        assert!(matches!(group.follow(position, identity("a")).await, Err(Diverged { slot: 2 })));
        assert!(matches!(running.next().await, Err(Diverged { slot: 2 })));
        Ok(())
    });
}

#[test]
fn trimming_keeps_claims_and_the_marker_and_deletes_old_keys() {
    scenario(Backend::Bucket, async |world, group, mut old| {
        let early = old.append(&[b"one"]).await?;
        let mut leader = take_over(group, "b").await?;
        let last = leader.append(&[b"two"]).await?;
        let first = checkpoint(group, &mut leader, b"first").await?;
        let second = checkpoint(group, &mut leader, b"second").await?;
        assert_eq!(names(world, "log/"), [1, 3, 6].map(slot_name));
        assert_eq!(names(world, "keys/"), [format!("keys/{:020}", 3)]);
        assert_eq!(names(world, "checkpoints/").len(), 1);

        assert!(matches!(old.barrier().await, Err(Fenced { epoch: 1, slot: 3 })));
        assert!(matches!(old.heartbeat(Fitness::Healthy).await, Err(Fenced { epoch: 1, slot: 3 })));
        assert!(matches!(group.download_checkpoint(&first, Vec::new()).await, Err(Outrun { .. })));
        for behind in [LogPosition::START, early] {
            assert!(matches!(group.follow(behind, identity("a")).await, Err(Outrun { floor: 6, .. })));
        }
        // A journal that has every transaction needs no rebuild, although its slot is gone.
        let follower = caught_up(group, last, "a").await?;
        assert_eq!((follower.position(), follower.leader()), (second.position(), Some(&identity("b"))));
        Ok(())
    });
}

#[test]
fn a_deposed_leader_that_races_with_key_deletion_is_fenced() {
    let world = World::new(1);
    let mut old = world.run(async { take_over(&open(&world, Backend::Bucket, None).await?, "a").await }).unwrap();
    let group = world.run(open(&world, Backend::Bucket, None)).unwrap();
    let mut leader = world.run(take_over(&group, "b")).unwrap();
    world.run(checkpoint(&group, &mut leader, b"")).unwrap();
    let outcome = {
        // The write of key 2 conflicts. That key is deleted before the old leader reads it.
        let mut paused = std::pin::pin!(old.begin_checkpoint());
        assert!(world.poll(paused.as_mut()).is_err());
        world.run(world.sleep_ms(10));
        world.state().servers.objects.retain(|name, _| !name.starts_with("keys/"));
        world.run(paused)
    };
    assert!(outcome.is_err_and(|error| error.is_transient()));
    assert!(matches!(world.run(old.begin_checkpoint()), Err(Fenced { .. })));
}

#[test]
fn a_long_etcd_log_is_trimmed_in_steps() {
    let world = World::new(1);
    let group = world.run(open(&world, Backend::Etcd, None)).unwrap();
    let mut leader = world.run(take_over(&group, "a")).unwrap();
    let slots = || world.state().servers.etcd_slots.len();
    // The second trim must first find where the log begins.
    for _ in 0..2 {
        for _ in 0..7000 {
            world.run(leader.barrier()).unwrap();
        }
        let ticket = world.run(leader.begin_checkpoint()).unwrap();
        let uploaded = world.run(group.upload_checkpoint(&ticket, &b""[..])).unwrap();
        let checkpoint = world.run(group.commit_checkpoint(&uploaded)).unwrap();
        let mut trim = std::pin::pin!(group.trim(&checkpoint));
        let mut before = slots();
        while let Err(wake_ms) = world.poll(trim.as_mut()) {
            world.advance_to(wake_ms);
            assert!(before - slots() <= 2048, "from {before} to {}", slots());
            before = slots();
        }
        assert_eq!(slots(), 2, "the claim and the marker");
    }
}

#[test]
fn the_floor_only_moves_forward() {
    scenario(Backend::Bucket, async |_, group, mut leader| {
        let earlier = group.upload_checkpoint(&leader.begin_checkpoint().await?, &b"earlier"[..]).await?;
        let later = checkpoint(group, &mut leader, b"later").await?;
        assert_eq!(group.commit_checkpoint(&earlier).await?.position(), later.position());
        assert_eq!(group.checkpoint().await?.unwrap().position(), later.position());
        Ok(())
    });
}

#[test]
fn checkpoint_files_are_read_back_and_verified() {
    scenario(Backend::Bucket, async |world, group, mut leader| {
        for length in [0, 4 << 20, (4 << 20) + 1] {
            let (file, mut copy) = (vec![length as u8; length], Vec::new());
            let checkpoint = checkpoint(group, &mut leader, &file).await?;
            group.download_checkpoint(&checkpoint, &mut copy).await?;
            assert!(copy == file && checkpoint.size_bytes() == length as u64);
        }
        let (checkpoint, parts) = (group.checkpoint().await?.unwrap(), names(world, "checkpoints/"));
        let last_part = world.state().servers.objects[&parts[1]].clone();
        world.state().servers.objects.insert(parts[0].clone(), last_part);
        assert!(matches!(group.download_checkpoint(&checkpoint, Vec::new()).await, Err(Corrupt { .. })));
        Ok(())
    });
}

#[test]
fn a_checkpoint_is_due_by_age_or_size() {
    scenario(Backend::Bucket, async |world, group, mut leader| {
        checkpoint(group, &mut leader, b"").await?;
        assert!(leader.log_bytes() == 0 && !leader.is_checkpoint_due());
        leader.append(&[random(world, 750)]).await?;
        assert!(leader.log_bytes() > SETTINGS.checkpoint_min_bytes && leader.is_checkpoint_due());
        checkpoint(group, &mut leader, &[0; 10_000]).await?;
        leader.append(&[random(world, 750)]).await?;
        assert!(!leader.is_checkpoint_due(), "the log is smaller than the checkpoint");
        assert!(!leader.heartbeat_due_in(Fitness::Healthy).is_zero() && group.since_last_answer() == Duration::ZERO);
        world.sleep(SETTINGS.checkpoint_interval).await;
        assert!(leader.is_checkpoint_due() && leader.heartbeat_due_in(Fitness::Healthy).is_zero());
        assert_eq!(group.since_last_answer(), SETTINGS.checkpoint_interval);
        Ok(())
    });
}

#[test]
fn opening_checks_the_store_the_group_and_the_backend() {
    let world = World::new(1);
    let open_expecting = |expected| {
        let shared = Arc::new(world.clone());
        let slots = BucketSlotStore::new(shared.clone());
        world.run(Group::open_with(shared.clone(), "bucket", |_| Ok(slots), shared, SETTINGS, expected))
    };
    assert!(matches!(open_expecting(Some(Uuid::max())), Err(GroupMismatch { found: None, .. })));
    world.state().servers.ignores_conditions = true;
    assert!(matches!(open_expecting(None), Err(UnsafeStore { winners: 4, .. })));
    assert!(names(&world, "").is_empty());

    world.state().servers.ignores_conditions = false;
    let id = open_expecting(None).unwrap().id();
    assert_eq!(open_expecting(Some(id)).unwrap().id(), id);
    assert!(matches!(open_expecting(Some(Uuid::max())), Err(GroupMismatch { found: Some(_), .. })));
    assert!(matches!(world.run(open(&world, Backend::Etcd, None)), Err(InvalidBackend { .. })));
}
