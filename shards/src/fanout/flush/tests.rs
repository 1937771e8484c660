//! Tests of the order of sends.

use std::io::Read as _;

use super::*;
use crate::engine::{ShardSettings, SubscriberBacklogLimits};
use crate::test_support::pair;

/// Returns the order of one reply (`r`) and a row (`f`) to each of `subscribers`. All connections share one socket.
fn send_order(subscribers: usize) -> String {
    let (mut engine, (socket, mut peer)) = (ShardEngine::<()>::new(ShardSettings::default()).unwrap(), pair());
    let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: 1, max_backlog_bytes: 1 });
    for index in 0..=subscribers {
        let id = engine.insert(socket.try_clone().unwrap().into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        match index {
            0 => engine.queue(id, b"r".to_vec()),
            _ => engine.subscribe(id, feed, false),
        }
    }
    assert!(engine.append(feed, b"f", &[1]).is_empty());
    engine.send_phase(Instant::now(), None).unwrap();
    let mut sent = vec![0; subscribers + 1];
    peer.read_exact(&mut sent).unwrap();
    String::from_utf8(sent).unwrap()
}

#[test]
fn only_a_short_fan_out_precedes_the_reply() {
    assert_eq!([0, 1, 4, 5].map(send_order), ["r", "fr", "ffffr", "rfffff"]);
}
