//! Publishers: frames on schedule or as answers allow, and their acknowledgements.

use std::collections::VecDeque;
use std::ops::Range;

use super::ahead::Ahead;
use super::connection::Outbox;
use crate::clock;
use crate::net::mask::MaskKeys;
use crate::net::poll::Interest;
use crate::record::Recorder;
use crate::row::RowWriter;
use crate::schedule::Schedule;
use crate::wire::{Reply, Request, Wire, WireError};

/// Bytes a publisher may have waiting for its socket before the load counts as not taken.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// Bytes written between two looks at the sockets.
const TURN_BYTES: usize = 256 << 10;

/// Rows written ahead between two looks at the sockets.
const AHEAD_ROWS: u32 = 32;

/// When frames go out.
#[derive(Debug)]
pub enum Pace {
    /// Not at all.
    Stopped,
    /// When they are due, over all publishers in turn, whatever the server does: an open loop.
    Rate(Schedule),
    /// When an answer makes room: so many frames unanswered a publisher, a closed loop.
    Window(usize),
}

/// All publishers of a load.
pub struct Publishing {
    pub(super) members: Vec<Member>,
    pub pace: Pace,
    /// Rows a frame.
    pub batch: u32,
    /// No more rows than this are sent.
    pub row_limit: u64,
    /// From when a frame was due to when its answer was read.
    pub acks: Recorder,
    window: Range<u64>,
    /// Number of the next row.
    pub next_index: u64,
    pub acked_rows: u64,
    pub acked_rows_in_window: u64,
    /// Frames that were refused, and how the first one was.
    pub refused: u64,
    pub first_refusal: Option<String>,
    /// Publishers that the server ended, and why the first one was.
    pub dropped: usize,
    pub first_drop: Option<String>,
    /// Whether a socket took so little that the load was given up.
    pub choked: bool,
    /// The stream whose publishers have their turn; all when absent.
    only: Option<String>,
    /// Members that have their turn, by place.
    turn: Vec<usize>,
    /// Members that may have fewer frames written ahead than their window holds.
    short: VecDeque<usize>,
    pub(super) writer: RowWriter,
    pub(super) keys: MaskKeys,
    replies: Vec<Reply>,
}

pub(super) struct Member {
    pub slot: usize,
    pub connection: u64,
    stream: String,
    pub out: Outbox,
    /// Next sequence number of an exactly-once publisher.
    pub seq: Option<u64>,
    pub open: bool,
    pub interest: Interest,
    ahead: Ahead,
    is_short: bool,
    flights: VecDeque<Flight>,
}

struct Flight {
    due_ns: u64,
    rows: u32,
    replies_left: u32,
}

impl Publishing {
    pub(super) fn new(writer: RowWriter) -> Self {
        Self {
            members: Vec::new(),
            pace: Pace::Stopped,
            batch: 1,
            row_limit: u64::MAX,
            acks: Recorder::default(),
            window: 0..0,
            next_index: 0,
            acked_rows: 0,
            acked_rows_in_window: 0,
            refused: 0,
            first_refusal: None,
            dropped: 0,
            first_drop: None,
            choked: false,
            only: None,
            turn: Vec::new(),
            short: VecDeque::new(),
            writer,
            keys: MaskKeys::new(clock::now_ns()),
            replies: Vec::new(),
        }
    }

    /// Begins a measured window.
    pub fn open_window(&mut self, window: Range<u64>) {
        self.acks.open(window.clone());
        self.window = window;
        self.acked_rows_in_window = 0;
    }

    /// Counts the frames of the window that have no answer by now as later than all that have.
    pub fn record_unanswered(&mut self) {
        for flight in self.members.iter().flat_map(|member| &member.flights) {
            self.acks.record(flight.due_ns, u64::MAX);
        }
    }

    /// Frames sent and not answered yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.members.iter().map(|member| member.flights.len()).sum()
    }

    /// Has frames go to one stream from now on, or in turn to all that there are publishers for.
    pub fn publish_to(&mut self, stream: Option<&str>) {
        self.only = stream.map(str::to_owned);
        self.turn = (0..self.members.len()).filter(|&place| self.has_turn(&self.members[place].stream)).collect();
    }

    /// Whether publishers of this stream have their turn.
    fn has_turn(&self, stream: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only == stream)
    }

    pub(super) fn join(&mut self, slot: usize, connection: u64, stream: &str, seq: Option<u64>) -> usize {
        if self.has_turn(stream) {
            self.turn.push(self.members.len());
        }
        let flights = VecDeque::new();
        self.members.push(Member {
            slot,
            connection,
            stream: stream.to_owned(),
            out: Outbox::default(),
            seq,
            open: true,
            interest: Interest::READ,
            ahead: Ahead::default(),
            is_short: false,
            flights,
        });
        self.members.len() - 1
    }

    /// When the next frame is due; `u64::MAX` when that depends on answers or there is none.
    pub(super) fn next_due_ns(&self) -> u64 {
        match &self.pace {
            Pace::Rate(schedule) if !self.turn.is_empty() => schedule.next_due_ns().unwrap_or(u64::MAX),
            _ => u64::MAX,
        }
    }

    /// Writes the frames that are due; members with something to send are added to `touched`.
    pub(super) fn write_due(&mut self, wire: &dyn Wire, now_ns: u64, touched: &mut Vec<usize>) {
        let mut written = 0;
        while written < TURN_BYTES {
            let Pace::Rate(schedule) = &mut self.pace else { return };
            if self.turn.is_empty() {
                return;
            }
            let Some((due_ns, index)) = schedule.take_due(now_ns) else { return };
            let member = self.turn[(index % self.turn.len() as u64) as usize];
            written += self.write(wire, member, due_ns);
            if touched.last() != Some(&member) {
                touched.push(member);
            }
        }
    }

    /// Changes when frames go out. What was written ahead is not sent any more.
    pub(super) fn set_pace(&mut self, pace: Pace) {
        self.pace = pace;
        for member in &mut self.members {
            member.ahead.clear();
        }
    }

    /// Fills a member's window; true if anything was written.
    pub(super) fn refill(&mut self, wire: &dyn Wire, number: usize) -> bool {
        let Pace::Window(window) = self.pace else { return false };
        if !self.has_turn(&self.members[number].stream) {
            return false;
        }
        let mut written = false;
        while self.members[number].flights.len() < window && self.write(wire, number, clock::now_ns()) > 0 {
            written = true;
        }
        let member = &mut self.members[number];
        if written && !member.is_short {
            member.is_short = true;
            self.short.push_back(number);
        }
        written
    }

    /// Writes some frames ahead for publishers that have their window full; true if it wrote any.
    ///
    /// Not for exactly-once publishers, whose rows are numbered as they go out.
    pub(super) fn write_ahead(&mut self, wire: &dyn Wire, now_ns: u64) -> bool {
        let Pace::Window(window) = self.pace else { return false };
        let mut written = 0;
        while written < AHEAD_ROWS
            && let Some(&number) = self.short.front()
        {
            let member = &mut self.members[number];
            let has_room = member.open && member.seq.is_none() && member.ahead.len() < window;
            if !has_room || self.next_index >= self.row_limit {
                member.is_short = false;
                self.short.pop_front();
                continue;
            }
            let mut frame = member.ahead.memory();
            let rows = self.compose(wire, number, now_ns, &mut frame);
            self.members[number].ahead.add(frame, rows);
            written += rows;
        }
        written > 0
    }

    /// Whether more frames are to be written ahead.
    pub(super) fn is_short(&self) -> bool {
        matches!(self.pace, Pace::Window(_)) && !self.short.is_empty()
    }

    /// Appends a member's next frame to `out`; returns its rows, 0 when there have been enough.
    fn compose(&mut self, wire: &dyn Wire, number: usize, due_ns: u64, out: &mut Vec<u8>) -> u32 {
        let rows = u64::from(self.batch).min(self.row_limit.saturating_sub(self.next_index)) as u32;
        if rows == 0 {
            return 0;
        }
        let member = &mut self.members[number];
        let request = Request {
            stream: &member.stream,
            writer: &self.writer,
            first_index: self.next_index,
            rows,
            due_ns,
            seq: member.seq,
            connection: member.connection,
        };
        wire.request(out, &mut self.keys, &request);
        member.seq = member.seq.map(|seq| seq + u64::from(rows));
        self.next_index += u64::from(rows);
        rows
    }

    /// Gives a member the next frame to send; returns its bytes, 0 if there is none.
    fn write(&mut self, wire: &dyn Wire, number: usize, due_ns: u64) -> usize {
        let member = &mut self.members[number];
        if !member.open || self.choked {
            return 0;
        }
        let mut out = std::mem::take(&mut member.out.bytes);
        let before = out.len();
        let ready = member.ahead.take(&mut out);
        let rows = ready.unwrap_or_else(|| self.compose(wire, number, due_ns, &mut out));
        let member = &mut self.members[number];
        member.out.bytes = out;
        if rows == 0 {
            return 0;
        }
        member.flights.push_back(Flight { due_ns, rows, replies_left: wire.replies_per_request(rows) });
        self.choked |= member.out.waiting_bytes() > MAX_WAITING_BYTES;
        member.out.bytes.len() - before
    }

    /// Takes a member's answers; returns the bytes used.
    pub(super) fn take(
        &mut self,
        wire: &dyn Wire,
        number: usize,
        bytes: &[u8],
        now_ns: u64,
        answer: &mut Vec<u8>,
    ) -> Result<usize, WireError> {
        let mut replies = std::mem::take(&mut self.replies);
        let used = wire.replies(bytes, &mut replies, answer)?;
        for reply in replies.drain(..) {
            let member = &mut self.members[number];
            let Some(flight) = member.flights.front_mut() else {
                return Err(WireError::Protocol("an answer to nothing".into()));
            };
            flight.replies_left -= 1;
            if let Reply::Refused(text) = reply {
                self.refused += 1;
                self.first_refusal.get_or_insert(text);
            }
            if flight.replies_left > 0 {
                continue;
            }
            let (due_ns, rows) = (flight.due_ns, u64::from(flight.rows));
            member.flights.pop_front();
            self.acks.record(due_ns, now_ns);
            self.acked_rows += rows;
            if self.window.contains(&now_ns) {
                self.acked_rows_in_window += rows;
            }
        }
        self.replies = replies;
        Ok(used)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::row::trade;
    use crate::wire::{self, Kind};

    #[test]
    fn frames_go_to_the_stream_that_has_its_turn() {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let wire = wire::of(Kind::StreamcastHttp, address, true);
        let mut publishing = Publishing::new(RowWriter::new(&trade()).unwrap());
        for (slot, stream) in ["a", "b", "b"].into_iter().enumerate() {
            publishing.join(slot, slot as u64, stream, None);
        }
        let due = |publishing: &mut Publishing, frames: u64| {
            let mut schedule = Schedule::new(0, 1e9).unwrap();
            schedule.end_at(frames);
            publishing.pace = Pace::Rate(schedule);
            let mut touched = Vec::new();
            publishing.write_due(&*wire, frames, &mut touched);
            touched
        };
        assert_eq!(due(&mut publishing, 4), [0, 1, 2, 0], "all in turn");
        publishing.publish_to(Some("b"));
        assert_eq!(due(&mut publishing, 3), [1, 2, 1]);
        publishing.join(3, 3, "b", None);
        publishing.join(4, 4, "a", None);
        assert_eq!(due(&mut publishing, 3), [1, 2, 3], "who comes later is of a stream, too");
        publishing.publish_to(Some("a"));
        assert_eq!(due(&mut publishing, 2), [0, 4]);
        publishing.publish_to(Some("c"));
        assert_eq!((due(&mut publishing, 5), publishing.next_due_ns()), (vec![], u64::MAX), "nobody is there for it");
        publishing.publish_to(None);
        assert_eq!(due(&mut publishing, 5), [0, 1, 2, 3, 4]);
        let text = String::from_utf8_lossy(&publishing.members[4].out.bytes).into_owned();
        assert!(text.contains("/a/") && !text.contains("/b/"), "a request names the stream of its publisher: {text}");

        publishing.publish_to(Some("a"));
        publishing.pace = Pace::Window(publishing.in_flight() + 1);
        assert!(publishing.refill(&*wire, 0));
        assert!(!publishing.refill(&*wire, 1), "it does not have its turn");
    }

    #[test]
    fn a_window_is_refilled_with_frames_written_ahead() {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let wire = wire::of(Kind::Streamcast, address, true);
        let mut publishing = Publishing::new(RowWriter::new(&trade()).unwrap());
        publishing.join(0, 0, "t", None);
        publishing.join(1, 1, "t", Some(1));
        (publishing.batch, publishing.row_limit) = (20, 130);
        publishing.set_pace(Pace::Window(3));
        assert!(publishing.refill(&*wire, 0));
        assert_eq!((publishing.next_index, publishing.is_short()), (60, true));
        assert!(publishing.write_ahead(&*wire, 5), "not all at once");
        assert_eq!((publishing.next_index, publishing.is_short()), (100, true));
        assert!(publishing.write_ahead(&*wire, 5));
        assert!(!publishing.write_ahead(&*wire, 5) && !publishing.is_short());
        assert_eq!(publishing.next_index, 120);

        let sent = publishing.members[0].out.bytes.len();
        assert!(!publishing.refill(&*wire, 0), "the window is full");
        publishing.acks.open(0..u64::MAX);
        publishing.record_unanswered();
        assert!(publishing.acks.count() == 3 && publishing.acks.quantile_us(0.0) > 1e8);
        publishing.members[0].flights.drain(..2);
        assert!(publishing.refill(&*wire, 0));
        assert_eq!((publishing.next_index, publishing.in_flight()), (120, 3), "these were there");
        assert!(publishing.members[0].out.bytes.len() > sent);
        assert!(publishing.write_ahead(&*wire, 6));
        assert_eq!(publishing.next_index, 130, "the last frame is a short one");
        publishing.members[0].flights.clear();
        assert!(publishing.refill(&*wire, 0));
        assert_eq!(publishing.in_flight(), 2);
        assert_eq!(publishing.members[0].flights.iter().map(|flight| flight.rows).sum::<u32>(), 30);

        publishing.row_limit = u64::MAX;
        assert!(publishing.refill(&*wire, 1) && publishing.next_index == 190);
        publishing.members[0].open = false;
        assert!(!publishing.write_ahead(&*wire, 7), "sequence numbers are given as rows go out");
    }
}
