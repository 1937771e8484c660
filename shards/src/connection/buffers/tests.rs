//! Tests of the memory limits on incoming messages and outgoing replay pages.

use std::os::unix::net::UnixStream;

use streamcast_proto::OPCODE_PONG;

use super::*;
use crate::connection::chunk::OutputQueueEntry;
use crate::engine::ShardSettings;

const MIB: usize = 1 << 20;
const READ: usize = 64 << 10;

/// Creates an engine with buffer memory for eight 1 MiB messages, and therefore two read permits.
fn engine() -> ShardEngine<()> {
    ShardEngine::new(ShardSettings { max_shard_buffer_bytes: 8 << 20, ..ShardSettings::default() }).unwrap()
}

/// Creates a connection with `bytes` of an incomplete message buffered.
fn connection_with_buffered(engine: &mut ShardEngine<()>, bytes: usize) -> ConnId {
    let id = engine.insert(UnixStream::pair().unwrap().0.into());
    engine.set_message_limit(id, MIB);
    let conn = engine.conn_mut(id).unwrap();
    conn.phase = ConnectionPhase::Open;
    conn.decoder.buffer(&vec![0; bytes]);
    engine.start_keepalive(id);
    engine.update_read_accounting(id);
    id
}

fn finish(engine: &mut ShardEngine<()>, id: ConnId) {
    let message = engine.conn_mut(id).unwrap().decoder.take_pending();
    engine.on_message_complete(id, message.len());
    engine.update_read_accounting(id);
}

/// Creates `count` connections that wait for a read permit, in queue order.
fn waiting_connections(engine: &mut ShardEngine<()>, count: usize) -> Vec<ConnId> {
    let ids: Vec<_> = (0..count).map(|_| connection_with_buffered(engine, MIB)).collect();
    assert!(ids.iter().all(|id| engine.read_allowance(*id, READ).is_none()));
    ids
}

fn granted_permits(engine: &mut ShardEngine<()>) -> Vec<ConnId> {
    engine.grant_read_permits();
    std::mem::take(&mut engine.woken)
}

fn advance_clock(engine: &mut ShardEngine<()>, seconds: u32) {
    (0..seconds).for_each(|_| engine.tick(engine.now_s() + 1));
}

#[test]
fn only_large_messages_wait_and_only_over_the_limit() {
    let mut engine = engine();
    let small = connection_with_buffered(&mut engine, SMALL_IO_BYTES);
    let large: Vec<_> = (0..7).map(|_| connection_with_buffered(&mut engine, MIB)).collect();
    assert_eq!([small, large[0]].map(|id| engine.read_allowance(id, READ)), [Some(READ); 2]);
    connection_with_buffered(&mut engine, MIB);
    assert_eq!([small, large[0]].map(|id| engine.read_allowance(id, READ)), [Some(SMALL_IO_BYTES), None]);
}

#[test]
fn read_permits_are_granted_in_fifo_order() {
    let mut engine = engine();
    let ids = waiting_connections(&mut engine, 11);
    assert_eq!(granted_permits(&mut engine), ids[..2]);
    assert_eq!(engine.read_allowance(ids[0], READ), Some(SMALL_IO_BYTES));
    assert_eq!(granted_permits(&mut engine), []);
    finish(&mut engine, ids[0]);
    assert_eq!(granted_permits(&mut engine), [ids[2]]);
    engine.abort(ids[1]);
    assert_eq!(granted_permits(&mut engine), [ids[3]]);
    engine.abort(ids[4]);
    assert_eq!(granted_permits(&mut engine), ids[5..]);
    assert_eq!((engine.read_allowance(ids[10], READ), engine.counters.read_waits_total), (Some(READ), 11));
}

#[test]
fn read_permit_is_released_when_message_completes() {
    let mut engine = engine();
    let ids = waiting_connections(&mut engine, 11);
    granted_permits(&mut engine);
    engine.on_message_complete(ids[0], MIB);
    assert_eq!((engine.read_allowance(ids[0], READ), granted_permits(&mut engine)), (None, vec![ids[2]]));
}

#[test]
fn queued_page_releases_spare_capacity() {
    let mut engine = engine();
    let id = connection_with_buffered(&mut engine, 0);
    let mut page = Vec::with_capacity(REPLAY_PAGE_BYTES);
    page.extend([0; 100]);
    engine.queue_page(id, page);
    assert!(matches!(&engine.conn(id).unwrap().out[0], OutputQueueEntry::Page(page) if page.capacity() <= 200));
}

#[test]
fn each_known_client_gets_a_permit_however_many_another_waits_for() {
    let mut engine = engine();
    let ids: Vec<_> = (0..12).map(|_| connection_with_buffered(&mut engine, MIB)).collect();
    for (index, id) in ids.iter().enumerate() {
        engine.set_client(*id, if index < 10 { 1 } else { 2 });
        assert!(engine.read_allowance(*id, READ).is_none());
    }
    let granted = granted_permits(&mut engine);
    assert_eq!([9, 10, 11].map(|index| granted.contains(&ids[index])), [false, true, false]);
    finish(&mut engine, ids[10]);
    assert_eq!(granted_permits(&mut engine), [ids[11]]);
}

#[test]
fn message_larger_than_permit_budget_gets_the_only_permit() {
    let mut engine = engine();
    let ids = waiting_connections(&mut engine, 10);
    engine.set_message_limit(ids[0], 64 * MIB);
    assert_eq!(granted_permits(&mut engine), [ids[0]]);
}

#[test]
fn paused_connection_keeps_its_read_permit() {
    let mut engine = engine();
    let ids = waiting_connections(&mut engine, 10);
    granted_permits(&mut engine);
    engine.pause_reading(ids[0]);
    finish(&mut engine, ids[0]);
    assert_eq!((granted_permits(&mut engine), engine.incoming_bytes()), (vec![], 10 << 20));
    engine.resume_reading(ids[0]);
    engine.update_read_accounting(ids[0]);
    assert_eq!(granted_permits(&mut engine), [ids[2]]);
}

#[test]
fn partial_message_times_out_only_while_read_and_blocking_others() {
    let mut engine = engine();
    let (sits, paused, _small) = (
        connection_with_buffered(&mut engine, MIB),
        connection_with_buffered(&mut engine, MIB),
        connection_with_buffered(&mut engine, 100),
    );
    engine.pause_reading(paused);
    advance_clock(&mut engine, 11);
    assert_eq!(engine.stalled_partial_messages(), []);
    let ids = waiting_connections(&mut engine, 8);
    assert_eq!(engine.stalled_partial_messages(), [sits]);
    engine.abort(sits);
    advance_clock(&mut engine, 60);
    assert!(ids.iter().all(|id| !engine.is_closing(*id)), "connections waiting for a permit must not time out");
    granted_permits(&mut engine);
    engine.resume_reading(paused);
    advance_clock(&mut engine, 10);
    assert_eq!(engine.stalled_partial_messages(), []);
    advance_clock(&mut engine, 1);
    assert_eq!(engine.stalled_partial_messages(), [paused, ids[0], ids[1]]);
}

#[test]
fn deferrals_suspend_timeout_a_bounded_number_of_times() {
    let mut engine = engine();
    let id = connection_with_buffered(&mut engine, MIB);
    waiting_connections(&mut engine, 8);
    let mut rounds = 0;
    while engine.stalled_partial_messages().is_empty() {
        let now_s = engine.now_s();
        engine.on_pong(id, b"here");
        let intake = &mut engine.conn_mut(id).unwrap().read_state;
        intake.end_deferral(now_s);
        intake.defer(now_s, MIB as u32);
        advance_clock(&mut engine, 11);
        rounds += 1;
        assert!(rounds < 1_000);
    }
    assert_eq!(rounds, MIB / SMALL_IO_BYTES + 1);
}

#[test]
fn replay_pages_shrink_under_memory_pressure() {
    let mut engine = engine();
    let (first, second) = (connection_with_buffered(&mut engine, 0), connection_with_buffered(&mut engine, 0));
    let size = |engine: &mut ShardEngine<()>, id| engine.reserve_page(id).map(|(bytes, _)| bytes);
    engine.queue_page(first, vec![0; REPLAY_PAGE_BYTES]);
    assert_eq!(size(&mut engine, first), Some(REPLAY_PAGE_BYTES));
    let being_read: Vec<_> = (0..32).map(|_| engine.reserve_page(second)).collect();
    assert_eq!([first, second].map(|id| size(&mut engine, id)), [None, Some(SMALL_IO_BYTES)]);
    drop(being_read);
    assert_eq!(size(&mut engine, second), Some(REPLAY_PAGE_BYTES));
    engine.queue(second, vec![0; 100]);
    engine.push_control(second, OPCODE_PONG, b"");
    engine.abort(first);
    assert_eq!(engine.outgoing_bytes(), 102);
    engine.conn_mut(second).unwrap().advance_out(102);
    assert_eq!(engine.outgoing_bytes(), 0);
}
