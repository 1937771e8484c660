//! The bounds on memory for messages that come in and pages that go out.

use std::os::unix::net::UnixStream;

use super::*;
use crate::chunk::Chunk;
use crate::engine::Settings;

const MIB: usize = 1 << 20;
const READ: usize = 64 << 10;

/// Room for eight messages, and turns for two.
fn engine() -> Engine<()> {
    Engine::new(Settings { max_shard_buffer_bytes: 8 << 20, ..Settings::default() }).unwrap()
}

/// A connection of which so many bytes of a message were read.
fn holds(engine: &mut Engine<()>, bytes: usize) -> ConnId {
    let id = engine.insert(UnixStream::pair().unwrap().0.into());
    engine.limit_messages(id, MIB);
    let conn = engine.conn_mut(id).unwrap();
    conn.phase = Phase::Open;
    conn.inbound.keep(&vec![0; bytes]);
    engine.start_keepalive(id);
    engine.count_incoming(id);
    id
}

fn finish(engine: &mut Engine<()>, id: ConnId) {
    let message = engine.conn_mut(id).unwrap().inbound.take_pending();
    engine.passed_on(id, message.len());
    engine.count_incoming(id);
}

/// So many that are near the end of their messages and have more to be read, in the order in which they came to wait.
fn waiting(engine: &mut Engine<()>, count: usize) -> Vec<ConnId> {
    let ids: Vec<_> = (0..count).map(|_| holds(engine, MIB)).collect();
    assert!(ids.iter().all(|id| engine.may_read(*id, READ).is_none()));
    ids
}

fn given_turns(engine: &mut Engine<()>) -> Vec<ConnId> {
    engine.give_turns();
    std::mem::take(&mut engine.woken)
}

fn pass(engine: &mut Engine<()>, seconds: u32) {
    (0..seconds).for_each(|_| engine.tick(engine.now_s() + 1));
}

#[test]
fn small_messages_never_wait_and_large_ones_only_beyond_the_bound() {
    let mut engine = engine();
    let small = holds(&mut engine, SMALL_BYTES);
    let large: Vec<_> = (0..7).map(|_| holds(&mut engine, MIB)).collect();
    assert_eq!([small, large[0]].map(|id| engine.may_read(id, READ)), [Some(READ); 2]);
    holds(&mut engine, MIB);
    assert_eq!([small, large[0]].map(|id| engine.may_read(id, READ)), [Some(SMALL_BYTES), None]);
}

#[test]
fn turns_go_in_order_until_there_is_room_for_all() {
    let mut engine = engine();
    let ids = waiting(&mut engine, 11);
    assert_eq!(given_turns(&mut engine), ids[..2]);
    assert_eq!(engine.may_read(ids[0], READ), Some(SMALL_BYTES));
    assert_eq!(given_turns(&mut engine), []);
    finish(&mut engine, ids[0]);
    assert_eq!(given_turns(&mut engine), [ids[2]]);
    engine.abort(ids[1]);
    assert_eq!(given_turns(&mut engine), [ids[3]]);
    engine.abort(ids[4]);
    assert_eq!(given_turns(&mut engine), ids[5..]);
    assert_eq!((engine.may_read(ids[10], READ), engine.counts.read_waits_total), (Some(READ), 11));
}

#[test]
fn a_turn_ends_with_its_message_however_much_of_the_next_has_come() {
    let mut engine = engine();
    let ids = waiting(&mut engine, 11);
    given_turns(&mut engine);
    engine.passed_on(ids[0], MIB);
    assert_eq!((engine.may_read(ids[0], READ), given_turns(&mut engine)), (None, vec![ids[2]]));
}

#[test]
fn a_page_keeps_no_more_memory_than_it_counts_for() {
    let mut engine = engine();
    let id = holds(&mut engine, 0);
    let mut page = Vec::with_capacity(PAGE_BYTES);
    page.extend([0; 100]);
    engine.queue_page(id, page);
    assert!(matches!(&engine.conn(id).unwrap().out[0], Chunk::Page(page) if page.capacity() <= 200));
}

#[test]
fn a_message_larger_than_all_turns_gets_one_alone() {
    let mut engine = engine();
    let ids = waiting(&mut engine, 10);
    engine.limit_messages(ids[0], 64 * MIB);
    assert_eq!(given_turns(&mut engine), [ids[0]]);
}

#[test]
fn a_message_that_the_application_holds_keeps_its_turn() {
    let mut engine = engine();
    let ids = waiting(&mut engine, 10);
    given_turns(&mut engine);
    engine.pause_reading(ids[0]);
    finish(&mut engine, ids[0]);
    assert_eq!((given_turns(&mut engine), engine.incoming_bytes()), (vec![], 10 << 20));
    engine.resume_reading(ids[0]);
    engine.count_incoming(ids[0]);
    assert_eq!(given_turns(&mut engine), [ids[2]]);
}

#[test]
fn only_who_is_read_and_keeps_others_waiting_has_a_deadline() {
    let mut engine = engine();
    let (sits, paused, _small) = (holds(&mut engine, MIB), holds(&mut engine, MIB), holds(&mut engine, 100));
    engine.pause_reading(paused);
    pass(&mut engine, 11);
    assert_eq!(engine.unfinished(), []);
    let ids = waiting(&mut engine, 8);
    assert_eq!(engine.unfinished(), [sits]);
    engine.abort(sits);
    pass(&mut engine, 60);
    assert!(ids.iter().all(|id| !engine.is_closing(*id)), "their pongs are not read");
    given_turns(&mut engine);
    engine.resume_reading(paused);
    pass(&mut engine, 10);
    assert_eq!(engine.unfinished(), []);
    pass(&mut engine, 1);
    assert_eq!(engine.unfinished(), [paused, ids[0], ids[1]]);
}

#[test]
fn time_in_which_others_are_read_does_not_count_as_often_as_a_message_can_need() {
    let mut engine = engine();
    let id = holds(&mut engine, MIB);
    waiting(&mut engine, 8);
    let mut rounds = 0;
    while engine.unfinished().is_empty() {
        let now_s = engine.now_s();
        engine.pong(id, b"here");
        let intake = &mut engine.conn_mut(id).unwrap().intake;
        intake.take_up(now_s);
        intake.put_off(now_s, MIB as u32);
        pass(&mut engine, 11);
        rounds += 1;
        assert!(rounds < 1_000);
    }
    assert_eq!(rounds, MIB / SMALL_BYTES + 1);
}

#[test]
fn pages_are_small_and_single_beyond_the_bound() {
    let mut engine = engine();
    let (first, second) = (holds(&mut engine, 0), holds(&mut engine, 0));
    let size = |engine: &mut Engine<()>, id| engine.reserve_page(id).map(|(bytes, _)| bytes);
    engine.queue_page(first, vec![0; PAGE_BYTES]);
    assert_eq!(size(&mut engine, first), Some(PAGE_BYTES));
    let being_read: Vec<_> = (0..32).map(|_| engine.reserve_page(second)).collect();
    assert_eq!([first, second].map(|id| size(&mut engine, id)), [None, Some(SMALL_BYTES)]);
    drop(being_read);
    assert_eq!(size(&mut engine, second), Some(PAGE_BYTES));
    engine.queue(second, vec![0; 100]);
    engine.push_control(second, streamcast_proto::frame::opcode::PONG, b"");
    engine.abort(first);
    assert_eq!(engine.outgoing_bytes(), 102);
    engine.conn_mut(second).unwrap().advance_out(102);
    assert_eq!(engine.outgoing_bytes(), 0);
}
