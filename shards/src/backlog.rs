//! How far a subscriber may be behind, and who is too far.
//!
//! A subscriber is to blame for what it does not take, and for nothing else. So one whose socket takes bytes waits for its
//! turn and is bound by bytes only. One whose socket is full may be `max_backlog_frames` behind, but neither what has just
//! come counts, which it had no chance to take, nor what it has yet to take of one batch that is larger than the backlog by
//! itself, the next: it could not get through such a batch otherwise. One that is held for a replay is bound by frames whatever its
//! socket does.

use std::collections::VecDeque;

use crate::conn::ConnId;
use crate::deflate::Deflated;
use crate::engine::{BLOCKED, Engine, FeedId, HELD, Lagging, OWN_BYTES, Slot};
use crate::pace::Feed;

/// Batches of more frames than a subscriber may be behind, as positions of their beginnings and ends, in order.
#[derive(Debug, Default)]
pub(crate) struct LargeBatches(VecDeque<(u64, u64)>);

impl LargeBatches {
    /// What is left from `position` on of the batch that it is in the middle of, or that comes next.
    fn rest_of_next(&self, position: u64) -> Option<(u64, u64)> {
        let next = self.0.partition_point(|(_, end)| *end <= position);
        self.0.get(next).map(|(start, end)| (position.max(*start), *end))
    }
}

impl Feed {
    /// Appends whole frames, and gives the subscribers that are too far behind by that. `offered` is the position up to
    /// which those that keep up have had the chance to take everything.
    pub(crate) fn append(&mut self, bytes: &[u8], ends: &[u32], offered: u64) -> Vec<Lagging> {
        let limits = self.limits;
        let (start, waiting) = (self.ring.end(), self.ring.retained_frames());
        self.ring.append(bytes, ends.iter().copied());
        if ends.len() > limits.max_backlog_frames {
            self.large.0.push_back((start, self.ring.end()));
        }
        let frames = waiting + ends.len();
        let kept_bytes =
            self.ring.retained_bytes() + self.deflated.as_ref().map_or(0, |_| Deflated::bytes_beside(frames));
        if frames <= limits.max_backlog_frames && kept_bytes <= limits.max_backlog_bytes {
            return Vec::new();
        }
        let too_far = self.slots.iter().filter(|slot| self.is_too_far(slot, offered));
        too_far.map(|slot| slot.lagging(limits.max_backlog_frames)).collect()
    }

    /// How many bytes are kept for a subscriber at `position`.
    pub(crate) fn kept_bytes(&self, position: u64) -> u64 {
        let beside = self.deflated.as_ref().map_or(0, |_| Deflated::bytes_beside(self.ring.lag_frames(position)));
        self.ring.end() - position + beside
    }

    /// The same for the slowest.
    pub(crate) fn farthest_bytes(&self) -> u64 {
        self.kept_bytes(self.lowest())
    }

    fn lowest(&self) -> u64 {
        self.slots.iter().map(|slot| slot.position).min().unwrap_or(self.ring.end())
    }

    fn is_too_far(&self, slot: &Slot, offered: u64) -> bool {
        let held = slot.flags & HELD != 0;
        if slot.position >= offered && !held {
            return false;
        }
        let frames = if held {
            self.ring.lag_frames(slot.position)
        } else if slot.flags & BLOCKED != 0 {
            let offered_from = |position| self.ring.lag_frames(position).saturating_sub(self.ring.lag_frames(offered));
            let large = self.large.rest_of_next(slot.position);
            offered_from(slot.position) - large.map_or(0, |(start, end)| offered_from(start) - offered_from(end))
        } else {
            0
        };
        frames > self.limits.max_backlog_frames || self.kept_bytes(slot.position) > self.limits.max_backlog_bytes
    }

    /// Bytes that wait for the shard alone: `None` if the subscriber could not take them now.
    fn owed_bytes(&self, slot: &Slot) -> Option<u64> {
        (slot.flags & (HELD | BLOCKED) == 0).then(|| self.ring.end() - slot.position)
    }

    /// Frees what no subscriber needs any more.
    pub(crate) fn trim(&mut self) {
        let lowest = self.lowest();
        self.ring.trim(lowest);
        if let Some(deflated) = &mut self.deflated {
            deflated.retain_last(self.ring.retained_frames());
        }
        while self.large.0.front().is_some_and(|(_, end)| *end <= lowest) {
            self.large.0.pop_front();
        }
    }
}

impl Feed {
    /// Calls `read` with the first whole frame from `position` on, or at least with the beginning of what it was before it was
    /// compressed.
    pub(crate) fn with_next<R>(&self, position: u64, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let boundary = self.ring.boundary_after(position);
        if let Some(deflated) = &self.deflated {
            return deflated.with_beginning(self.ring.lag_frames(boundary), read);
        }
        // A frame is never in two segments.
        let run = self.ring.runs(boundary, self.ring.advance(boundary, 1)).into_iter().next()?;
        Some(run.segment.with(run.start, (run.end - run.start) as usize, read))
    }
}

impl<S> Engine<S> {
    /// How many frames the slowest subscriber of a feed is behind.
    #[must_use]
    pub fn lag_frames(&self, feed: FeedId) -> usize {
        // What is retained is what the slowest has not taken.
        let followed = self.with_beside(feed).filter(|feed| !feed.slots.is_empty());
        followed.map(|feed| feed.ring.retained_frames()).max().unwrap_or(0)
    }

    /// Bytes of its feed that the shard has yet to send a subscriber; `None` if it is in none, is held, or has a full socket.
    #[must_use]
    pub fn owed_bytes(&self, id: ConnId) -> Option<u64> {
        let (feed, slot) = self.conn(id)?.sub?;
        let feed = &self.feeds[feed as usize];
        feed.owed_bytes(&feed.slots[slot as usize])
    }

    /// Whether any subscriber of a feed is [owed](Engine::owed_bytes) more than `bytes`. One with bytes of its own does not
    /// count: these go first, and a peer that pings without a pause never runs out of them.
    #[must_use]
    pub fn owes_more_than(&self, feed: FeedId, bytes: u64) -> bool {
        let mut long = self.with_beside(feed).filter(|feed| feed.ring.retained_bytes() > bytes);
        long.any(|feed| {
            let mut ready = feed.slots.iter().filter(|slot| slot.flags & OWN_BYTES == 0);
            ready.any(|slot| feed.owed_bytes(slot).is_some_and(|owed| owed > bytes))
        })
    }

    /// Takes back rows that are queued for this connection alone and have not begun, if the beginning of the first of them is
    /// wanted back; that is given.
    pub fn take_back_pages(&mut self, id: ConnId, is_wanted: impl FnOnce(&[u8]) -> bool) -> Option<Vec<u8>> {
        let first = self.conn_mut(id)?.take_back_pages(is_wanted)?;
        self.after_own(id);
        Some(first)
    }

    /// Takes back what was accepted for a subscriber, if it was dropped, and has not begun; it gets its close.
    pub fn take_back_accepted(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.take_back_accepted();
        }
    }

    /// Subscribers of a feed who have not been sent a frame that it has, by the beginning of the first of these.
    pub fn waiting(&self, feed: FeedId, mut is_wanted: impl FnMut(&[u8]) -> bool) -> Vec<ConnId> {
        let mut waiting = Vec::new();
        for found in self.with_beside(feed) {
            let is_waiting = |slot: &&Slot| found.with_next(slot.position, &mut is_wanted).unwrap_or(false);
            waiting.extend(found.slots.iter().filter(is_waiting).map(|slot| slot.conn));
        }
        waiting
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use streamcast_sys::shared::SharedCore;

    use crate::conn::{ConnId, Phase};
    use crate::engine::{Engine, FeedId, FeedLimits, Settings};
    use crate::shedding::Shedding;

    const LIMITS: FeedLimits = FeedLimits { max_backlog_frames: 20, max_backlog_bytes: 16 << 20 };

    struct Peer {
        id: ConnId,
        socket: UnixStream,
    }

    impl Peer {
        fn subscribed(engine: &mut Engine<()>, feed: FeedId) -> Self {
            let (ours, socket) = UnixStream::pair().unwrap();
            socket.set_nonblocking(true).unwrap();
            ours.set_nonblocking(true).unwrap();
            let id = engine.insert(ours.into());
            engine.conn_mut(id).unwrap().phase = Phase::Open;
            engine.subscribe(id, feed, false);
            Self { id, socket }
        }

        /// Takes up to so many bytes, and tells the shard that there is room again.
        fn read(&mut self, engine: &mut Engine<()>, most: usize) -> usize {
            let mut bytes = vec![0; most];
            let mut taken = 0;
            while taken < most
                && let Ok(more @ 1..) = self.socket.read(&mut bytes[taken..])
            {
                taken += more;
            }
            engine.unblock(self.id, 0);
            taken
        }
    }

    /// Frames of `size` bytes; gives who is too far behind.
    fn append(engine: &mut Engine<()>, feed: FeedId, count: usize, size: usize) -> Vec<ConnId> {
        let ends: Vec<u32> = (1..=count).map(|frame| (frame * size) as u32).collect();
        engine.append(feed, &vec![7; count * size], &ends).into_iter().map(|lagging| lagging.conn).collect()
    }

    fn flush(engine: &mut Engine<()>) {
        engine.flush(Instant::now() + Duration::from_secs(60), None).unwrap();
    }

    #[test]
    fn the_shard_is_in_no_debt_to_one_that_keeps_it_sending_pongs() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let peer = Peer::subscribed(&mut engine, feed);
        append(&mut engine, feed, 10, 100);
        assert!(engine.owes_more_than(feed, 500));
        engine.push_control(peer.id, streamcast_proto::frame::opcode::PONG, b"again");
        assert!(!engine.owes_more_than(feed, 500));
    }

    #[test]
    fn one_who_leaves_causes_a_pass_only_where_something_is_kept() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let [early, held, _stays] = [(); 3].map(|()| Peer::subscribed(&mut engine, feed));
        engine.unsubscribe(early.id);
        assert!(!engine.has_output());
        engine.subscribe(held.id, feed, true);
        append(&mut engine, feed, 10, 100);
        flush(&mut engine);
        engine.unsubscribe(held.id);
        flush(&mut engine);
        assert_eq!(engine.feeds[feed.0 as usize].ring.retained_bytes(), 0);
    }

    #[test]
    fn nobody_is_to_blame_for_what_the_shard_has_not_sent() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut peers: Vec<_> = (0..40).map(|_| Peer::subscribed(&mut engine, feed)).collect();
        // A pass that ends after one batch of sends.
        let shared = SharedCore::default();
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        shared.answered(0);
        engine.flush(Instant::now() + Duration::from_secs(60), Some(&shared)).unwrap();
        assert_eq!(engine.counts.sends_total, 32);
        // A batch of many backlogs, and rows around it, before the shard comes to send.
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        flush(&mut engine);
        for peer in &mut peers {
            assert_eq!(peer.read(&mut engine, 1 << 20), 4020);
        }
    }

    #[test]
    fn who_reads_may_be_in_the_middle_of_a_batch_larger_than_the_backlog() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut reads = Peer::subscribed(&mut engine, feed);
        let stalls = Peer::subscribed(&mut engine, feed);
        // More than a socket takes at once.
        assert_eq!(append(&mut engine, feed, 2_000, 1_000), []);
        flush(&mut engine);
        assert_eq!(append(&mut engine, feed, 20, 1_000), []);
        assert_eq!(append(&mut engine, feed, 50, 1_000), [], "what has just come is not judged");
        let mut taken = 0;
        while taken < 2_070_000 {
            let more = reads.read(&mut engine, 100_000);
            assert!(more > 0, "it is cut off after {taken} bytes");
            taken += more;
            flush(&mut engine);
        }
        assert_eq!(append(&mut engine, feed, 1, 1_000), [stalls.id], "70 frames behind the batch it is in");
    }

    #[test]
    fn who_reads_may_be_a_little_before_such_a_batch() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let peer = Peer::subscribed(&mut engine, feed);
        // A few rows that fill the socket.
        assert_eq!(append(&mut engine, feed, 5, 1_000_000), []);
        flush(&mut engine);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), [peer.id], "a second one counts");
    }

    #[test]
    fn bytes_bind_everybody_who_is_behind() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(FeedLimits { max_backlog_bytes: 10_000, ..LIMITS });
        let peer = Peer::subscribed(&mut engine, feed);
        assert_eq!(append(&mut engine, feed, 1, 20_000), [], "it had everything before");
        assert_eq!(append(&mut engine, feed, 1, 10), [peer.id]);
    }

    /// Makes room as an application does, and gives who was dropped for it.
    fn make_room(engine: &mut Engine<()>) -> Vec<ConnId> {
        let (mut shedding, mut dropped) = (Shedding::default(), Vec::new());
        while let Some(lagging) = engine.shed(&mut shedding) {
            for lagging in lagging {
                engine.drop_lagging(lagging, 4429, "");
                dropped.push(lagging.conn);
            }
        }
        dropped
    }

    /// A peer that has a feed of its own with so many frames of 100,000 bytes, and a full socket.
    fn behind(engine: &mut Engine<()>, frames: usize) -> Peer {
        let feed = engine.create_feed(FeedLimits { max_backlog_frames: 1_000, ..LIMITS });
        let peer = Peer::subscribed(engine, feed);
        assert_eq!(append(engine, feed, frames, 100_000), []);
        flush(engine);
        peer
    }

    fn with_room(max_shard_backlog_bytes: u64) -> Engine<()> {
        Engine::new(Settings { max_shard_backlog_bytes, ..Settings::default() }).unwrap()
    }

    #[test]
    fn the_farthest_go_when_all_feeds_together_keep_too_much() {
        let mut engine = with_room(16_000_000);
        let mut peers = Vec::from([100, 40, 15].map(|frames| behind(&mut engine, frames)));
        assert_eq!(make_room(&mut engine), []);
        peers.push(behind(&mut engine, 15));
        assert_eq!(make_room(&mut engine), [peers[0].id]);
        assert!(engine.backlog_bytes() < 7_500_000, "{}", engine.backlog_bytes());
        let mut taken = 0;
        while let more @ 1.. = peers[0].read(&mut engine, 1 << 20) {
            taken += more;
            flush(&mut engine);
        }
        assert_eq!(taken % 100_000, 4, "whole frames, and a close");
    }

    #[test]
    fn what_was_accepted_for_dropped_subscribers_counts_and_is_cut_short() {
        let mut engine = with_room(16_000_000);
        let dropped = behind(&mut engine, 100);
        engine.close_behind_feed(dropped.id, 4429, "");
        let _stays = behind(&mut engine, 35);
        assert!(make_room(&mut engine).is_empty() && engine.backlog_bytes() > 12_000_000);
        let _stays = behind(&mut engine, 35);
        assert!(make_room(&mut engine).is_empty() && engine.backlog_bytes() < 7_500_000);
    }

    #[test]
    fn nobody_goes_for_being_a_little_behind() {
        let mut engine = with_room(1_000_000);
        let _peers: Vec<_> = (0..20).map(|_| behind(&mut engine, 5)).collect();
        assert!(make_room(&mut engine).is_empty() && engine.backlog_bytes() > 1_000_000);
    }

    #[test]
    fn large_batches_are_forgotten_when_everybody_has_them() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut peer = Peer::subscribed(&mut engine, feed);
        for _ in 0..3 {
            append(&mut engine, feed, 21, 10);
        }
        let kept = |engine: &Engine<()>| engine.feeds[feed.0 as usize].large.0.len();
        assert_eq!(kept(&engine), 3);
        flush(&mut engine);
        assert_eq!((peer.read(&mut engine, 1 << 20), kept(&engine)), (630, 0));
    }
}
