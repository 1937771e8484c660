//! Tests of saturation detection, pacing delays and send scheduling.

use std::io::Read;
use std::os::unix::net::UnixStream;

use streamcast_sys::ShardWriterYieldFlags;

use super::*;
use crate::connection::state::ConnectionPhase;
use crate::engine::{FeedId, ShardEngine, ShardSettings};
use crate::fanout::flush::MAX_SEND_BYTES;
use crate::net::batch_sender::MAX_BATCH_SENDS;

const LIMITS: SubscriberBacklogLimits =
    SubscriberBacklogLimits { max_backlog_frames: 1_000, max_backlog_bytes: 1 << 20 };

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A pacer driven by a simulated clock.
struct SimulatedShard {
    pacer: FanoutPacer,
    now: Instant,
    frames: u64,
}

impl SimulatedShard {
    fn new() -> Self {
        let now = Instant::now();
        Self { pacer: FanoutPacer::new(now), now, frames: 0 }
    }

    /// Simulates one window with `idle_ms` of idle time and 100 sends. Returns whether the shard is saturated.
    fn window(&mut self, idle_ms: u64, frames_per_send: u64) -> bool {
        self.window_with_passes(idle_ms, SAMPLE_WINDOW - ms(idle_ms), frames_per_send)
    }

    /// Simulates as many identical windows as saturation requires.
    fn windows(&mut self, idle_ms: u64, frames_per_send: u64) -> bool {
        (0..BUSY_WINDOWS).fold(false, |_, _| self.window(idle_ms, frames_per_send))
    }

    fn window_with_passes(&mut self, idle_ms: u64, in_passes: Duration, frames_per_send: u64) -> bool {
        self.pacer.in_passes += in_passes;
        self.pacer.sends_total += 100;
        self.frames += 100 * frames_per_send;
        let before = self.now + SAMPLE_WINDOW - ms(idle_ms);
        self.now += SAMPLE_WINDOW;
        self.pacer.record_wait(before, self.now, self.frames);
        self.pacer.is_saturated()
    }
}

#[test]
fn saturation_needs_low_idle_time_and_large_sends() {
    let mut shard = SimulatedShard::new();
    assert!(!shard.windows(6, 50), "with idle time");
    assert!(!shard.windows(0, 2), "with small sends");
    assert!(shard.windows(5, 3));
    assert!(shard.window(12, 50), "idle time gained by pacing must not end pacing");
    assert!(!shard.window(13, 50));
    assert!(!shard.windows(12, 50), "no longer saturated");
    assert!(shard.windows(0, 50));
    shard.now += ms(500);
    shard.pacer.record_wait(shard.now - ms(500), shard.now, shard.frames);
    assert!(!shard.pacer.is_saturated(), "after an idle period");
}

#[test]
fn machine_stalls_do_not_cause_saturation() {
    let mut shard = SimulatedShard::new();
    for _ in 0..5 {
        assert!(!shard.window(0, 15), "the stall");
        assert!(!shard.window(0, 4), "catching up");
        assert!(!shard.window(2, 1));
    }
}

#[test]
fn frames_arriving_during_delay_do_not_sustain_saturation() {
    let mut shard = SimulatedShard::new();
    assert!(shard.windows(0, 15));
    // One row per millisecond and one pass every six.
    assert!(shard.window_with_passes(6, SAMPLE_WINDOW / 2, 6), "three rows come during a pass");
    assert!(!shard.window_with_passes(6, SAMPLE_WINDOW / 6, 6), "each row could have a pass of its own");
}

#[test]
fn a_shard_that_sends_nothing_is_not_saturated_however_busy() {
    let mut shard = SimulatedShard::new();
    for _ in 0..3 {
        shard.now += SAMPLE_WINDOW;
        shard.pacer.record_wait(shard.now, shard.now, 0);
        assert!(!shard.pacer.is_saturated());
    }
}

/// Returns a feed whose last pass carried `frames` frames of 100 bytes, a saturated pacer, and the pass start time.
fn feed_after_pass(frames: usize, limits: SubscriberBacklogLimits) -> (BroadcastFeed, FanoutPacer, Instant) {
    let mut feed = BroadcastFeed::new(limits, MemoryUsageCounter::default());
    let now = Instant::now();
    append(&mut feed, frames);
    feed.begin_pass(now);
    (feed, FanoutPacer { busy_windows: BUSY_WINDOWS, ..FanoutPacer::new(now) }, now)
}

fn append(feed: &mut BroadcastFeed, frames: usize) {
    feed.ring.append(&vec![0; 100 * frames], (1..=frames as u32).map(|frame| 100 * frame));
}

#[test]
fn feed_is_delayed_only_when_saturated_with_large_passes() {
    let (mut feed, mut pacer, now) = feed_after_pass(3, LIMITS);
    append(&mut feed, 1);
    assert_eq!(feed.delayed_until(&pacer), Some(now + PASS_INTERVAL));
    feed.begin_pass(now);
    feed.begin_pass(now + ms(1));
    assert_eq!(feed.delayed_until(&pacer), None, "one more frame is not worth it");
    append(&mut feed, 3);
    feed.begin_pass(now);
    feed.begin_pass(now + ms(1));
    assert_eq!(feed.delayed_until(&pacer), Some(now + PASS_INTERVAL), "a pass of leftovers does not count");
    feed.cursor = 1;
    assert_eq!(feed.delayed_until(&pacer), None, "in the middle of a pass");
    feed.cursor = 0;
    pacer.busy_windows = 0;
    assert_eq!(feed.delayed_until(&pacer), None, "with idle time");
    let (feed, pacer, _) = feed_after_pass(2, LIMITS);
    assert_eq!(feed.delayed_until(&pacer), None, "with small sends");
    assert_eq!(
        BroadcastFeed::new(LIMITS, MemoryUsageCounter::default()).delayed_until(&pacer),
        None,
        "before the first pass"
    );
}

#[test]
fn long_pass_is_followed_by_minimum_gap() {
    for (took, until) in [(2, 6), (5, 6), (6, 7), (20, 21)] {
        let (mut feed, pacer, now) = feed_after_pass(3, LIMITS);
        feed.end_pass(now + ms(took));
        assert_eq!(feed.delayed_until(&pacer), Some(now + ms(until)));
        feed.begin_pass(now + ms(30));
        feed.end_pass(now + ms(31));
        assert_eq!(feed.delayed_until(&pacer), Some(now + ms(until)), "a pass of leftovers does not count");
        append(&mut feed, 3);
        feed.begin_pass(now + ms(40));
        feed.end_pass(now + ms(40 + took));
        assert_eq!(feed.delayed_until(&pacer), Some(now + ms(40 + until)));
    }
}

#[test]
fn a_pass_that_was_interrupted_has_not_ended() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = add_subscribers(&mut engine, feed, 2 * MAX_BATCH_SENDS);
    frames(&mut engine, feed, 5);
    for has_ended in [false, true] {
        engine.flush(Instant::now(), None).unwrap();
        assert!(engine.feeds.iter().all(|(_, feed)| feed.pass.ended.is_some() == has_ended));
    }
}

#[test]
fn feed_is_not_delayed_with_full_send_or_large_backlog() {
    let (mut feed, pacer, _) = feed_after_pass(3, LIMITS);
    append(&mut feed, 491);
    assert!(feed.delayed_until(&pacer).is_some());
    append(&mut feed, 1);
    assert!(feed.delayed_until(&pacer).is_none(), "a send is full");

    let few = SubscriberBacklogLimits { max_backlog_frames: 7, ..LIMITS };
    let (mut feed, pacer, _) = feed_after_pass(3, few);
    append(&mut feed, 3);
    assert!(feed.delayed_until(&pacer).is_some());
    append(&mut feed, 1);
    assert!(feed.delayed_until(&pacer).is_none(), "near the limit in frames");

    let small = SubscriberBacklogLimits { max_backlog_bytes: 1_000, ..LIMITS };
    let (mut feed, pacer, _) = feed_after_pass(3, small);
    append(&mut feed, 4);
    assert!(feed.delayed_until(&pacer).is_some());
    append(&mut feed, 1);
    assert!(feed.delayed_until(&pacer).is_none(), "near the limit in bytes");

    let (mut feed, pacer, _) = feed_after_pass(600, LIMITS);
    feed.note_position(60_000 - FULL_SEND_BYTES + 1);
    assert!(feed.delayed_until(&pacer).is_some());
    feed.note_position(60_000 - FULL_SEND_BYTES);
    assert!(feed.delayed_until(&pacer).is_none(), "a subscriber is far behind");
}

fn frames(engine: &mut ShardEngine<()>, feed: FeedId, count: u8) {
    let (bytes, ends): (Vec<u8>, Vec<u32>) = (1..=count).map(|number| (number, u32::from(number))).unzip();
    assert_eq!(engine.append(feed, &bytes, &ends), []);
}

#[test]
fn delayed_feed_is_sent_after_interval_or_when_unsaturated() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    theirs.set_nonblocking(true).unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
    let feed = engine.create_feed(LIMITS);
    engine.subscribe(id, feed, false);
    let mut read = || {
        let mut bytes = [0; 64];
        theirs.read(&mut bytes).unwrap_or(0)
    };
    let deadline = || Instant::now() + ms(60_000);

    engine.pacer.busy_windows = BUSY_WINDOWS;
    engine.pacer.interval = ms(3_600_000);
    frames(&mut engine, feed, 5);
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.next_feed_deadline()), (5, None), "the first pass is not delayed");

    frames(&mut engine, feed, 5);
    engine.flush(deadline(), None).unwrap();
    frames(&mut engine, feed, 2);
    engine.flush(deadline(), None).unwrap();
    assert!(engine.next_feed_deadline().is_some_and(|until| until > Instant::now() + ms(1_000_000)));
    assert_eq!((read(), engine.has_output()), (0, false), "the feed is delayed and no other output is ready");
    engine.pacer.interval = Duration::ZERO;
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.next_feed_deadline()), (7, None));

    engine.pacer.interval = ms(3_600_000);
    frames(&mut engine, feed, 4);
    engine.flush(deadline(), None).unwrap();
    assert_eq!(read(), 0);
    engine.pacer.busy_windows = 0;
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.has_output()), (4, false));

    engine.pacer.busy_windows = BUSY_WINDOWS;
    frames(&mut engine, feed, 4);
    engine.flush(deadline(), None).unwrap();
    engine.unsubscribe(id);
    assert!(engine.remove_feed(feed) && engine.next_feed_deadline().is_none());
    engine.flush(deadline(), None).unwrap();
}

#[test]
fn pacing_delay_does_not_count_as_lag() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
    let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: 20, ..LIMITS });
    engine.subscribe(id, feed, false);
    engine.pacer.busy_windows = BUSY_WINDOWS;
    engine.pacer.interval = ms(3_600_000);
    frames(&mut engine, feed, 5);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    frames(&mut engine, feed, 5);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    assert!(engine.next_feed_deadline().is_some());
    frames(&mut engine, feed, 200);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    let mut bytes = [0; 256];
    assert_eq!(theirs.read(&mut bytes).unwrap(), 210, "a large batch ends the delay");
}

/// Subscribes `count` connections and returns their client sockets.
fn add_subscribers(engine: &mut ShardEngine<()>, feed: FeedId, count: usize) -> Vec<UnixStream> {
    let connect = |_| {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        engine.subscribe(id, feed, false);
        theirs
    };
    (0..count).map(connect).collect()
}

#[test]
fn delivered_frames_are_counted_while_subscribers_lag() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = add_subscribers(&mut engine, feed, 2);
    let ends: Vec<u32> = (1..=100).map(|frame| frame * 1024).collect();
    assert_eq!(engine.append(feed, &[0; 100 * 1024], &ends), []);
    // Each flush makes one pass.
    for frames in [MAX_SEND_BYTES as u64 / 1024, 100] {
        engine.flush(Instant::now(), None).unwrap();
        assert_eq!(engine.counters.delivered_frames_total, 2 * frames);
    }
}

#[test]
fn commit_on_shared_core_joins_current_pass() {
    let shared = ShardWriterYieldFlags::default();
    // Cases: subscribers, saturation, and how many have the first row when the flush returns.
    for (subscribers, saturated, served) in [(40, false, 32), (32, false, 32), (40, true, 40)] {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        engine.pacer.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let mut peers = add_subscribers(&mut engine, feed, subscribers);
        let mut received =
            || -> Vec<usize> { peers.iter_mut().map(|peer| peer.read(&mut [0; 8]).unwrap_or(0)).collect() };
        frames(&mut engine, feed, 1);
        shared.signal_commit();
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!(engine.counters.sends_total, served);
        assert_eq!(engine.has_output(), (served as usize) < subscribers);
        assert_eq!(received().into_iter().sum::<usize>(), served as usize);

        let _ = shared.take_commit();
        frames(&mut engine, feed, 1);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert!(!engine.has_output());
        assert_eq!(engine.counters.sends_total, served + subscribers as u64, "both rows in one send, or one each");
        assert!(
            received()
                .into_iter()
                .enumerate()
                .all(|(index, bytes)| bytes == if index < served as usize { 1 } else { 2 })
        );
    }
}

#[test]
fn batches_are_small_while_writer_is_busy() {
    let shared = ShardWriterYieldFlags::default();
    for (working, saturated, sends) in [(true, false, 8), (false, false, 32), (true, true, 40)] {
        if working {
            shared.set_writer_busy()
        } else {
            shared.set_writer_idle()
        }
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        engine.pacer.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let _peers = add_subscribers(&mut engine, feed, 40);
        frames(&mut engine, feed, 1);
        shared.signal_commit();
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!(engine.counters.sends_total, sends, "working: {working}, saturated: {saturated}");
        let _ = shared.take_commit();
    }
}

#[test]
fn saturated_shard_yields_after_half_batch() {
    for (saturated, batches) in [(false, 2), (true, 4)] {
        let (mut engine, shared) =
            (ShardEngine::new(ShardSettings::default()).unwrap(), ShardWriterYieldFlags::default());
        engine.pacer.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let _peers = add_subscribers(&mut engine, feed, 64);
        frames(&mut engine, feed, 1);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!((engine.counters.sends_total, shared.batches()), (64, batches));
    }
}

#[test]
fn live_frames_have_priority_over_replay_pages() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let mut open = || {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        (id, theirs)
    };
    let (live, _live_socket) = open();
    let replays: Vec<_> = (0..6).map(|_| open()).collect();
    let feed = engine.create_feed(LIMITS);
    engine.subscribe(live, feed, false);
    for (id, _) in &replays {
        engine.queue_page(*id, vec![7; 40 * 1024]);
    }
    frames(&mut engine, feed, 1);
    let sent = |engine: &ShardEngine<()>| {
        let left: Vec<usize> = replays.iter().map(|(id, _)| 40 - engine.conn(*id).unwrap().out_bytes / 1024).collect();
        left
    };
    // With an expired deadline, the flush loop runs exactly once.
    engine.flush(Instant::now(), None).unwrap();
    assert_eq!(sent(&engine), [32, 32, 0, 0, 0, 0]);
    assert_eq!(engine.counters.delivered_frames_total, 1);
    frames(&mut engine, feed, 1);
    engine.flush(Instant::now(), None).unwrap();
    assert_eq!(sent(&engine), [32, 32, 32, 32, 0, 0]);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    assert_eq!(sent(&engine), [40; 6]);
}

#[test]
fn close_bypasses_page_queue_and_closed_connections_are_skipped() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let (feed, quiet) = (engine.create_feed(LIMITS), engine.create_feed(LIMITS));
    let mut peers = add_subscribers(&mut engine, quiet, 8);
    let replays = engine.open_connections();
    let _live = add_subscribers(&mut engine, feed, 1);
    replays.iter().for_each(|id| engine.queue_page(*id, vec![7; 100]));
    let mut iterate = |engine: &mut ShardEngine<()>| -> Vec<usize> {
        frames(engine, feed, 1);
        engine.flush(Instant::now(), None).unwrap();
        peers.iter_mut().map(|peer| peer.read(&mut [0; 200]).unwrap_or(0)).collect()
    };
    assert_eq!(iterate(&mut engine), [100, 100, 0, 0, 0, 0, 0, 0]);
    engine.abort(replays[2]);
    engine.echo_close(replays[7]);
    let received = iterate(&mut engine);
    assert!(received[..7] == [0, 0, 0, 100, 100, 0, 0] && (1..100).contains(&received[7]), "{received:?}");
}

#[test]
fn send_time_matches_time_used_by_iteration() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feeds: Vec<_> = (0..300).map(|_| engine.create_feed(LIMITS)).collect();
    let _peers: Vec<_> = feeds.iter().map(|feed| add_subscribers(&mut engine, *feed, 1)).collect();
    feeds.iter().for_each(|feed| frames(&mut engine, *feed, 1));
    engine.send_phase(Instant::now().checked_sub(ms(10_000)).unwrap(), None).unwrap();
    assert_eq!(engine.counters.delivered_frames_total, 300);
}

#[test]
fn expired_deadline_sends_one_batch_of_pages() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = add_subscribers(&mut engine, feed, 3 * MAX_BATCH_SENDS);
    engine.open_connections().into_iter().for_each(|id| engine.queue_page(id, vec![7; 100]));
    for batches in 1..=3 {
        assert!(engine.has_output());
        engine.flush(Instant::now(), None).unwrap();
        assert_eq!(engine.counters.sends_total, batches * MAX_BATCH_SENDS as u64);
    }
}
