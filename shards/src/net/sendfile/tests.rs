//! Tests of zero-copy sends from the memfd.

use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::*;
use crate::connection::state::{ConnId, ConnectionPhase};
use crate::engine::{FeedId, ShardEngine, ShardSettings, SubscriberBacklogLimits};

const LIMITS: SubscriberBacklogLimits =
    SubscriberBacklogLimits { max_backlog_frames: 1 << 20, max_backlog_bytes: 1 << 30 };

/// Returns a non-blocking loopback connection as (server end, client end).
fn pair() -> (TcpStream, TcpStream) {
    let (ours, peer) = crate::test_support::pair();
    ours.set_nodelay(true).unwrap();
    [&ours, &peer].iter().for_each(|socket| socket.set_nonblocking(true).unwrap());
    (ours, peer)
}

/// A subscriber, the index of its feed, and the bytes it has received.
struct TestSubscriber {
    id: ConnId,
    socket: TcpStream,
    feed: usize,
    got: Vec<u8>,
}

struct TestShard {
    engine: ShardEngine<()>,
    feeds: Vec<(FeedId, Vec<u8>)>,
    peers: Vec<TestSubscriber>,
    frames: u32,
}

impl TestShard {
    /// Creates one feed per entry of `subscribers`, with that many subscribers.
    fn new(subscribers: &[usize]) -> Self {
        let engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let mut shard = Self { engine, feeds: Vec::new(), peers: Vec::new(), frames: 0 };
        for (feed, count) in subscribers.iter().enumerate() {
            shard.feeds.push((shard.engine.create_feed(LIMITS), Vec::new()));
            for _ in 0..*count {
                let (ours, socket) = pair();
                socket2::SockRef::from(&ours).set_send_buffer_size(100_000).unwrap();
                let id = shard.engine.insert(ours.into());
                shard.engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
                shard.engine.subscribe(id, shard.feeds[feed].0, false);
                shard.peers.push(TestSubscriber { id, socket, feed, got: Vec::new() });
            }
        }
        shard
    }

    /// Appends `count` distinct frames of 1,000 bytes.
    fn append(&mut self, feed: usize, count: u32) {
        let bytes: Vec<u8> =
            (self.frames..self.frames + count).flat_map(|frame| frame.to_le_bytes().repeat(250)).collect();
        self.frames += count;
        let ends: Vec<u32> = (1..=count).map(|frame| frame * 1000).collect();
        assert!(self.engine.append(self.feeds[feed].0, &bytes, &ends).is_empty());
        self.feeds[feed].1.extend(bytes);
    }

    fn flush(&mut self) {
        self.engine.flush(Instant::now() + Duration::from_secs(60), None).unwrap();
    }

    fn file_bytes(&self) -> u64 {
        self.engine.sendfile_buffer.file.as_ref().unwrap().metadata().unwrap().len()
    }

    fn read(&mut self, peer: usize) {
        let peer = &mut self.peers[peer];
        // The read always ends with `WouldBlock`.
        let _ = peer.socket.read_to_end(&mut peer.got);
        self.engine.unblock(peer.id, 0);
    }

    /// Drains all sockets and asserts that each subscriber received exactly its feed.
    fn finish(&mut self) {
        let until = Instant::now() + Duration::from_secs(60);
        while self.peers.iter().any(|peer| peer.got.len() < self.feeds[peer.feed].1.len()) && Instant::now() < until {
            self.flush();
            (0..self.peers.len()).for_each(|peer| self.read(peer));
        }
        assert!(self.peers.iter().all(|peer| peer.got == self.feeds[peer.feed].1));
    }
}

#[test]
fn only_large_sends_to_many_sockets_use_sendfile() {
    for (subscribers, frames, zero_copy_bytes) in [(8, 30, 240_000), (7, 30, 0), (8, 20, 0)] {
        let mut shard = TestShard::new(&[subscribers]);
        shard.append(0, frames);
        shard.finish();
        assert_eq!(shard.engine.counters.zero_copy_bytes_total, zero_copy_bytes, "{subscribers}, {frames}");
    }
}

#[test]
fn refill_does_not_corrupt_data_in_socket_buffers() {
    let mut shard = TestShard::new(&[8, 8]);
    // Alternate between two feeds with equal positions while no client reads.
    for feed in [0, 1, 0, 1] {
        shard.append(feed, 21);
        shard.flush();
    }
    assert_eq!(shard.engine.counters.zero_copy_bytes_total, 4 * 8 * 21_000);
    shard.finish();
}

#[test]
fn the_file_is_bounded() {
    let mut shard = TestShard::new(&[8]);
    for _ in 0..40 {
        shard.append(0, 50);
        shard.finish();
        assert!(shard.file_bytes() <= MAX_FILE_BYTES);
    }
    assert!(shard.engine.counters.zero_copy_bytes_total > 8 * 3 * MAX_FILE_BYTES);
}

#[test]
fn idle_file_is_truncated() {
    let mut shard = TestShard::new(&[8]);
    for second in [1, 3] {
        shard.append(0, 40);
        shard.flush();
        shard.engine.tick(second);
        assert_eq!(shard.file_bytes(), 40_000);
        shard.engine.tick(second + 1);
        assert_eq!(shard.file_bytes(), 0);
        shard.finish();
    }
}

#[test]
fn reset_peer_does_not_affect_other_subscribers() {
    let mut shard = TestShard::new(&[10]);
    let gone = shard.peers.remove(3);
    socket2::SockRef::from(&gone.socket).set_linger(Some(Duration::ZERO)).unwrap();
    drop(gone.socket);
    for _ in 0..3 {
        shard.append(0, 30);
        shard.finish();
    }
    assert_eq!((shard.engine.connections(), shard.engine.counters.zero_copy_bytes_total), (9, 9 * 90_000));
}

#[test]
fn file_error_falls_back_to_copying() {
    let mut shard = TestShard::new(&[8]);
    shard.engine.sendfile_buffer.file = Some(File::open("/dev/null").unwrap());
    shard.append(0, 30);
    shard.finish();
    assert!(shard.engine.sendfile_buffer.file.is_none() && shard.engine.counters.zero_copy_bytes_total == 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Interrupted passes and full sockets leave subscribers at many different positions.
    #[test]
    fn every_subscriber_receives_its_feed(steps in prop::collection::vec((0..2usize, 1..120u32, any::<bool>(), any::<u64>()), 1..25)) {
        let mut shard = TestShard::new(&[40, 12]);
        for (feed, frames, is_cut_off, readers) in steps {
            shard.append(feed, frames);
            if is_cut_off { shard.engine.flush(Instant::now(), None).unwrap() } else { shard.flush() }
            (0..shard.peers.len()).filter(|peer| readers >> peer & 1 == 1).for_each(|peer| shard.read(peer));
        }
        shard.finish();
    }
}
