//! Compressed feeds, and subscribers that change over to them.

use std::io::Read as _;
use std::os::unix::net::UnixStream;

use flate2::{Decompress, FlushDecompress};
use streamcast_proto::frame::opcode;

use super::*;
use crate::conn::Phase;
use crate::engine::{FeedLimits, Settings};
use crate::loopback_tests::flush;

const LIMITS: FeedLimits = FeedLimits { max_backlog_frames: 1_000, max_backlog_bytes: 16 << 20 };

/// What a peer makes of frames.
struct Inflater {
    inflate: Decompress,
    compressed: usize,
}

impl Inflater {
    fn new() -> Self {
        Self { inflate: Decompress::new_with_window_bits(false, WINDOW_BITS), compressed: 0 }
    }

    fn messages(&mut self, mut frames: &[u8]) -> Vec<String> {
        let mut messages = Vec::new();
        while let Some((first, rest)) = frame::split_first(frames) {
            let mut message = frame::payload(first).to_vec();
            if first[0] & COMPRESSED != 0 {
                message.extend_from_slice(&TAIL);
                let mut plain = Vec::with_capacity(1 << 20);
                self.inflate.decompress_vec(&message, &mut plain, FlushDecompress::Sync).expect("it can be inflated");
                message = plain;
                self.compressed += 1;
            }
            messages.push(String::from_utf8(message).expect("text"));
            frames = rest;
        }
        assert!(frames.is_empty(), "half a frame");
        messages
    }
}

struct Peer {
    id: ConnId,
    socket: UnixStream,
    inflater: Inflater,
    taken: Vec<u8>,
}

impl Peer {
    fn subscribed(engine: &mut Engine<()>, feed: FeedId, inflates: bool) -> Self {
        let (ours, socket) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        ours.set_nonblocking(true).unwrap();
        let id = engine.insert(ours.into());
        let conn = engine.conn_mut(id).unwrap();
        (conn.phase, conn.inflates) = (Phase::Open, inflates);
        engine.subscribe(id, feed, false);
        Self { id, socket, inflater: Inflater::new(), taken: Vec::new() }
    }

    /// Takes all there is.
    fn read(&mut self, engine: &mut Engine<()>) {
        let mut bytes = vec![0; 1 << 20];
        loop {
            while let Ok(count @ 1..) = self.socket.read(&mut bytes) {
                self.taken.extend_from_slice(&bytes[..count]);
            }
            if !engine.conn(self.id).is_some_and(|conn| conn.blocked) {
                return;
            }
            engine.unblock(self.id, 0);
            flush(engine);
        }
    }

    fn messages(&mut self) -> Vec<String> {
        self.inflater.messages(&std::mem::take(&mut self.taken))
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
        frame::push_frame(&mut bytes, opcode::TEXT, row.as_bytes());
        ends.push(bytes.len() as u32);
    }
    (bytes, ends)
}

fn append(engine: &mut Engine<()>, feed: FeedId, numbers: std::ops::Range<usize>) -> Vec<Lagging> {
    let (bytes, ends) = frames(&rows(numbers));
    engine.append(feed, &bytes, &ends)
}

/// The next piece of frames is compressed, however long the machine has held up those before.
fn allow_time(engine: &mut Engine<()>) {
    engine.deflating.allowance = Allowance { left_ns: MOST_AT_ONCE_NS, seen: Instant::now() };
}

/// All of them are compressed: they come in less than a piece at a time, so that the clock has no say.
fn append_in_time(engine: &mut Engine<()>, feed: FeedId, numbers: std::ops::Range<usize>) {
    for start in numbers.clone().step_by(50) {
        allow_time(engine);
        append(engine, feed, start..numbers.end.min(start + 50));
    }
}

fn engine() -> (Engine<()>, FeedId) {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(LIMITS);
    (engine, feed)
}

#[test]
fn everybody_gets_every_row_whenever_they_join() {
    let (mut engine, feed) = engine();
    let mut peers = vec![(0, Peer::subscribed(&mut engine, feed, false))];
    for number in 0..3_000 {
        if number % 100 == 0 && number < 2_000 {
            peers.push((number, Peer::subscribed(&mut engine, feed, number % 300 != 0)));
        }
        allow_time(&mut engine);
        append(&mut engine, feed, number..number + 1);
        if number % 7 == 0 {
            flush(&mut engine);
        }
        // One of them reads late, so that it has some of both kinds to take when it changes over.
        peers.iter_mut().skip(1).for_each(|(_, peer)| peer.read(&mut engine));
    }
    flush(&mut engine);
    for (first, peer) in &mut peers {
        let inflates = engine.inflates(peer.id);
        peer.read(&mut engine);
        assert_eq!(peer.messages(), rows(*first..3_000));
        let compressed = peer.inflater.compressed;
        assert!(if inflates { compressed >= 3_000 - *first - 2 * MEMORY_FRAMES as usize } else { compressed == 0 });
    }
    assert!(engine.counts.deflate_made_bytes_total * 2 < engine.counts.deflate_read_bytes_total);
    // The compressor goes when nobody needs it.
    assert!(!engine.remove_feed(feed));
    assert_eq!(engine.feeds(), 2);
    peers.iter().for_each(|(_, peer)| engine.unsubscribe(peer.id));
    assert!(engine.remove_feed(feed));
    assert_eq!((engine.feeds(), engine.deflating.feeds, engine.backlog_bytes()), (0, 0, 0));
}

#[test]
fn who_leaves_a_compressed_feed_is_told_the_row_it_goes_on_with() {
    let (mut engine, feed) = engine();
    let mut peer = Peer::subscribed(&mut engine, feed, true);
    append(&mut engine, feed, 0..10);
    flush(&mut engine);
    append(&mut engine, feed, 10..20);
    let row_10 = |beginning: &[u8]| frame::payload(beginning).starts_with(b"[10,");
    assert_eq!(engine.waiting(feed, row_10), [peer.id]);
    assert!(engine.leave(peer.id).is_some_and(|beginning| row_10(&beginning)));
    assert_eq!(engine.waiting(feed, row_10), []);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(0..10));
    // Back from the log, it gets what is as it is until the compressor forgets.
    engine.subscribe(peer.id, feed, false);
    append(&mut engine, feed, 30..900);
    flush(&mut engine);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(30..900));
}

#[test]
fn rows_that_were_left_over_at_the_change_can_be_taken_back() {
    let (mut engine, feed) = engine();
    // For it the compressor does not forget at once when another comes.
    let _other = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 0..200);
    let mut late = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 200..300);
    append(&mut engine, feed, 300..310);
    assert!(engine.take_back_pages(late.id, |_| false).is_none());
    let beginning = engine.take_back_pages(late.id, |first| frame::payload(first).starts_with(b"[200,"));
    assert!(beginning.is_some(), "they are its own");
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.messages(), rows(300..310));
}

#[test]
fn who_is_too_far_behind_is_found_among_compressed_frames_too() {
    let (mut engine, feed) = engine();
    let peer = Peer::subscribed(&mut engine, feed, true);
    let mut number = 0;
    let lagging = loop {
        let lagging = append(&mut engine, feed, number..number + 500);
        flush(&mut engine);
        number += 500;
        assert!(number < 1_000_000, "nothing is bounded");
        if let Some(lagging) = lagging.first() {
            break *lagging;
        }
    };
    assert_eq!((lagging.conn, engine.lag_frames(feed) > 1_000), (peer.id, true));
    assert_eq!(engine.overrun(feed).len(), 1);
    engine.drop_lagging(lagging, 4429, "too slow");
    let mut peer = peer;
    peer.read(&mut engine);
    let close = peer.taken.split_off(peer.taken.len() - 12);
    assert_eq!(&close[..4], [0x88, 10, 0x11, 0x4d]);
    let got = peer.messages();
    assert_eq!(got, rows(0..got.len()), "what was accepted for it, without a gap");
}

#[test]
fn who_changes_over_after_it_was_found_lagging_gets_whole_frames() {
    let (mut engine, feed) = engine();
    let _other = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 0..200);
    let mut late = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 200..300);
    let lagging = engine.overrun(feed).into_iter().find(|lagging| lagging.conn == late.id).unwrap();
    // The compressor forgets here, and it goes on in the other ring, where its position means something else.
    append(&mut engine, feed, 300..900);
    engine.drop_lagging(lagging, 4429, "");
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.taken.split_off(late.taken.len() - 4), [0x88, 2, 0x11, 0x4d]);
    assert_eq!(late.messages(), rows(200..900));
}

#[test]
fn who_changes_over_in_the_middle_of_a_frame_gets_the_rest_of_it_before_a_close() {
    let (mut engine, feed) = engine();
    let _other = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 0..200);
    let mut late = Peer::subscribed(&mut engine, feed, true);
    socket2::SockRef::from(&engine.conn(late.id).unwrap().socket).set_send_buffer_size(4_096).unwrap();
    let wide = ["x".repeat(NEAR_BYTES as usize / 2)];
    let (bytes, ends) = frames(&wide);
    engine.append(feed, &bytes, &ends);
    flush(&mut engine);
    assert!(engine.conn(late.id).unwrap().blocked);
    append_in_time(&mut engine, feed, 200..400);
    assert!(engine.feeds[feed.0 as usize].slots.is_empty(), "it has changed over");
    engine.echo_close(late.id);
    late.read(&mut engine);
    assert_eq!(late.taken.split_off(late.taken.len() - 4), [0x88, 2, 0x03, 0xe8]);
    assert_eq!(late.messages(), wide);
}

#[test]
fn who_joins_a_feed_of_wide_rows_changes_over_before_it_is_too_far_behind() {
    let (mut engine, feed) = engine();
    let _other = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 0..1);
    let mut late = Peer::subscribed(&mut engine, feed, true);
    let wide: Vec<String> = (0..100).map(|number| row(number).repeat(20)).collect();
    for row in wide.chunks(1) {
        let (bytes, ends) = frames(row);
        allow_time(&mut engine);
        engine.append(feed, &bytes, &ends);
    }
    flush(&mut engine);
    late.read(&mut engine);
    assert_eq!(late.messages(), wide);
    assert!(late.inflater.compressed > 50, "{} are compressed", late.inflater.compressed);
}

#[test]
fn frames_go_as_they_are_when_compressing_has_had_its_time() {
    let (mut engine, feed) = engine();
    let mut peer = Peer::subscribed(&mut engine, feed, true);
    append_in_time(&mut engine, feed, 0..100);
    engine.deflating.allowance = Allowance { left_ns: 0, seen: Instant::now() + Duration::from_secs(9) };
    append(&mut engine, feed, 100..200);
    assert_eq!(engine.counts.undeflated_frames_total, 100);
    append_in_time(&mut engine, feed, 200..300);
    flush(&mut engine);
    peer.read(&mut engine);
    assert_eq!(peer.messages(), rows(0..300));
    assert_eq!(peer.inflater.compressed, 200);
    let beside = engine.feeds[feed.0 as usize].beside.unwrap();
    let compressor = &mut engine.feeds[beside as usize].deflated.as_mut().unwrap().compressor;
    for is_careful in [false, true] {
        compressor.frames = MEMORY_FRAMES;
        compressor.forget(compressor.since + 2 * UNHURRIED);
        assert_eq!(compressor.is_careful, is_careful, "care is for when none went past");
    }
}

#[test]
fn compressing_earns_a_part_of_the_time_that_others_have() {
    let begun = Instant::now();
    let at = |ms| begun + Duration::from_millis(ms);
    let mut allowance = Allowance { left_ns: MOST_AT_ONCE_NS, seen: begun };
    assert!(allowance.look(at(4), true) && !allowance.look(at(9), true));
    assert_eq!(allowance.left_ns, -4_000_000, "what was too much has to be earned, too");
    assert!(!allowance.look(at(25), false) && allowance.look(at(26), false));
    allowance.look(at(10_000), false);
    assert_eq!(allowance.left_ns, MOST_AT_ONCE_NS);
    assert!(!allowance.look(at(12_000), true) && allowance.look(at(12_021), false), "a stall is not earned again");
}

#[test]
fn a_visitor_that_leaves_before_a_row_comes_costs_nothing() {
    let (mut engine, feed) = engine();
    let _stays = Peer::subscribed(&mut engine, feed, false);
    let visitor = Peer::subscribed(&mut engine, feed, true);
    engine.unsubscribe(visitor.id);
    append(&mut engine, feed, 0..5);
    assert_eq!((engine.feeds(), engine.feeds[feed.0 as usize].has_inflating), (1, false));
}

#[test]
fn so_many_feeds_have_a_compressor_and_no_more() {
    let (mut engine, _) = engine();
    let mut peers = Vec::new();
    for _ in 0..MAX_DEFLATED_FEEDS + 3 {
        let feed = engine.create_feed(LIMITS);
        peers.push((feed, Peer::subscribed(&mut engine, feed, true)));
        allow_time(&mut engine);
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
    allow_time(&mut engine);
    append(&mut engine, *feed, 5..9);
    flush(&mut engine);
    last.read(&mut engine);
    assert_eq!((last.messages(), last.inflater.compressed), (rows(5..9), 4), "there is room again");
}

#[test]
fn a_page_begins_with_a_row_as_it_is_and_stands_alone() {
    let (bytes, ends) = frames(&rows(0..700));
    let page = deflate_page(&bytes);
    assert_eq!(page[..ends[0] as usize], bytes[..ends[0] as usize]);
    assert!(page.len() * 2 < bytes.len());
    // Whatever the peer has had before.
    let mut inflater = Inflater::new();
    for _ in 0..2 {
        assert_eq!(inflater.messages(&page), rows(0..700));
    }
    assert!(deflate_page(&[]).is_empty());
}

#[test]
fn rows_that_come_slowly_are_compressed_with_more_care_unless_they_are_large() {
    let (small, large) = (frames(&rows(0..MEMORY_FRAMES as usize)), frames(&["[1,".repeat(1_000)]));
    let begun = Instant::now();
    let mut compressor = Compressor::new(begun);
    let push = |compressor: &mut Compressor| {
        let (mut out, mut start) = (Vec::new(), 0);
        for end in &small.1 {
            compressor.push(&small.0[start..*end as usize], &mut out);
            start = *end as usize;
        }
        out
    };
    let quick = push(&mut compressor);
    compressor.forget(begun + UNHURRIED / 2);
    assert!(!compressor.is_careful);
    push(&mut compressor);
    compressor.forget(begun + UNHURRIED * 2);
    assert!(compressor.is_careful);
    let careful = push(&mut compressor);
    assert!(careful.len() < quick.len());
    let mut mixed = careful;
    compressor.push(&large.0, &mut mixed);
    assert!(!compressor.is_careful);
    assert_eq!(Inflater::new().messages(&mixed).len(), MEMORY_FRAMES as usize + 1);
}

#[test]
fn frames_that_cannot_be_compressed_arrive_all_the_same() {
    let mut state = 1u64;
    let mut noise = |length: usize| {
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            char::from(b' ' + (state >> 33) as u8 % 94)
        };
        (0..length).map(|_| next()).collect::<String>()
    };
    let messages: Vec<String> = [1, 2, 125, 126, 5_000, 70_000, 300_000, 1, 0, 3].into_iter().map(&mut noise).collect();
    for carefully in [false, true] {
        let mut compressor = Compressor::new(Instant::now());
        compressor.begin(carefully);
        let mut out = Vec::new();
        for message in &messages {
            compressor.push(&frames(std::slice::from_ref(message)).0, &mut out);
        }
        assert_eq!(Inflater::new().messages(&out), messages);
    }
}

#[test]
fn what_is_kept_besides_compressed_frames_counts_as_backlog() {
    let mut engine = Engine::new(Settings::default()).unwrap();
    let feed = engine.create_feed(FeedLimits { max_backlog_bytes: 10_000, ..LIMITS });
    let mut peer = Peer::subscribed(&mut engine, feed, true);
    let (bytes, ends) = frames(&[row(0)]);
    let mut append = |_: &usize| {
        allow_time(&mut engine);
        !engine.append(feed, &bytes, &ends).is_empty()
    };
    let count = (1..1_000).find(&mut append).expect("it is too far behind before its frames are");
    assert!(count * BEGINNING_BYTES <= 10_000, "{count} frames");
    assert!(engine.backlog_bytes() > 10_000);
    flush(&mut engine);
    peer.read(&mut engine);
    assert!(engine.backlog_bytes() < 10_000 - (count * BEGINNING_BYTES / 2) as u64);
}
