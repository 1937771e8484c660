//! When a shard counts as saturated, and when a feed rests between passes.

use std::io::Read;
use std::os::unix::net::UnixStream;

use streamcast_sys::shared::SharedCore;

use super::*;
use crate::conn::Phase;
use crate::engine::{Engine, FeedId, Settings};
use crate::flush::SEND_BYTES;
use crate::sender::BATCH_SENDS;

const LIMITS: FeedLimits = FeedLimits { max_backlog_frames: 1_000, max_backlog_bytes: 1 << 20 };

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A shard's clock, and what it has done until then.
struct Shard {
    pace: Pace,
    now: Instant,
    frames: u64,
}

impl Shard {
    fn new() -> Self {
        let now = Instant::now();
        Self { pace: Pace::new(now), now, frames: 0 }
    }

    /// One window in which the shard waits for so many milliseconds and sends so many frames with each of 100 sends.
    fn window(&mut self, waits: u64, frames_a_send: u64) -> bool {
        self.window_with_passes(waits, WINDOW - ms(waits), frames_a_send)
    }

    /// The same for as long as it takes to become saturated.
    fn windows(&mut self, waits: u64, frames_a_send: u64) -> bool {
        (0..BUSY_WINDOWS).fold(false, |_, _| self.window(waits, frames_a_send))
    }

    fn window_with_passes(&mut self, waits: u64, in_passes: Duration, frames_a_send: u64) -> bool {
        self.pace.in_passes += in_passes;
        self.pace.sends_total += 100;
        self.frames += 100 * frames_a_send;
        let before = self.now + WINDOW - ms(waits);
        self.now += WINDOW;
        self.pace.turned(before, self.now, self.frames);
        self.pace.is_saturated()
    }
}

#[test]
fn a_shard_is_saturated_while_it_hardly_waits_and_its_sends_carry_much() {
    let mut shard = Shard::new();
    assert!(!shard.windows(6, 50), "with time left");
    assert!(!shard.windows(0, 2), "with small sends");
    assert!(shard.windows(5, 3));
    assert!(shard.window(12, 50), "the space it gets by waiting must not end the waiting");
    assert!(!shard.window(13, 50));
    assert!(!shard.windows(12, 50), "calm again");
    assert!(shard.windows(0, 50));
    shard.now += ms(500);
    shard.pace.turned(shard.now - ms(500), shard.now, shard.frames);
    assert!(!shard.pace.is_saturated(), "after silence");
}

#[test]
fn pauses_of_the_machine_do_not_saturate_a_shard() {
    let mut shard = Shard::new();
    for _ in 0..5 {
        assert!(!shard.window(0, 15), "the pause");
        assert!(!shard.window(0, 4), "catching up");
        assert!(!shard.window(2, 1));
    }
}

#[test]
fn frames_that_gather_in_the_space_do_not_keep_it_up() {
    let mut shard = Shard::new();
    assert!(shard.windows(0, 15));
    // A row every millisecond, a pass every six.
    assert!(shard.window_with_passes(6, WINDOW / 2, 6), "three rows come during a pass");
    assert!(!shard.window_with_passes(6, WINDOW / 6, 6), "each row could have a pass of its own");
}

#[test]
fn a_shard_that_sends_nothing_is_not_saturated_however_busy() {
    let mut shard = Shard::new();
    for _ in 0..3 {
        shard.now += WINDOW;
        shard.pace.turned(shard.now, shard.now, 0);
        assert!(!shard.pace.is_saturated());
    }
}

/// A feed whose last pass carried `frames` of 100 bytes, and a saturated shard.
fn passed(frames: usize, limits: FeedLimits) -> (Feed, Pace, Instant) {
    let mut feed = Feed::new(limits, Meter::default());
    let now = Instant::now();
    append(&mut feed, frames);
    feed.begin_pass(now);
    (feed, Pace { busy_windows: BUSY_WINDOWS, ..Pace::new(now) }, now)
}

fn append(feed: &mut Feed, frames: usize) {
    feed.ring.append(&vec![0; 100 * frames], (1..=frames as u32).map(|frame| 100 * frame));
}

#[test]
fn a_feed_rests_when_its_passes_carry_something_and_the_shard_is_saturated() {
    let (mut feed, mut pace, now) = passed(3, LIMITS);
    append(&mut feed, 1);
    assert_eq!(feed.rests_until(&pace), Some(now + SPACE));
    feed.begin_pass(now);
    feed.begin_pass(now + ms(1));
    assert_eq!(feed.rests_until(&pace), None, "one more frame is not worth it");
    append(&mut feed, 3);
    feed.begin_pass(now);
    feed.begin_pass(now + ms(1));
    assert_eq!(feed.rests_until(&pace), Some(now + SPACE), "a pass with what was left is no pass");
    feed.cursor = 1;
    assert_eq!(feed.rests_until(&pace), None, "in the middle of a pass");
    feed.cursor = 0;
    pace.busy_windows = 0;
    assert_eq!(feed.rests_until(&pace), None, "with time left");
    let (feed, pace, _) = passed(2, LIMITS);
    assert_eq!(feed.rests_until(&pace), None, "with small sends");
    assert_eq!(Feed::new(LIMITS, Meter::default()).rests_until(&pace), None, "before the first pass");
}

#[test]
fn a_pass_that_fills_the_space_is_followed_by_a_sixth_of_it() {
    for (took, until) in [(2, 6), (5, 6), (6, 7), (20, 21)] {
        let (mut feed, pace, now) = passed(3, LIMITS);
        feed.end_pass(now + ms(took));
        assert_eq!(feed.rests_until(&pace), Some(now + ms(until)));
        feed.begin_pass(now + ms(30));
        feed.end_pass(now + ms(31));
        assert_eq!(feed.rests_until(&pace), Some(now + ms(until)), "a pass with what was left is no pass");
        append(&mut feed, 3);
        feed.begin_pass(now + ms(40));
        feed.end_pass(now + ms(40 + took));
        assert_eq!(feed.rests_until(&pace), Some(now + ms(40 + until)));
    }
}

#[test]
fn a_pass_that_was_interrupted_has_not_ended() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = follow(&mut engine, feed, 2 * BATCH_SENDS);
    frames(&mut engine, feed, 5);
    for has_ended in [false, true] {
        engine.flush(Instant::now(), None).unwrap();
        assert!(engine.feeds.iter().all(|(_, feed)| feed.pass.ended.is_some() == has_ended));
    }
}

#[test]
fn a_feed_does_not_rest_when_it_has_enough_or_somebody_is_far_behind() {
    let (mut feed, pace, _) = passed(3, LIMITS);
    append(&mut feed, 491);
    assert!(feed.rests_until(&pace).is_some());
    append(&mut feed, 1);
    assert!(feed.rests_until(&pace).is_none(), "a send is full");

    let few = FeedLimits { max_backlog_frames: 7, ..LIMITS };
    let (mut feed, pace, _) = passed(3, few);
    append(&mut feed, 3);
    assert!(feed.rests_until(&pace).is_some());
    append(&mut feed, 1);
    assert!(feed.rests_until(&pace).is_none(), "near the limit in frames");

    let small = FeedLimits { max_backlog_bytes: 1_000, ..LIMITS };
    let (mut feed, pace, _) = passed(3, small);
    append(&mut feed, 4);
    assert!(feed.rests_until(&pace).is_some());
    append(&mut feed, 1);
    assert!(feed.rests_until(&pace).is_none(), "near the limit in bytes");

    let (mut feed, pace, _) = passed(600, LIMITS);
    feed.passed(60_000 - FULL_BYTES + 1);
    assert!(feed.rests_until(&pace).is_some());
    feed.passed(60_000 - FULL_BYTES);
    assert!(feed.rests_until(&pace).is_none(), "somebody has more to get");
}

fn frames(engine: &mut Engine<()>, feed: FeedId, count: u8) {
    let (bytes, ends): (Vec<u8>, Vec<u32>) = (1..=count).map(|number| (number, u32::from(number))).unzip();
    assert_eq!(engine.append(feed, &bytes, &ends), []);
}

#[test]
fn what_rests_goes_out_when_the_space_is_over_and_at_once_when_the_core_has_time() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    theirs.set_nonblocking(true).unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = Phase::Open;
    let feed = engine.create_feed(LIMITS);
    engine.subscribe(id, feed, false);
    let mut read = || {
        let mut bytes = [0; 64];
        theirs.read(&mut bytes).unwrap_or(0)
    };
    let deadline = || Instant::now() + ms(60_000);

    engine.pace.busy_windows = BUSY_WINDOWS;
    engine.pace.space = ms(3_600_000);
    frames(&mut engine, feed, 5);
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.rest_ends()), (5, None), "the first pass waits for nothing");

    frames(&mut engine, feed, 5);
    engine.flush(deadline(), None).unwrap();
    frames(&mut engine, feed, 2);
    engine.flush(deadline(), None).unwrap();
    assert!(engine.rest_ends().is_some_and(|until| until > Instant::now() + ms(1_000_000)));
    assert_eq!((read(), engine.has_output()), (0, false), "it rests, and nothing else is to be done");
    engine.pace.space = Duration::ZERO;
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.rest_ends()), (7, None));

    engine.pace.space = ms(3_600_000);
    frames(&mut engine, feed, 4);
    engine.flush(deadline(), None).unwrap();
    assert_eq!(read(), 0);
    engine.pace.busy_windows = 0;
    engine.flush(deadline(), None).unwrap();
    assert_eq!((read(), engine.has_output()), (4, false));

    engine.pace.busy_windows = BUSY_WINDOWS;
    frames(&mut engine, feed, 4);
    engine.flush(deadline(), None).unwrap();
    engine.unsubscribe(id);
    assert!(engine.remove_feed(feed) && engine.rest_ends().is_none());
    engine.flush(deadline(), None).unwrap();
}

#[test]
fn whoever_keeps_up_with_a_feed_that_rests_may_have_any_batch() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let id = engine.insert(ours.into());
    engine.conn_mut(id).unwrap().phase = Phase::Open;
    let feed = engine.create_feed(FeedLimits { max_backlog_frames: 20, ..LIMITS });
    engine.subscribe(id, feed, false);
    engine.pace.busy_windows = BUSY_WINDOWS;
    engine.pace.space = ms(3_600_000);
    frames(&mut engine, feed, 5);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    frames(&mut engine, feed, 5);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    assert!(engine.rest_ends().is_some());
    frames(&mut engine, feed, 200);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    let mut bytes = [0; 256];
    assert_eq!(theirs.read(&mut bytes).unwrap(), 210, "the batch ends the rest");
}

/// Subscribers of a feed, as their peers see them.
fn follow(engine: &mut Engine<()>, feed: FeedId, count: usize) -> Vec<UnixStream> {
    let connect = |_| {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = Phase::Open;
        engine.subscribe(id, feed, false);
        theirs
    };
    (0..count).map(connect).collect()
}

#[test]
fn frames_count_although_their_subscribers_stay_behind() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = follow(&mut engine, feed, 2);
    let ends: Vec<u32> = (1..=100).map(|frame| frame * 1024).collect();
    assert_eq!(engine.append(feed, &[0; 100 * 1024], &ends), []);
    // One pass each.
    for frames in [SEND_BYTES as u64 / 1024, 100] {
        engine.flush(Instant::now(), None).unwrap();
        assert_eq!(engine.counts.delivered_frames_total, 2 * frames);
    }
}

#[test]
fn news_from_the_neighbour_goes_out_with_the_rest_of_a_pass() {
    let shared = SharedCore::default();
    // Subscribers, whether the core is saturated, and how many have the first row when the pass is interrupted.
    for (subscribers, saturated, served) in [(40, false, 32), (32, false, 32), (40, true, 40)] {
        let mut engine = Engine::new(Settings::default()).unwrap();
        engine.pace.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let mut peers = follow(&mut engine, feed, subscribers);
        let mut heard = || -> Vec<usize> { peers.iter_mut().map(|peer| peer.read(&mut [0; 8]).unwrap_or(0)).collect() };
        frames(&mut engine, feed, 1);
        shared.answered(0);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!(engine.counts.sends_total, served);
        assert_eq!(engine.has_output(), (served as usize) < subscribers);
        assert_eq!(heard().into_iter().sum::<usize>(), served as usize);

        let _ = shared.take_answer();
        frames(&mut engine, feed, 1);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert!(!engine.has_output());
        assert_eq!(engine.counts.sends_total, served + subscribers as u64, "both rows in one send, or one each");
        assert!(
            heard().into_iter().enumerate().all(|(place, bytes)| bytes == if place < served as usize { 1 } else { 2 })
        );
    }
}

#[test]
fn batches_are_small_while_the_neighbour_works_and_the_core_has_time() {
    let shared = SharedCore::default();
    for (working, saturated, sends) in [(true, false, 8), (false, false, 32), (true, true, 40)] {
        if working {
            shared.works()
        } else {
            shared.rests()
        }
        let mut engine = Engine::new(Settings::default()).unwrap();
        engine.pace.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let _peers = follow(&mut engine, feed, 40);
        frames(&mut engine, feed, 1);
        shared.answered(0);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!(engine.counts.sends_total, sends, "working: {working}, saturated: {saturated}");
        let _ = shared.take_answer();
    }
}

#[test]
fn a_saturated_shard_gives_way_after_half_a_batch() {
    for (saturated, batches) in [(false, 2), (true, 4)] {
        let (mut engine, shared) = (Engine::new(Settings::default()).unwrap(), SharedCore::default());
        engine.pace.busy_windows = if saturated { BUSY_WINDOWS } else { 0 };
        let feed = engine.create_feed(LIMITS);
        let _peers = follow(&mut engine, feed, 64);
        frames(&mut engine, feed, 1);
        engine.flush(Instant::now() + ms(60_000), Some(&shared)).unwrap();
        assert_eq!((engine.counts.sends_total, shared.batches()), (64, batches));
    }
}

#[test]
fn pages_of_replays_stand_behind_what_came_live() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let mut open = || {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = Phase::Open;
        (id, theirs)
    };
    let (live, _taker) = open();
    let replays: Vec<_> = (0..6).map(|_| open()).collect();
    let feed = engine.create_feed(LIMITS);
    engine.subscribe(live, feed, false);
    for (id, _) in &replays {
        engine.queue_page(*id, vec![7; 40 * 1024]);
    }
    frames(&mut engine, feed, 1);
    let sent = |engine: &Engine<()>| {
        let left: Vec<usize> = replays.iter().map(|(id, _)| 40 - engine.conn(*id).unwrap().out_bytes / 1024).collect();
        left
    };
    // What is live is over when the loop of the flush comes to its end for the first time.
    engine.flush(Instant::now(), None).unwrap();
    assert_eq!(sent(&engine), [32, 32, 0, 0, 0, 0]);
    assert_eq!(engine.counts.delivered_frames_total, 1);
    frames(&mut engine, feed, 1);
    engine.flush(Instant::now(), None).unwrap();
    assert_eq!(sent(&engine), [32, 32, 32, 32, 0, 0]);
    engine.flush(Instant::now() + ms(60_000), None).unwrap();
    assert_eq!(sent(&engine), [40; 6]);
}

#[test]
fn a_close_does_not_wait_for_the_turn_of_a_page_and_who_has_gone_takes_none() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let (feed, quiet) = (engine.create_feed(LIMITS), engine.create_feed(LIMITS));
    let mut peers = follow(&mut engine, quiet, 8);
    let replays = engine.open_connections();
    let _live = follow(&mut engine, feed, 1);
    replays.iter().for_each(|id| engine.queue_page(*id, vec![7; 100]));
    let mut turn = |engine: &mut Engine<()>| -> Vec<usize> {
        frames(engine, feed, 1);
        engine.flush(Instant::now(), None).unwrap();
        peers.iter_mut().map(|peer| peer.read(&mut [0; 200]).unwrap_or(0)).collect()
    };
    assert_eq!(turn(&mut engine), [100, 100, 0, 0, 0, 0, 0, 0]);
    engine.abort(replays[2]);
    engine.echo_close(replays[7]);
    let heard = turn(&mut engine);
    assert!(heard[..7] == [0, 0, 0, 100, 100, 0, 0] && (1..100).contains(&heard[7]), "{heard:?}");
}

#[test]
fn feeds_get_as_long_as_the_turn_has_taken_before_them() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feeds: Vec<_> = (0..300).map(|_| engine.create_feed(LIMITS)).collect();
    let _peers: Vec<_> = feeds.iter().map(|feed| follow(&mut engine, *feed, 1)).collect();
    feeds.iter().for_each(|feed| frames(&mut engine, *feed, 1));
    engine.send_turn(Instant::now().checked_sub(ms(10_000)).unwrap(), None).unwrap();
    assert_eq!(engine.counts.delivered_frames_total, 300);
}

#[test]
fn a_turn_whose_time_is_up_sends_one_batch_of_pages() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    let _peers = follow(&mut engine, feed, 3 * BATCH_SENDS);
    engine.open_connections().into_iter().for_each(|id| engine.queue_page(id, vec![7; 100]));
    for batches in 1..=3 {
        assert!(engine.has_output());
        engine.flush(Instant::now(), None).unwrap();
        assert_eq!(engine.counts.sends_total, batches * BATCH_SENDS as u64);
    }
}
