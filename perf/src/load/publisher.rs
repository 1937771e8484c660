//! Publishers: open-loop and closed-loop pacing, and acknowledgement tracking.

use std::collections::VecDeque;
use std::ops::Range;

use super::connection::SendBuffer;
use super::prebuilt_frames::PreserializedFrameQueue;
use crate::clock;
use crate::latency::LatencyRecorder;
use crate::net::mask::MaskKeyGenerator;
use crate::net::poll::EpollInterest;
use crate::row::RowWriter;
use crate::schedule::RateSchedule;
use crate::wire::{ClientConnectionError, PublishReply, PublishRequest, WireProtocol};

/// Send buffer limit per publisher. Exceeding it stops publishing, because the server is not keeping up.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// Maximum bytes of scheduled frames serialized before returning to the event loop.
const BYTES_PER_ITERATION: usize = 256 << 10;

/// Number of rows serialized ahead of time before control returns to the event loop.
const PREBUILT_ROWS_PER_ITERATION: u32 = 32;

/// How the load generator's publishers pace their frames: stopped, at a fixed rate (open loop) or with a fixed number
/// in flight (closed loop).
#[derive(Debug)]
pub(crate) enum PublishPacing {
    /// The publishers are paused and send no frames.
    Stopped,
    /// Open loop: frames are sent at their scheduled times, round-robin over the publishers.
    Rate(RateSchedule),
    /// Closed loop: each publisher keeps this many unacknowledged frames in flight.
    Window(usize),
}

/// All publishers of a load driver, with their shared pacing and counters.
pub(crate) struct PublisherPool {
    pub(super) members: Vec<PublisherState>,
    pub pace: PublishPacing,
    /// Number of rows in each publish frame.
    pub batch: u32,
    /// Maximum number of rows that all publishers together may send.
    pub row_limit: u64,
    /// Acknowledgement latency, measured from each frame's scheduled time.
    pub acks: LatencyRecorder,
    window: Range<u64>,
    /// Index of the next row to generate.
    pub next_index: u64,
    pub acked_rows: u64,
    pub acked_rows_in_window: u64,
    /// Number of error replies; `first_rejection` holds the text of the first.
    pub refused: u64,
    pub first_rejection: Option<String>,
    /// Number of publishers that the server disconnected; `first_drop` holds the first reason.
    pub dropped: usize,
    pub first_drop: Option<String>,
    /// Whether publishing stopped because a send buffer exceeded `MAX_WAITING_BYTES`.
    pub send_buffer_overflowed: bool,
    /// If set, only the publishers of this stream send.
    selected_stream: Option<String>,
    /// Indexes into `members` of the publishers that are currently allowed to send.
    selected: Vec<usize>,
    /// Indexes of the publishers that need more frames serialized in advance, so that they can send as soon as an
    /// acknowledgement arrives.
    prebuild_queue: VecDeque<usize>,
    pub(super) writer: RowWriter,
    pub(super) keys: MaskKeyGenerator,
    replies: Vec<PublishReply>,
}

pub(super) struct PublisherState {
    pub slot: usize,
    pub connection: u64,
    stream: String,
    pub out: SendBuffer,
    /// Next sequence number of an exactly-once publisher.
    pub seq: Option<u64>,
    pub open: bool,
    pub interest: EpollInterest,
    prebuilt: PreserializedFrameQueue,
    needs_prebuild: bool,
    pending: VecDeque<InFlightRequest>,
}

struct InFlightRequest {
    due_ns: u64,
    rows: u32,
    replies_left: u32,
}

impl PublisherPool {
    pub(super) fn new(writer: RowWriter) -> Self {
        Self {
            members: Vec::new(),
            pace: PublishPacing::Stopped,
            batch: 1,
            row_limit: u64::MAX,
            acks: LatencyRecorder::default(),
            window: 0..0,
            next_index: 0,
            acked_rows: 0,
            acked_rows_in_window: 0,
            refused: 0,
            first_rejection: None,
            dropped: 0,
            first_drop: None,
            send_buffer_overflowed: false,
            selected_stream: None,
            selected: Vec::new(),
            prebuild_queue: VecDeque::new(),
            writer,
            keys: MaskKeyGenerator::new(clock::now_ns()),
            replies: Vec::new(),
        }
    }

    /// Starts recording acknowledgement latency and the number of acknowledged rows for the time range `window`.
    pub(crate) fn open_window(&mut self, window: Range<u64>) {
        self.acks.open(window.clone());
        self.window = window;
        self.acked_rows_in_window = 0;
    }

    /// Records the maximum latency for each publish frame of the measurement window that is still unacknowledged.
    pub(crate) fn record_unacknowledged(&mut self) {
        for oldest in self.members.iter().flat_map(|member| &member.pending) {
            self.acks.record(oldest.due_ns, u64::MAX);
        }
    }

    /// Number of frames sent but not yet acknowledged.
    #[must_use]
    pub(crate) fn in_flight(&self) -> usize {
        self.members.iter().map(|member| member.pending.len()).sum()
    }

    /// Restricts publishing to the publishers of `stream`, or lifts the restriction if `None`.
    pub(crate) fn publish_to(&mut self, stream: Option<&str>) {
        self.selected_stream = stream.map(str::to_owned);
        self.selected =
            (0..self.members.len()).filter(|&index| self.is_selected(&self.members[index].stream)).collect();
    }

    /// Whether the publishers of `stream` may send. Publishing can be restricted to one stream at a time.
    fn is_selected(&self, stream: &str) -> bool {
        self.selected_stream.as_ref().is_none_or(|selected_stream| selected_stream == stream)
    }

    pub(super) fn join(&mut self, slot: usize, connection: u64, stream: &str, seq: Option<u64>) -> usize {
        if self.is_selected(stream) {
            self.selected.push(self.members.len());
        }
        let pending = VecDeque::new();
        self.members.push(PublisherState {
            slot,
            connection,
            stream: stream.to_owned(),
            out: SendBuffer::default(),
            seq,
            open: true,
            interest: EpollInterest::READ,
            prebuilt: PreserializedFrameQueue::default(),
            needs_prebuild: false,
            pending,
        });
        self.members.len() - 1
    }

    /// Time at which the next publish frame is scheduled to be sent, or `u64::MAX` if publishing is not running at a
    /// fixed rate.
    pub(super) fn next_due_ns(&self) -> u64 {
        match &self.pace {
            PublishPacing::Rate(schedule) if !self.selected.is_empty() => schedule.next_due_ns().unwrap_or(u64::MAX),
            _ => u64::MAX,
        }
    }

    /// Serializes each publish frame whose scheduled time has come into a publisher's send buffer, and appends that
    /// publisher's index to `touched` so that the caller flushes it.
    pub(super) fn write_due(&mut self, wire: &dyn WireProtocol, now_ns: u64, touched: &mut Vec<usize>) {
        let mut written = 0;
        while written < BYTES_PER_ITERATION {
            let PublishPacing::Rate(schedule) = &mut self.pace else { return };
            if self.selected.is_empty() {
                return;
            }
            let Some((due_ns, index)) = schedule.take_due(now_ns) else { return };
            let member = self.selected[(index % self.selected.len() as u64) as usize];
            written += self.write(wire, member, due_ns);
            if touched.last() != Some(&member) {
                touched.push(member);
            }
        }
    }

    /// Switches the publishers to a new pacing mode and discards the frames that were serialized in advance.
    pub(super) fn set_pace(&mut self, pace: PublishPacing) {
        self.pace = pace;
        for member in &mut self.members {
            member.prebuilt.clear();
        }
    }

    /// Fills a publisher's in-flight window in closed-loop mode. Returns `true` if it queued any frame.
    pub(super) fn refill(&mut self, wire: &dyn WireProtocol, number: usize) -> bool {
        let PublishPacing::Window(window) = self.pace else { return false };
        if !self.is_selected(&self.members[number].stream) {
            return false;
        }
        let mut written = false;
        while self.members[number].pending.len() < window && self.write(wire, number, clock::now_ns()) > 0 {
            written = true;
        }
        let member = &mut self.members[number];
        if written && !member.needs_prebuild {
            member.needs_prebuild = true;
            self.prebuild_queue.push_back(number);
        }
        written
    }

    /// Prebuilds a few frames for closed-loop publishers and returns whether it built any. Skips exactly-once
    /// publishers, whose sequence numbers are assigned at send time.
    pub(super) fn prebuild_frames(&mut self, wire: &dyn WireProtocol, now_ns: u64) -> bool {
        let PublishPacing::Window(window) = self.pace else { return false };
        let mut written = 0;
        while written < PREBUILT_ROWS_PER_ITERATION
            && let Some(&number) = self.prebuild_queue.front()
        {
            let member = &mut self.members[number];
            let has_capacity = member.open && member.seq.is_none() && member.prebuilt.len() < window;
            if !has_capacity || self.next_index >= self.row_limit {
                member.needs_prebuild = false;
                self.prebuild_queue.pop_front();
                continue;
            }
            let mut frame = member.prebuilt.take_buffer();
            let rows = self.compose(wire, number, now_ns, &mut frame);
            self.members[number].prebuilt.add(frame, rows);
            written += rows;
        }
        written > 0
    }

    /// Whether any closed-loop publisher needs more frames serialized in advance.
    pub(super) fn needs_prebuild(&self) -> bool {
        matches!(self.pace, PublishPacing::Window(_)) && !self.prebuild_queue.is_empty()
    }

    /// Serializes a publisher's next frame into `out`. Returns its row count, or 0 once `row_limit` is reached.
    fn compose(&mut self, wire: &dyn WireProtocol, number: usize, due_ns: u64, out: &mut Vec<u8>) -> u32 {
        let rows = u64::from(self.batch).min(self.row_limit.saturating_sub(self.next_index)) as u32;
        if rows == 0 {
            return 0;
        }
        let member = &mut self.members[number];
        let request = PublishRequest {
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

    /// Appends the next frame to a publisher's send buffer. Returns its size in bytes, or 0 if there is none.
    fn write(&mut self, wire: &dyn WireProtocol, number: usize, due_ns: u64) -> usize {
        let member = &mut self.members[number];
        if !member.open || self.send_buffer_overflowed {
            return 0;
        }
        let mut out = std::mem::take(&mut member.out.bytes);
        let before = out.len();
        let ready = member.prebuilt.take(&mut out);
        let rows = ready.unwrap_or_else(|| self.compose(wire, number, due_ns, &mut out));
        let member = &mut self.members[number];
        member.out.bytes = out;
        if rows == 0 {
            return 0;
        }
        member.pending.push_back(InFlightRequest { due_ns, rows, replies_left: wire.replies_per_request(rows) });
        self.send_buffer_overflowed |= member.out.waiting_bytes() > MAX_WAITING_BYTES;
        member.out.bytes.len() - before
    }

    /// Parses a publisher's replies and matches them to its in-flight requests. Returns the bytes consumed.
    pub(super) fn take(
        &mut self,
        wire: &dyn WireProtocol,
        number: usize,
        bytes: &[u8],
        now_ns: u64,
        control_reply: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let mut replies = std::mem::take(&mut self.replies);
        let used = wire.replies(bytes, &mut replies, control_reply)?;
        for reply in replies.drain(..) {
            let member = &mut self.members[number];
            let Some(oldest) = member.pending.front_mut() else {
                return Err(ClientConnectionError::Protocol("response without a pending request".into()));
            };
            oldest.replies_left -= 1;
            if let PublishReply::Refused(text) = reply {
                self.refused += 1;
                self.first_rejection.get_or_insert(text);
            }
            if oldest.replies_left > 0 {
                continue;
            }
            let (due_ns, rows) = (oldest.due_ns, u64::from(oldest.rows));
            member.pending.pop_front();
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
    use crate::wire::{self, ProtocolKind};

    #[test]
    fn frames_go_to_the_selected_stream() {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let wire = wire::protocol_for(ProtocolKind::StreamcastHttp, address, true);
        let mut publishing = PublisherPool::new(RowWriter::new(&trade()).unwrap());
        for (slot, stream) in ["a", "b", "b"].into_iter().enumerate() {
            publishing.join(slot, slot as u64, stream, None);
        }
        let due = |publishing: &mut PublisherPool, frames: u64| {
            let mut schedule = RateSchedule::new(0, 1e9).unwrap();
            schedule.end_at(frames);
            publishing.pace = PublishPacing::Rate(schedule);
            let mut touched = Vec::new();
            publishing.write_due(&*wire, frames, &mut touched);
            touched
        };
        assert_eq!(due(&mut publishing, 4), [0, 1, 2, 0], "round-robin over all publishers");
        publishing.publish_to(Some("b"));
        assert_eq!(due(&mut publishing, 3), [1, 2, 1]);
        publishing.join(3, 3, "b", None);
        publishing.join(4, 4, "a", None);
        assert_eq!(due(&mut publishing, 3), [1, 2, 3], "publishers added later follow the stream selection");
        publishing.publish_to(Some("a"));
        assert_eq!(due(&mut publishing, 2), [0, 4]);
        publishing.publish_to(Some("c"));
        assert_eq!(
            (due(&mut publishing, 5), publishing.next_due_ns()),
            (vec![], u64::MAX),
            "the stream has no publishers"
        );
        publishing.publish_to(None);
        assert_eq!(due(&mut publishing, 5), [0, 1, 2, 3, 4]);
        let text = String::from_utf8_lossy(&publishing.members[4].out.bytes).into_owned();
        assert!(text.contains("/a/") && !text.contains("/b/"), "a request names the stream of its publisher: {text}");

        publishing.publish_to(Some("a"));
        publishing.pace = PublishPacing::Window(publishing.in_flight() + 1);
        assert!(publishing.refill(&*wire, 0));
        assert!(!publishing.refill(&*wire, 1), "its stream is not selected");
    }

    #[test]
    fn window_is_refilled_from_prebuilt_frames() {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let wire = wire::protocol_for(ProtocolKind::Streamcast, address, true);
        let mut publishing = PublisherPool::new(RowWriter::new(&trade()).unwrap());
        publishing.join(0, 0, "t", None);
        publishing.join(1, 1, "t", Some(1));
        (publishing.batch, publishing.row_limit) = (20, 130);
        publishing.set_pace(PublishPacing::Window(3));
        assert!(publishing.refill(&*wire, 0));
        assert_eq!((publishing.next_index, publishing.needs_prebuild()), (60, true));
        assert!(publishing.prebuild_frames(&*wire, 5), "prebuilding is incremental");
        assert_eq!((publishing.next_index, publishing.needs_prebuild()), (100, true));
        assert!(publishing.prebuild_frames(&*wire, 5));
        assert!(!publishing.prebuild_frames(&*wire, 5) && !publishing.needs_prebuild());
        assert_eq!(publishing.next_index, 120);

        let sent = publishing.members[0].out.bytes.len();
        assert!(!publishing.refill(&*wire, 0), "the window is full");
        publishing.acks.open(0..u64::MAX);
        publishing.record_unacknowledged();
        assert!(publishing.acks.count() == 3 && publishing.acks.quantile_us(0.0) > 1e8);
        publishing.members[0].pending.drain(..2);
        assert!(publishing.refill(&*wire, 0));
        assert_eq!((publishing.next_index, publishing.in_flight()), (120, 3), "prebuilt frames were used");
        assert!(publishing.members[0].out.bytes.len() > sent);
        assert!(publishing.prebuild_frames(&*wire, 6));
        assert_eq!(publishing.next_index, 130, "the last frame is a short one");
        publishing.members[0].pending.clear();
        assert!(publishing.refill(&*wire, 0));
        assert_eq!(publishing.in_flight(), 2);
        assert_eq!(publishing.members[0].pending.iter().map(|oldest| oldest.rows).sum::<u32>(), 30);

        publishing.row_limit = u64::MAX;
        assert!(publishing.refill(&*wire, 1) && publishing.next_index == 190);
        publishing.members[0].open = false;
        assert!(!publishing.prebuild_frames(&*wire, 7), "exactly-once frames are not prebuilt");
    }
}
