//! Tests of compressed feeds and of switching subscribers to them.

use std::io::Read as _;
use std::os::unix::net::UnixStream;

use flate2::{Decompress, FlushDecompress};
use streamcast_proto::{OPCODE_TEXT, frame_payload, push_frame, split_first_frame};

use super::*;
use crate::connection::state::ConnectionPhase;
use crate::engine::{ShardSettings, SubscriberBacklogLimits};
use crate::test_support::flush;

const LIMITS: SubscriberBacklogLimits =
    SubscriberBacklogLimits { max_backlog_frames: 1_000, max_backlog_bytes: 16 << 20 };

/// Client-side decoder for possibly compressed frames.
struct TestInflater {
    inflate: Decompress,
    compressed: usize,
}

impl TestInflater {
    fn new() -> Self {
        Self { inflate: Decompress::new_with_window_bits(false, WINDOW_BITS), compressed: 0 }
    }

    fn messages(&mut self, mut frames: &[u8]) -> Vec<String> {
        let mut messages = Vec::new();
        while let Some((first, rest)) = split_first_frame(frames) {
            let mut message = frame_payload(first).to_vec();
            if first[0] & RSV1_COMPRESSED != 0 {
                message.extend_from_slice(&SYNC_FLUSH_TRAILER);
                let mut plain = Vec::with_capacity(1 << 20);
                self.inflate.decompress_vec(&message, &mut plain, FlushDecompress::Sync).expect("valid deflate data");
                message = plain;
                self.compressed += 1;
            }
            messages.push(String::from_utf8(message).expect("text"));
            frames = rest;
        }
        assert!(frames.is_empty(), "trailing partial frame");
        messages
    }
}

struct TestSubscriber {
    id: ConnId,
    socket: UnixStream,
    inflater: TestInflater,
    received: Vec<u8>,
}

impl TestSubscriber {
    fn subscribed(engine: &mut ShardEngine<()>, feed: FeedId, accepts_deflate: bool) -> Self {
        let (ours, socket) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        ours.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        let conn = engine.conn_mut(id).unwrap();
        (conn.phase, conn.accepts_deflate) = (ConnectionPhase::Open, accepts_deflate);
        engine.subscribe(id, feed, false);
        Self { id, socket, inflater: TestInflater::new(), received: Vec::new() }
    }

    /// Reads until the engine has nothing more to send.
    fn read(&mut self, engine: &mut ShardEngine<()>) {
        let mut bytes = vec![0; 1 << 20];
        loop {
            while let Ok(count @ 1..) = self.socket.read(&mut bytes) {
                self.received.extend_from_slice(&bytes[..count]);
            }
            if !engine.conn(self.id).is_some_and(|conn| conn.blocked) {
                return;
            }
            engine.unblock(self.id, 0);
            flush(engine);
        }
    }

    fn messages(&mut self) -> Vec<String> {
        self.inflater.messages(&std::mem::take(&mut self.received))
    }
}

fn row(number: usize) -> String {
    format!("[{number},17000000{number:08},{{\"symbol\":\"S{}\",\"price\":{}.25}}]", number % 100, number * 7 % 900)
}

fn rows(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(row).collect()
}

fn frames(rows: &[String]) -> (Vec<u8>, Vec<u32>) {
    let (mut bytes, mut ends) = (Vec::new(), Vec::new());
    for row in rows {
        push_frame(&mut bytes, OPCODE_TEXT, row.as_bytes());
        ends.push(bytes.len() as u32);
    }
    (bytes, ends)
}

fn append(engine: &mut ShardEngine<()>, feed: FeedId, numbers: std::ops::Range<usize>) -> Vec<LaggingSubscriber> {
    let (bytes, ends) = frames(&rows(numbers));
    engine.append(feed, &bytes, &ends)
}

/// Refills the compression time budget, so that a slow test machine does not affect the result.
fn refill_budget(engine: &mut ShardEngine<()>) {
    engine.deflate.budget = CompressionTimeBudget { left_ns: MAX_BURST_NS, updated_at: Instant::now() };
}

/// Appends rows in batches smaller than the clock check interval, so that all of them are compressed.
fn append_within_budget(engine: &mut ShardEngine<()>, feed: FeedId, numbers: std::ops::Range<usize>) {
    for start in numbers.clone().step_by(50) {
        refill_budget(engine);
        append(engine, feed, start..numbers.end.min(start + 50));
    }
}

fn engine() -> (ShardEngine<()>, FeedId) {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    (engine, feed)
}

#[test]
fn subscribers_receive_every_row_regardless_of_join_time() {
    let (mut engine, feed) = engine();
    let mut peers = vec![(0, TestSubscriber::subscribed(&mut engine, feed, false))];
    for number in 0..3_000 {
        if number % 100 == 0 && number < 2_000 {
            peers.push((number, TestSubscriber::subscribed(&mut engine, feed, number % 300 != 0)));
        }
        refill_budget(&mut engine);
        append(&mut engine, feed, number..number + 1);
        if number % 7 == 0 {
            flush(&mut engine);
        }
        // The first subscriber reads only at the end.
        peers.iter_mut().skip(1).for_each(|(_, peer)| peer.read(&mut engine));
    }
    flush(&mut engine);
    for (first, peer) in &mut peers {
        let accepts_deflate = engine.accepts_deflate(peer.id);
        peer.read(&mut engine);
        assert_eq!(peer.messages(), rows(*first..3_000));
        let compressed = peer.inflater.compressed;
        assert!(if accepts_deflate {
            compressed >= 3_000 - *first - 2 * RESET_INTERVAL_FRAMES as usize
        } else {
            compressed == 0
        });
    }
    assert!(engine.counters.deflate_output_bytes_total * 2 < engine.counters.deflate_read_bytes_total);
    // The compressor is removed with its last subscriber.
    assert!(!engine.remove_feed(feed));
    assert_eq!(engine.feeds(), 2);
    peers.iter().for_each(|(_, peer)| engine.unsubscribe(peer.id));
    assert!(engine.remove_feed(feed));
    assert_eq!((engine.feeds(), engine.deflate.feeds, engine.backlog_bytes()), (0, 0, 0));
}

#[test]
fn leaving_compressed_feed_returns_next_row_prefix() {
    let (mut engine, feed) = engine();
    let mut peer = TestSubscriber::subscribed(&mut engine, feed, true);
    append(&mut engine, feed, 0..10);
    flush(&mut engine);
    append(&mut engine, feed, 10..20);
    let row_10 = |prefix: &[u8]| frame_payload(prefix).starts_with(b"[10,");
    assert_eq!(engine.subscribers_with_unsent(feed, row_10), [peer.id]);
    assert!(engine.leave(peer.id).is_some_and(|prefix| row_10(&prefix)));
    assert_eq!(engine.subscribers_with_unsent(feed, row_10), []);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(0..10));
    // After rejoining, the subscriber gets uncompressed frames until the next context reset.
    engine.subscribe(peer.id, feed, false);
    append(&mut engine, feed, 30..900);
    flush(&mut engine);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(30..900));
}

#[test]
fn rows_queued_at_feed_switch_can_be_retracted() {
    let (mut engine, feed) = engine();
    // An existing subscriber keeps the compressor from resetting as soon as the second one joins.
    let _other = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 0..200);
    let mut late = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 200..300);
    append(&mut engine, feed, 300..310);
    assert!(engine.retract_pages(late.id, |_| false).is_none());
    let prefix = engine.retract_pages(late.id, |first| frame_payload(first).starts_with(b"[200,"));
    assert!(prefix.is_some(), "the rows are in the private output queue");
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.messages(), rows(300..310));
}

#[test]
fn backlog_limit_applies_to_compressed_feed() {
    let (mut engine, feed) = engine();
    let peer = TestSubscriber::subscribed(&mut engine, feed, true);
    let mut number = 0;
    let lagging = loop {
        let lagging = append(&mut engine, feed, number..number + 500);
        flush(&mut engine);
        number += 500;
        assert!(number < 1_000_000, "the backlog limit was never reached");
        if let Some(lagging) = lagging.first() {
            break *lagging;
        }
    };
    assert_eq!((lagging.conn, engine.lag_frames(feed) > 1_000), (peer.id, true));
    assert_eq!(engine.overrun(feed).len(), 1);
    engine.drop_lagging(lagging, 4429, "too slow");
    let mut peer = peer;
    peer.read(&mut engine);
    let close = peer.received.split_off(peer.received.len() - 12);
    assert_eq!(&close[..4], [0x88, 10, 0x11, 0x4d]);
    let got = peer.messages();
    assert_eq!(got, rows(0..got.len()), "the final frames have no gap");
}

#[test]
fn lagging_subscriber_gets_whole_frames_after_feed_switch() {
    let (mut engine, feed) = engine();
    let _other = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 0..200);
    let mut late = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 200..300);
    let lagging = engine.overrun(feed).into_iter().find(|lagging| lagging.conn == late.id).unwrap();
    // The context reset moves the subscriber to the compressed ring, where its old position is meaningless.
    append(&mut engine, feed, 300..900);
    engine.drop_lagging(lagging, 4429, "");
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.received.split_off(late.received.len() - 4), [0x88, 2, 0x11, 0x4d]);
    assert_eq!(late.messages(), rows(200..900));
}

#[test]
fn feed_switch_completes_partial_frame_before_close() {
    let (mut engine, feed) = engine();
    let _other = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 0..200);
    let mut late = TestSubscriber::subscribed(&mut engine, feed, true);
    socket2::SockRef::from(&engine.conn(late.id).unwrap().socket).set_send_buffer_size(4_096).unwrap();
    let wide = ["x".repeat(MAX_SWITCH_LAG_BYTES as usize / 2)];
    let (bytes, ends) = frames(&wide);
    engine.append(feed, &bytes, &ends);
    flush(&mut engine);
    assert!(engine.conn(late.id).unwrap().blocked);
    append_within_budget(&mut engine, feed, 200..400);
    assert!(engine.feeds[feed.0 as usize].slots.is_empty(), "the subscriber has switched feeds");
    engine.echo_close(late.id);
    late.read(&mut engine);
    assert_eq!(late.received.split_off(late.received.len() - 4), [0x88, 2, 0x03, 0xe8]);
    assert_eq!(late.messages(), wide);
}

#[test]
fn wide_rows_trigger_early_context_reset() {
    let (mut engine, feed) = engine();
    let _other = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 0..1);
    let mut late = TestSubscriber::subscribed(&mut engine, feed, true);
    let wide: Vec<String> = (0..100).map(|number| row(number).repeat(20)).collect();
    for row in wide.chunks(1) {
        let (bytes, ends) = frames(row);
        refill_budget(&mut engine);
        engine.append(feed, &bytes, &ends);
    }
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.messages(), wide);
    assert!(late.inflater.compressed > 50, "{} are compressed", late.inflater.compressed);
}

#[test]
fn frames_are_uncompressed_when_budget_is_spent() {
    let (mut engine, feed) = engine();
    let mut peer = TestSubscriber::subscribed(&mut engine, feed, true);
    append_within_budget(&mut engine, feed, 0..100);
    engine.deflate.budget = CompressionTimeBudget { left_ns: 0, updated_at: Instant::now() + Duration::from_secs(9) };
    append(&mut engine, feed, 100..200);
    assert_eq!(engine.counters.undeflated_frames_total, 100);
    append_within_budget(&mut engine, feed, 200..300);
    flush(&mut engine);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(0..300));
    assert_eq!(peer.inflater.compressed, 200);
    let companion = engine.feeds[feed.0 as usize].deflate_feed.unwrap();
    let compressor = &mut engine.feeds[companion as usize].deflated.as_mut().unwrap().compressor;
    for is_high_level in [false, true] {
        compressor.frames = RESET_INTERVAL_FRAMES;
        compressor.reset_context(compressor.since + 2 * SLOW_FEED_INTERVAL);
        assert_eq!(compressor.is_high_level, is_high_level, "skipped frames rule out the high level");
    }
}

#[test]
fn budget_refills_with_share_of_other_time() {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut budget = CompressionTimeBudget { left_ns: MAX_BURST_NS, updated_at: start };
    assert!(budget.update(at(4), true) && !budget.update(at(9), true));
    assert_eq!(budget.left_ns, -4_000_000, "an overrun becomes debt");
    assert!(!budget.update(at(25), false) && budget.update(at(26), false));
    budget.update(at(10_000), false);
    assert_eq!(budget.left_ns, MAX_BURST_NS);
    assert!(!budget.update(at(12_000), true) && budget.update(at(12_021), false), "debt from a stall is capped");
}

#[test]
fn no_compressor_is_created_for_departed_subscriber() {
    let (mut engine, feed) = engine();
    let _stays = TestSubscriber::subscribed(&mut engine, feed, false);
    let transient = TestSubscriber::subscribed(&mut engine, feed, true);
    engine.unsubscribe(transient.id);
    append(&mut engine, feed, 0..5);
    assert_eq!((engine.feeds(), engine.feeds[feed.0 as usize].has_deflate_subscribers), (1, false));
}

#[test]
fn number_of_compressors_is_limited() {
    let (mut engine, _) = engine();
    let mut peers = Vec::new();
    for _ in 0..MAX_DEFLATED_FEEDS + 3 {
        let feed = engine.create_feed(LIMITS);
        peers.push((feed, TestSubscriber::subscribed(&mut engine, feed, true)));
        refill_budget(&mut engine);
        append(&mut engine, feed, 0..5);
    }
    flush(&mut engine);
    let mut deflated = 0;
    for (_, peer) in &mut peers {
        peer.read(&mut engine);
        assert_eq!(peer.messages(), rows(0..5));
        deflated += usize::from(peer.inflater.compressed > 0);
    }
    assert_eq!(deflated, MAX_DEFLATED_FEEDS);
    let (feed, first) = &peers[0];
    engine.unsubscribe(first.id);
    assert!(engine.remove_feed(*feed));
    let (feed, last) = &mut peers[MAX_DEFLATED_FEEDS + 2];
    refill_budget(&mut engine);
    append(&mut engine, *feed, 5..9);
    flush(&mut engine);
    last.read(&mut engine);
    assert_eq!((last.messages(), last.inflater.compressed), (rows(5..9), 4), "capacity is available again");
}

#[test]
fn compressed_page_is_self_contained_with_plain_first_frame() {
    let (bytes, ends) = frames(&rows(0..700));
    let page = deflate_page(&bytes);
    assert_eq!(page[..ends[0] as usize], bytes[..ends[0] as usize]);
    assert!(page.len() * 2 < bytes.len());
    // The page must decode regardless of the peer's existing window.
    let mut inflater = TestInflater::new();
    for _ in 0..2 {
        assert_eq!(inflater.messages(&page), rows(0..700));
    }
    assert!(deflate_page(&[]).is_empty());
}

#[test]
fn slow_feed_uses_higher_level_for_small_rows() {
    let (small, large) = (frames(&rows(0..RESET_INTERVAL_FRAMES as usize)), frames(&["[1,".repeat(1_000)]));
    let start = Instant::now();
    let mut compressor = FrameCompressor::new(start);
    let push = |compressor: &mut FrameCompressor| {
        let (mut out, mut start) = (Vec::new(), 0);
        for end in &small.1 {
            compressor.push(&small.0[start..*end as usize], &mut out);
            start = *end as usize;
        }
        out
    };
    let quick = push(&mut compressor);
    compressor.reset_context(start + SLOW_FEED_INTERVAL / 2);
    assert!(!compressor.is_high_level);
    push(&mut compressor);
    compressor.reset_context(start + SLOW_FEED_INTERVAL * 2);
    assert!(compressor.is_high_level);
    let thorough = push(&mut compressor);
    assert!(thorough.len() < quick.len());
    let mut mixed = thorough;
    compressor.push(&large.0, &mut mixed);
    assert!(!compressor.is_high_level);
    assert_eq!(TestInflater::new().messages(&mixed).len(), RESET_INTERVAL_FRAMES as usize + 1);
}

#[test]
fn incompressible_frames_round_trip() {
    let mut state = 1u64;
    let mut noise = |length: usize| {
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            char::from(b' ' + (state >> 33) as u8 % 94)
        };
        (0..length).map(|_| next()).collect::<String>()
    };
    let messages: Vec<String> = [1, 2, 125, 126, 5_000, 70_000, 300_000, 1, 0, 3].into_iter().map(&mut noise).collect();
    for high_level in [false, true] {
        let mut compressor = FrameCompressor::new(Instant::now());
        compressor.reset_with_level(high_level);
        let mut out = Vec::new();
        for message in &messages {
            compressor.push(&frames(std::slice::from_ref(message)).0, &mut out);
        }
        assert_eq!(TestInflater::new().messages(&out), messages);
    }
}

#[test]
fn frame_prefixes_count_as_backlog() {
    let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
    let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_bytes: 10_000, ..LIMITS });
    let mut peer = TestSubscriber::subscribed(&mut engine, feed, true);
    let (bytes, ends) = frames(&[row(0)]);
    let mut append = |_: &usize| {
        refill_budget(&mut engine);
        !engine.append(feed, &bytes, &ends).is_empty()
    };
    let count = (1..1_000).find(&mut append).expect("prefixes count towards the byte limit");
    assert!(count * FRAME_PREFIX_BYTES <= 10_000, "{count} frames");
    assert!(engine.backlog_bytes() > 10_000);
    flush(&mut engine);
    peer.read(&mut engine);
    assert!(engine.backlog_bytes() < 10_000 - (count * FRAME_PREFIX_BYTES / 2) as u64);
}
