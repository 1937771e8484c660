//! Tests of output ordering: frames are whole, live frames follow the replay, and exactly one close frame comes last.

use std::io::Read as _;
use std::os::unix::net::UnixStream;

use streamcast_proto::{OPCODE_PONG, push_close_frame};

use super::state::{ConnId, ConnectionPhase};
use crate::engine::{FeedId, ShardEngine, ShardSettings, SubscriberBacklogLimits};
use crate::test_support::flush;

const LIMITS: SubscriberBacklogLimits = SubscriberBacklogLimits { max_backlog_frames: 20, max_backlog_bytes: 16 << 20 };

/// Size of each test frame. Test frames are filler bytes without a WebSocket header.
const FRAME_BYTES: usize = 1_000;

fn connected(engine: &mut ShardEngine<()>) -> (ConnId, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    theirs.set_nonblocking(true).unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
    (id, theirs)
}

/// Creates an engine with one feed and one subscriber, optionally held for a replay.
fn subscribed(is_held: bool) -> (ShardEngine<()>, FeedId, ConnId, UnixStream) {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let (id, socket) = connected(&mut engine);
    engine.subscribe(id, feed, is_held);
    (engine, feed, id, socket)
}

fn append(engine: &mut ShardEngine<()>, feed: FeedId, count: usize) -> Vec<crate::engine::LaggingSubscriber> {
    let ends: Vec<u32> = (1..=count).map(|frame| (frame * FRAME_BYTES) as u32).collect();
    engine.append(feed, &vec![b'x'; count * FRAME_BYTES], &ends)
}

/// A replay page of one frame, distinguishable from live frames.
fn page() -> Vec<u8> {
    vec![b'p'; FRAME_BYTES]
}

/// Flushes and reads until no more bytes arrive.
fn read_all(engine: &mut ShardEngine<()>, id: ConnId, socket: &mut UnixStream) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        flush(engine);
        let before = all.len();
        // The read always ends with `WouldBlock`.
        let _ = socket.read_to_end(&mut all);
        if all.len() == before {
            return all;
        }
        engine.unblock(id, 0);
    }
}

/// Encodes a close frame.
fn close(code: u16, reason: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_close_frame(&mut bytes, code, reason);
    bytes
}

#[test]
fn nothing_follows_a_close() {
    let (mut engine, feed, id, mut socket) = subscribed(false);
    append(&mut engine, feed, 2);
    engine.close(id, 4401, "over");
    // Simulate a replay that finishes after the close.
    engine.subscribe(id, feed, true);
    append(&mut engine, feed, 2);
    engine.release(id);
    assert!(read_all(&mut engine, id, &mut socket) == close(4401, "over"));
    assert_eq!(engine.subscribers(feed), 0);
}

#[test]
fn subscriber_dropped_during_replay_gets_one_close() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    for is_closed in [false, true] {
        let (id, mut socket) = connected(&mut engine);
        engine.subscribe(id, feed, true);
        let lagging = append(&mut engine, feed, 30).pop().unwrap();
        engine.drop_lagging(lagging, 4429, "slow");
        if is_closed {
            engine.close(id, 4401, "over");
        }
        engine.release(id);
        let expected =
            if is_closed { close(4401, "over") } else { [vec![b'x'; 20 * FRAME_BYTES], close(4429, "slow")].concat() };
        assert!(read_all(&mut engine, id, &mut socket) == expected, "{is_closed}");
    }
}

#[test]
fn retracting_final_frames_keeps_replay_and_close() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    for retract in [false, true] {
        let (id, mut socket) = connected(&mut engine);
        engine.subscribe(id, feed, true);
        engine.queue_page(id, page());
        let lagging = append(&mut engine, feed, 30).pop().unwrap();
        engine.drop_lagging(lagging, 4429, "slow");
        if retract {
            engine.retract_final_frames(id);
        }
        engine.queue_page(id, page());
        engine.release(id);
        let accepted = vec![b'x'; if retract { 0 } else { 20 * FRAME_BYTES }];
        let expected = [page(), page(), accepted, close(4429, "slow")].concat();
        assert!(read_all(&mut engine, id, &mut socket) == expected, "{retract}");
    }
}

#[test]
fn retracting_final_frames_keeps_partial_frame_and_close() {
    for retract in [false, true] {
        let (mut engine, feed, id, mut socket) = subscribed(false);
        // More than the socket buffer holds.
        append(&mut engine, feed, 2_000);
        flush(&mut engine);
        let begun = (engine.counters.sent_bytes_total as usize).div_ceil(FRAME_BYTES);
        let lagging = engine.overrun(feed).pop().unwrap();
        engine.drop_lagging(lagging, 4429, "slow");
        if retract {
            engine.retract_final_frames(id);
        }
        let frames = if retract { begun } else { begun + 20 };
        let expected = [vec![b'x'; frames * FRAME_BYTES], close(4429, "slow")].concat();
        assert!(read_all(&mut engine, id, &mut socket) == expected, "{retract}");
    }
}

#[test]
fn partial_frame_is_completed_before_close() {
    for by in ["peer", "timeout", "lag"] {
        let mut engine =
            ShardEngine::new(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() }).unwrap();
        let feed = engine.create_feed(LIMITS);
        let (id, mut socket) = connected(&mut engine);
        engine.start_keepalive(id);
        engine.subscribe(id, feed, false);
        // Overfill the socket so that a frame is partially sent.
        append(&mut engine, feed, 2_000);
        flush(&mut engine);
        match by {
            "peer" => {
                // Queueing a pong moves the rest of the partial frame to the private output queue.
                engine.push_control(id, OPCODE_PONG, b"");
                engine.conn_mut(id).unwrap().peer_close = Some(1000);
                engine.echo_close(id);
            }
            "timeout" => (1..=60).for_each(|second| engine.tick(second)),
            _ => {
                let lagging = engine.overrun(feed).pop().unwrap();
                engine.drop_lagging(lagging, 4429, "slow");
                // The peer's close arrives while its final frames are still being sent.
                engine.conn_mut(id).unwrap().discard_queued(true);
            }
        }
        let all = read_all(&mut engine, id, &mut socket);
        let rows = all.iter().position(|byte| *byte != b'x').expect("a close");
        assert!(rows > 0 && rows.is_multiple_of(FRAME_BYTES), "{by}: {rows} bytes of rows");
        let expected = match by {
            "peer" => [vec![0x8a, 0], close(1000, "")].concat(),
            "timeout" => [vec![0x89, 4], b"here".to_vec(), close(1011, "keepalive ping timeout")].concat(),
            _ => close(4429, "slow"),
        };
        assert!(expected.ends_with(&all[rows..]), "{by}: {:?}", &all[rows..]);
    }
}

#[test]
fn dropped_subscriber_gets_pongs_only_before_close() {
    let (mut engine, feed, id, mut socket) = subscribed(false);
    // Overfill the socket so that a frame is partially sent.
    append(&mut engine, feed, 2_000);
    flush(&mut engine);
    let begun = (engine.counters.sent_bytes_total as usize).div_ceil(FRAME_BYTES);
    engine.close_after_feed(id, 4429, "slow");
    engine.push_control(id, OPCODE_PONG, b"");
    let rows = |frames: usize| vec![b'x'; frames * FRAME_BYTES];
    let expected = [rows(begun), vec![0x8a, 0], rows(2_000 - begun), close(4429, "slow")].concat();
    assert!(read_all(&mut engine, id, &mut socket) == expected);
    engine.push_control(id, OPCODE_PONG, b"");
    assert!(read_all(&mut engine, id, &mut socket).is_empty());
}

#[test]
fn stalled_dropped_subscriber_times_out_despite_pings() {
    let (mut engine, feed, id, _socket) = subscribed(false);
    append(&mut engine, feed, 2_000);
    engine.close_after_feed(id, 4429, "slow");
    flush(&mut engine);
    for second in 1..=70 {
        engine.push_control(id, OPCODE_PONG, b"");
        engine.tick(second);
    }
    assert!(engine.conn(id).is_none());
}

#[test]
fn live_frames_follow_empty_replay() {
    let (mut engine, feed, id, mut socket) = subscribed(true);
    engine.queue_page(id, Vec::new());
    engine.release(id);
    append(&mut engine, feed, 2);
    flush(&mut engine);
    let mut all = Vec::new();
    // The read always ends with `WouldBlock`.
    let _ = socket.read_to_end(&mut all);
    assert_eq!(all.len(), 2 * FRAME_BYTES);
}

#[test]
fn live_frames_do_not_overtake_queued_page() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    // More connections than get a page send in one loop iteration.
    let mut peers: Vec<_> = (0..10).map(|_| connected(&mut engine)).collect();
    for (id, _) in &peers {
        engine.queue_page(*id, page());
        engine.subscribe(*id, feed, false);
    }
    append(&mut engine, feed, 2);
    for (id, socket) in &mut peers {
        assert!(read_all(&mut engine, *id, socket) == [page(), vec![b'x'; 2 * FRAME_BYTES]].concat(), "{id:?}");
    }
}

#[test]
fn held_subscriber_gets_no_live_frames_when_writable() {
    let (mut engine, feed, id, _socket) = subscribed(true);
    append(&mut engine, feed, 2);
    while !engine.conn(id).unwrap().blocked {
        engine.queue_page(id, page());
        flush(&mut engine);
    }
    assert!(engine.retract_pages(id, |_| true).is_some(), "a small page is sent whole or not at all");
    assert_eq!(engine.with_next_bytes(id, <[u8]>::len), None);
    engine.release(id);
    assert_eq!(engine.with_next_bytes(id, <[u8]>::len), Some(2 * FRAME_BYTES));
}
