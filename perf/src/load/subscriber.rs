//! Subscriber groups: message counts, latency sampling and offset checks.

use std::ops::Range;

use super::connection::SubscriberState;
use crate::latency::LatencyRecorder;
use crate::row::IntegerColumnReader;
use crate::wire::{ClientConnectionError, MessageParserSink, WireProtocol};

/// Maximum bytes of an invalid message quoted in a problem report.
const SHOWN_BYTES: usize = 200;

/// The ordering that offsets must follow on each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpectedOffsetOrder {
    /// Offsets increase by exactly one: no gaps and no duplicates.
    Contiguous,
    /// Offsets increase strictly; gaps are allowed, as with a filter.
    Increasing,
}

/// Client-side copy of a subscriber's filter: a row matches if `column` has one of `values`.
#[derive(Debug)]
pub(crate) struct RowPredicate {
    pub column: IntegerColumnReader,
    pub values: Vec<u64>,
}

/// A set of subscribers whose message counts and latencies are aggregated.
#[derive(Debug)]
pub(crate) struct SubscriberGroup {
    pub order: ExpectedOffsetOrder,
    /// Filters of the group's subscribers. The first message of each read is checked against the subscriber's filter.
    pub predicates: Vec<RowPredicate>,
    /// Latency of every n-th message; quantiles are computed from this sample.
    pub latency: LatencyRecorder,
    /// Latency of the first message of each socket read. It is the oldest message in the read, so this histogram has
    /// the exact maximum latency even though other messages are only sampled.
    pub oldest: LatencyRecorder,
    every: u64,
    left: u64,
    window: Range<u64>,
    /// Total messages received since the group was created.
    pub messages: u64,
    pub messages_in_window: u64,
    pub bytes_in_window: u64,
    pub reads_in_window: u64,
    /// Number of open connections.
    pub open: usize,
    /// Number of connections that the server closed; `first_drop` holds the first reason.
    pub dropped: usize,
    pub first_drop: Option<String>,
    /// Number of failed offset, row or filter checks; `first_fault` describes the first.
    pub faults: u64,
    pub first_fault: Option<String>,
    /// Arrival time of the most recent message.
    pub last_message_ns: u64,
}

impl SubscriberGroup {
    /// Adds `count` lost messages to the latency histogram at the maximum latency. The count is divided by the sampling
    /// interval, because received messages are sampled too.
    pub(crate) fn record_lost(&mut self, count: u64) {
        self.latency.record_lost(count.div_ceil(self.every));
    }

    /// Creates a group that samples the latency of one in `every` messages.
    #[must_use]
    pub(crate) fn new(every: u64, order: ExpectedOffsetOrder) -> Self {
        Self {
            order,
            predicates: Vec::new(),
            latency: LatencyRecorder::default(),
            oldest: LatencyRecorder::default(),
            every: every.max(1),
            left: every.max(1),
            window: 0..0,
            messages: 0,
            messages_in_window: 0,
            bytes_in_window: 0,
            reads_in_window: 0,
            open: 0,
            dropped: 0,
            first_drop: None,
            faults: 0,
            first_fault: None,
            last_message_ns: 0,
        }
    }

    /// Starts a measurement window and resets the per-window counters.
    pub(crate) fn open_window(&mut self, window: Range<u64>) {
        self.latency.open(window.clone());
        self.oldest.open(window.clone());
        self.window = window;
        self.messages_in_window = 0;
        self.bytes_in_window = 0;
        self.reads_in_window = 0;
    }

    /// Processes the messages that a subscriber received in one socket read: counts them, samples their latency and
    /// checks their offsets. Returns the bytes consumed.
    pub(super) fn take(
        &mut self,
        wire: &dyn WireProtocol,
        reader: &mut SubscriberState,
        bytes: &[u8],
        now_ns: u64,
        stamps: &IntegerColumnReader,
        response: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let latency = &mut self.latency;
        let mut sampled = |message: &[u8]| {
            if let Some(stamp) = stamps.read(message) {
                latency.record(stamp, now_ns);
            }
        };
        let mut sink = MessageParserSink { left: &mut self.left, every: self.every, sampled: &mut sampled, response };
        let found = wire.messages(bytes, &mut sink)?;
        if found.messages == 0 {
            return Ok(found.used);
        }
        self.messages += found.messages;
        self.last_message_ns = now_ns;
        if self.window.contains(&now_ns) {
            self.messages_in_window += found.messages;
            self.bytes_in_window += found.used as u64;
            self.reads_in_window += 1;
        }
        // Compressed frames are counted without being decoded, in which case `found.first` is empty and there is no row
        // to check.
        if !found.first.is_empty() {
            self.check_first(reader, found.first, stamps, now_ns);
        }
        if let (Some(first), Some(last)) = (wire.offset(found.first), wire.offset(found.last)) {
            self.check_order(reader, first, last, found.messages);
        } else {
            reader.next_offset = None;
        }
        Ok(found.used)
    }

    /// Maximum latency in the window, in microseconds, including messages that were not sampled.
    #[must_use]
    pub(crate) fn max_us(&self) -> f64 {
        self.latency.quantile_us(1.0).max(self.oldest.quantile_us(1.0))
    }

    fn check_first(&mut self, reader: &SubscriberState, message: &[u8], stamps: &IntegerColumnReader, now_ns: u64) {
        let shown = || String::from_utf8_lossy(&message[..message.len().min(SHOWN_BYTES)]);
        let Some(stamp) = stamps.read(message) else {
            return self.fault(|| format!("message without a timestamp column: {}", shown()));
        };
        if self.every > 1 {
            self.oldest.record(stamp, now_ns);
        }
        if let Some(RowPredicate { column, values }) = reader.predicate.map(|number| &self.predicates[number])
            && !column.read(message).is_some_and(|value| values.contains(&value))
        {
            self.fault(|| format!("row does not match the subscriber's filter: {}", shown()));
        }
    }

    fn fault(&mut self, what: impl FnOnce() -> String) {
        self.faults += 1;
        self.first_fault.get_or_insert_with(what);
    }

    fn check_order(&mut self, reader: &mut SubscriberState, first: u64, last: u64, messages: u64) {
        let expected = reader.next_offset;
        let is_valid = match self.order {
            ExpectedOffsetOrder::Contiguous => {
                expected.is_none_or(|next| first == next) && last.wrapping_sub(first) == messages - 1
            }
            ExpectedOffsetOrder::Increasing => {
                expected.is_none_or(|next| first >= next) && last.wrapping_sub(first) >= messages - 1
            }
        };
        reader.next_offset = Some(last.wrapping_add(1));
        if !is_valid {
            self.fault(|| format!("{messages} messages from offset {first} to {last}, expected from {expected:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::row::{RowWriter, trade};
    use crate::wire::{self, ProtocolKind};

    fn frames(offsets: &[u64], stamp: u64) -> Vec<u8> {
        let mut out = Vec::new();
        for offset in offsets {
            let text = format!("[{offset},1,{{\"event_ts\":{stamp}}}]");
            out.extend([0x81, text.len() as u8]);
            out.extend(text.as_bytes());
        }
        out
    }

    fn take(group: &mut SubscriberGroup, reader: &mut SubscriberState, bytes: &[u8], now: u64) -> usize {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let wire = wire::protocol_for(ProtocolKind::Streamcast, address, true);
        let stamps = RowWriter::new(&trade()).unwrap().stamps();
        group.take(&*wire, reader, bytes, now, &stamps, &mut Vec::new()).unwrap()
    }

    #[test]
    fn counts_and_times_messages_of_the_window() {
        let mut group = SubscriberGroup::new(2, ExpectedOffsetOrder::Contiguous);
        let mut reader = SubscriberState { group: 0, next_offset: Some(1), predicate: None };
        group.open_window(100..200);
        let bytes = frames(&[1, 2, 3], 150);
        assert_eq!(take(&mut group, &mut reader, &bytes, 190), bytes.len());
        take(&mut group, &mut reader, &frames(&[4], 150), 250);
        take(&mut group, &mut reader, &frames(&[5], 250), 260);
        assert_eq!((group.messages, group.messages_in_window, group.reads_in_window), (5, 3, 1));
        assert_eq!(group.latency.count(), 2, "every second message that was due in the window");
        assert_eq!(group.oldest.count(), 2, "the first of each read that was due in the window");
        assert!((group.max_us() - 0.1).abs() < 0.001);
        assert_eq!(group.faults, 0);
    }

    #[test]
    fn rows_without_a_stamp_or_of_another_filter_are_faults() {
        for (row, message) in [
            (r#"{"event_ts":1,"c":4}"#, None),
            (r#"{"event_ts":1,"c":41}"#, Some("does not match")),
            (r#"{"event_ts":1}"#, Some("does not match")),
            (r#"{"c":4}"#, Some("without a timestamp column")),
        ] {
            let mut group = SubscriberGroup::new(1_000, ExpectedOffsetOrder::Increasing);
            group.predicates =
                [1, 3].map(|c| RowPredicate { column: IntegerColumnReader::of("c"), values: vec![c, c + 1] }).into();
            let text = format!("[1,1,{row}]");
            let mut reader = SubscriberState { group: 0, next_offset: None, predicate: Some(1) };
            take(&mut group, &mut reader, &[&[0x81, text.len() as u8], text.as_bytes()].concat(), 1);
            assert_eq!(group.faults, u64::from(message.is_some()), "{row}");
            assert!(group.first_fault.unwrap_or_default().contains(message.unwrap_or_default()), "{row}");
        }
    }

    #[test]
    fn gaps_and_duplicates_are_faults() {
        for (reads, order, faults) in [
            (vec![vec![1, 2], vec![3]], ExpectedOffsetOrder::Contiguous, 0),
            (vec![vec![1, 2], vec![4]], ExpectedOffsetOrder::Contiguous, 1),
            (vec![vec![1, 3]], ExpectedOffsetOrder::Contiguous, 1),
            (vec![vec![1, 2], vec![2]], ExpectedOffsetOrder::Contiguous, 1),
            (vec![vec![2]], ExpectedOffsetOrder::Contiguous, 1),
            (vec![vec![1, 30], vec![40]], ExpectedOffsetOrder::Increasing, 0),
            (vec![vec![1, 30], vec![30]], ExpectedOffsetOrder::Increasing, 1),
        ] {
            let mut group = SubscriberGroup::new(1, order);
            let mut reader = SubscriberState { group: 0, next_offset: Some(1), predicate: None };
            for read in &reads {
                take(&mut group, &mut reader, &frames(read, 1), 1);
            }
            assert_eq!(group.faults, faults, "{reads:?}");
        }
    }
}
