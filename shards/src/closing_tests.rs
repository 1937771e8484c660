//! What a peer sees of its connection: whole frames, live ones after a replay, one close, and nothing behind it.

use std::io::Read as _;
use std::os::unix::net::UnixStream;

use crate::conn::{ConnId, Phase};
use crate::engine::{Engine, FeedId, FeedLimits, Settings};
use crate::loopback_tests::flush;

const LIMITS: FeedLimits = FeedLimits { max_backlog_frames: 20, max_backlog_bytes: 16 << 20 };

/// The bytes of each frame, which is text without a length of its own here.
const FRAME_BYTES: usize = 1_000;

fn connected(engine: &mut Engine<()>) -> (ConnId, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    theirs.set_nonblocking(true).unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = Phase::Open;
    (id, theirs)
}

/// An engine with one feed and one subscriber, whose live frames are held back for a replay or not.
fn subscribed(is_held: bool) -> (Engine<()>, FeedId, ConnId, UnixStream) {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let (id, socket) = connected(&mut engine);
    engine.subscribe(id, feed, is_held);
    (engine, feed, id, socket)
}

fn append(engine: &mut Engine<()>, feed: FeedId, count: usize) -> Vec<crate::engine::Lagging> {
    let ends: Vec<u32> = (1..=count).map(|frame| (frame * FRAME_BYTES) as u32).collect();
    engine.append(feed, &vec![b'x'; count * FRAME_BYTES], &ends)
}

/// A page of a replay, with one frame that can be told from live ones.
fn page() -> Vec<u8> {
    vec![b'p'; FRAME_BYTES]
}

/// Everything that comes, as long as anything does.
fn heard(engine: &mut Engine<()>, id: ConnId, socket: &mut UnixStream) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        flush(engine);
        let before = all.len();
        // It ends with an error, as nothing more is there for now.
        let _ = socket.read_to_end(&mut all);
        if all.len() == before {
            return all;
        }
        engine.unblock(id, 0);
    }
}

/// A close as it is sent.
fn close(code: u16, reason: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    streamcast_proto::frame::push_close(&mut bytes, code, reason);
    bytes
}

#[test]
fn nothing_follows_a_close() {
    let (mut engine, feed, id, mut socket) = subscribed(false);
    append(&mut engine, feed, 2);
    engine.close(id, 4401, "over");
    // A replay that comes to its end behind it.
    engine.subscribe(id, feed, true);
    append(&mut engine, feed, 2);
    engine.release(id);
    assert!(heard(&mut engine, id, &mut socket) == close(4401, "over"));
    assert_eq!(engine.subscribers(feed), 0);
}

#[test]
fn who_was_dropped_in_a_replay_and_is_closed_hears_of_one_close() {
    let mut engine = Engine::new(Settings::default()).unwrap();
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
        assert!(heard(&mut engine, id, &mut socket) == expected, "{is_closed}");
    }
}

#[test]
fn who_was_dropped_in_a_replay_gets_that_and_its_close_when_accepted_frames_are_taken_back() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    for is_meant in [false, true] {
        let (id, mut socket) = connected(&mut engine);
        engine.subscribe(id, feed, true);
        engine.queue_page(id, page());
        let lagging = append(&mut engine, feed, 30).pop().unwrap();
        engine.drop_lagging(lagging, 4429, "slow");
        if is_meant {
            engine.take_back_accepted(id);
        }
        engine.queue_page(id, page());
        engine.release(id);
        let accepted = vec![b'x'; if is_meant { 0 } else { 20 * FRAME_BYTES }];
        let expected = [page(), page(), accepted, close(4429, "slow")].concat();
        assert!(heard(&mut engine, id, &mut socket) == expected, "{is_meant}");
    }
}

#[test]
fn who_was_dropped_gets_the_frame_that_has_begun_and_its_close_when_accepted_frames_are_taken_back() {
    for is_meant in [false, true] {
        let (mut engine, feed, id, mut socket) = subscribed(false);
        // More than a socket takes.
        append(&mut engine, feed, 2_000);
        flush(&mut engine);
        let begun = (engine.counts.sent_bytes_total as usize).div_ceil(FRAME_BYTES);
        let lagging = engine.overrun(feed).pop().unwrap();
        engine.drop_lagging(lagging, 4429, "slow");
        if is_meant {
            engine.take_back_accepted(id);
        }
        let frames = if is_meant { begun } else { begun + 20 };
        let expected = [vec![b'x'; frames * FRAME_BYTES], close(4429, "slow")].concat();
        assert!(heard(&mut engine, id, &mut socket) == expected, "{is_meant}");
    }
}

#[test]
fn a_frame_that_has_begun_is_completed_before_a_close() {
    for by in ["peer", "timeout", "lag"] {
        let mut engine = Engine::new(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() }).unwrap();
        let feed = engine.create_feed(LIMITS);
        let (id, mut socket) = connected(&mut engine);
        engine.start_keepalive(id);
        engine.subscribe(id, feed, false);
        // More than a socket takes, which ends in the middle of a frame.
        append(&mut engine, feed, 2_000);
        flush(&mut engine);
        match by {
            "peer" => {
                // The answer to a ping has the rest of the frame queued.
                engine.push_control(id, streamcast_proto::frame::opcode::PONG, b"");
                engine.conn_mut(id).unwrap().peer_close = Some(1000);
                engine.echo_close(id);
            }
            "timeout" => (1..=60).for_each(|second| engine.tick(second)),
            _ => {
                let lagging = engine.overrun(feed).pop().unwrap();
                engine.drop_lagging(lagging, 4429, "slow");
                // The peer's own close comes while it still gets what was accepted for it.
                engine.conn_mut(id).unwrap().discard_queued(true);
            }
        }
        let all = heard(&mut engine, id, &mut socket);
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
fn who_was_dropped_gets_pongs_between_its_last_frames_and_none_behind_its_close() {
    let (mut engine, feed, id, mut socket) = subscribed(false);
    // More than a socket takes, which ends in the middle of a frame.
    append(&mut engine, feed, 2_000);
    flush(&mut engine);
    let begun = (engine.counts.sent_bytes_total as usize).div_ceil(FRAME_BYTES);
    engine.close_behind_feed(id, 4429, "slow");
    engine.push_control(id, streamcast_proto::frame::opcode::PONG, b"");
    let rows = |frames: usize| vec![b'x'; frames * FRAME_BYTES];
    let expected = [rows(begun), vec![0x8a, 0], rows(2_000 - begun), close(4429, "slow")].concat();
    assert!(heard(&mut engine, id, &mut socket) == expected);
    engine.push_control(id, streamcast_proto::frame::opcode::PONG, b"");
    assert!(heard(&mut engine, id, &mut socket).is_empty());
}

#[test]
fn who_was_dropped_and_takes_nothing_is_let_go_although_it_pings() {
    let (mut engine, feed, id, _socket) = subscribed(false);
    append(&mut engine, feed, 2_000);
    engine.close_behind_feed(id, 4429, "slow");
    flush(&mut engine);
    for second in 1..=70 {
        engine.push_control(id, streamcast_proto::frame::opcode::PONG, b"");
        engine.tick(second);
    }
    assert!(engine.conn(id).is_none());
}

#[test]
fn live_frames_follow_a_replay_that_had_none() {
    let (mut engine, feed, id, mut socket) = subscribed(true);
    engine.queue_page(id, Vec::new());
    engine.release(id);
    append(&mut engine, feed, 2);
    flush(&mut engine);
    let mut all = Vec::new();
    // It ends with an error, as nothing more is there for now.
    let _ = socket.read_to_end(&mut all);
    assert_eq!(all.len(), 2 * FRAME_BYTES);
}

#[test]
fn live_frames_do_not_overtake_a_last_page_that_waits_for_its_turn() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    // More than have their pages sent in one turn.
    let mut peers: Vec<_> = (0..10).map(|_| connected(&mut engine)).collect();
    for (id, _) in &peers {
        engine.queue_page(*id, page());
        engine.subscribe(*id, feed, false);
    }
    append(&mut engine, feed, 2);
    for (id, socket) in &mut peers {
        assert!(heard(&mut engine, *id, socket) == [page(), vec![b'x'; 2 * FRAME_BYTES]].concat(), "{id:?}");
    }
}

#[test]
fn a_socket_that_has_room_again_between_two_pages_gets_no_live_frames() {
    let (mut engine, feed, id, _socket) = subscribed(true);
    append(&mut engine, feed, 2);
    while !engine.conn(id).unwrap().blocked {
        engine.queue_page(id, page());
        flush(&mut engine);
    }
    assert!(engine.take_back_pages(id, |_| true).is_some(), "a socket takes so small a page whole or not at all");
    assert_eq!(engine.with_next_bytes(id, <[u8]>::len), None);
    engine.release(id);
    assert_eq!(engine.with_next_bytes(id, <[u8]>::len), Some(2 * FRAME_BYTES));
}
