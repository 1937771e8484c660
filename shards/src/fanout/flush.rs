//! The send phase of a loop iteration.
//!
//! Private output is sent first, unless the fan-out is very short. Each ready feed gets a fan-out pass: one send of up
//! to [`MAX_SEND_BYTES`] to every subscriber that is behind and writable. Sends are batched into io_uring submissions.

use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use streamcast_sys::ShardWriterYieldFlags;

use crate::connection::chunk::OutputQueueEntry;
use crate::connection::state::{ConnId, ConnectionPhase, DisconnectCause};
use crate::driver::ITERATION_BUDGET;
use crate::engine::{
    BLOCKED, CHANNEL, FeedSubscriberEntry, HELD, KERNEL_TLS, LISTED, PRIVATE_OUTPUT, ShardEngine, USERSPACE_TLS,
};
use crate::net::batch_sender::{MAX_BATCH_SENDS, SATURATED_BATCH_SENDS, SHARED_BATCH_SENDS, SendOutcome};
use crate::net::sendfile;
use crate::tls::cipher::MAX_CIPHERTEXT_BATCH_BYTES;

/// Maximum bytes per send: enough to amortize the call, and small enough to be fair. It also fits one kernel packet at
/// any page alignment; 64 KiB needs a second packet and costs 15 to 50 % more per byte.
pub(crate) const MAX_SEND_BYTES: usize = 60 * 1024;

/// Minimum send time per loop iteration of an unsaturated shard. It is short so that a row arriving during a fan-out
/// pass is committed while the pass continues.
const MIN_SEND_TIME: Duration = Duration::from_micros(100);

/// Largest fan-out that precedes the replies. One send is a third of a live-only row's latency, so the first subscribers
/// should not wait for the publisher's reply. But a publisher may wait for its reply, so a long fan-out must not delay it.
const MAX_SENDS_BEFORE_REPLIES: usize = 4;

/// Limits on the number and size of replay page sends per event loop iteration while live rows are waiting. A send
/// cannot be interrupted, so larger limits would delay live subscribers.
const PAGES_PER_ITERATION: usize = 2;
const PAGE_SEND_BYTES: usize = 32 * 1024;

/// Result of one socket send from a connection's own output queue. Under userspace TLS, `ciphertext` locates the
/// encrypted bytes in the shard's shared send buffer.
struct QueuedOutputSendResult {
    id: ConnId,
    offered: usize,
    ciphertext: Option<Range<usize>>,
    sent: SendOutcome,
}

/// One send of feed bytes to a subscriber. `offered` is the plaintext length; `ciphertext` is the range in the batch
/// buffer under userspace TLS.
pub(crate) struct FanoutSendResult {
    slot: u32,
    offered: usize,
    ciphertext: Option<Range<usize>>,
    sent: SendOutcome,
}

/// Returns whether `sendfile` is worthwhile: enough of the next non-TLS subscribers in `slots` need the same bytes as
/// the first one.
fn has_enough_same_position(slots: &[FeedSubscriberEntry]) -> bool {
    let is_same = |slot: &&FeedSubscriberEntry| {
        slot.position == slots[0].position
            && slot.flags & (HELD | BLOCKED | PRIVATE_OUTPUT | USERSPACE_TLS | KERNEL_TLS | CHANNEL) == 0
    };
    slots.iter().take(MAX_BATCH_SENDS).filter(is_same).nth(sendfile::MIN_SENDFILE_SOCKETS - 1).is_some()
}

impl<S> ShardEngine<S> {
    /// Whether any connection or feed has output ready to send.
    pub(crate) fn has_output(&self) -> bool {
        !self.send_queue.is_empty()
            || !self.page_queue.is_empty()
            || !self.ready_feeds.is_empty()
            || !self.ready_carriers.is_empty()
    }

    /// Sends for a loop iteration that started at `since`. Feeds get at least as much time as the iteration has used so
    /// far; otherwise they would fill faster than they drain.
    pub(crate) fn send_phase(&mut self, since: Instant, shared: Option<&ShardWriterYieldFlags>) -> std::io::Result<()> {
        self.write_rings();
        if self.is_fan_out_short() {
            for _ in 0..self.ready_feeds.len() {
                let _is_late = self.run_next_pass(since, shared)?;
            }
            if (1..=MAX_SENDS_BEFORE_REPLIES).contains(&self.ready_carriers.len()) {
                self.flush_carriers()?;
            }
        }
        self.flush_replies()?;
        let (now, min_time) =
            (Instant::now(), if self.pacer.is_saturated() { ITERATION_BUDGET } else { MIN_SEND_TIME });
        self.flush(now + min_time.max(now - since), shared)
    }

    /// Sends pending output until none is ready or `deadline` passes. If the journal writer shares this core
    /// (`shared`), a new commit can also end the sending early.
    pub(crate) fn flush(&mut self, deadline: Instant, shared: Option<&ShardWriterYieldFlags>) -> std::io::Result<()> {
        self.resume_delayed_feeds(Instant::now());
        let mut pages = PAGES_PER_ITERATION;
        while self.has_output() {
            self.flush_replies()?;
            self.flush_pages(&mut pages)?;
            let is_late = self.run_next_pass(deadline, shared)?.is_break();
            // Carriers wait for the passes of further feeds, until they fill a batch.
            let batch = if is_late || self.ready_feeds.is_empty() { 1 } else { MAX_BATCH_SENDS };
            if self.ready_carriers.len() >= batch {
                shared.inspect(|shared| shared.yield_to_writer());
                self.flush_carriers()?;
            }
            if is_late {
                break;
            }
        }
        self.trim_taken_frames();
        Ok(())
    }

    fn is_fan_out_short(&self) -> bool {
        let subscribers = self.ready_feeds.iter().map(|feed| self.feeds[*feed as usize].slots.len());
        self.ready_feeds.len() <= MAX_SENDS_BEFORE_REPLIES && subscribers.sum::<usize>() <= MAX_SENDS_BEFORE_REPLIES
    }

    /// Runs the pass of the first ready feed, if there is one and it is not delayed. Breaks if the pass was interrupted
    /// or `deadline` has passed.
    fn run_next_pass(
        &mut self,
        deadline: Instant,
        shared: Option<&ShardWriterYieldFlags>,
    ) -> std::io::Result<ControlFlow<()>> {
        let mut now = Instant::now();
        if let Some(feed) = self.ready_feeds.pop_front() {
            let (found, begun) = (&mut self.feeds[feed as usize], now);
            if found.delayed_until(&self.pacer).is_some_and(|until| until > begun) {
                self.delayed_feeds.push(feed);
                return Ok(ControlFlow::Continue(()));
            }
            found.scheduled = false;
            found.begin_pass(begun);
            let interrupted = self.flush_feed(feed, deadline, shared)?;
            now = Instant::now();
            self.pacer.in_passes += now - begun;
            if interrupted {
                return Ok(ControlFlow::Break(()));
            }
            self.feeds[feed as usize].end_pass(now);
        }
        Ok(if now >= deadline { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Moves feeds whose pacing delay has elapsed back to the ready list.
    fn resume_delayed_feeds(&mut self, now: Instant) {
        let mut delayed = std::mem::take(&mut self.delayed_feeds);
        delayed.retain(|&feed| {
            let is_delayed = self.feeds[feed as usize].delayed_until(&self.pacer).is_some_and(|until| until > now);
            if !is_delayed {
                self.ready_feeds.push_back(feed);
            }
            is_delayed
        });
        self.delayed_feeds = delayed;
    }

    /// Earliest time at which a delayed feed becomes ready.
    pub(crate) fn next_feed_deadline(&self) -> Option<Instant> {
        // A feed whose pacing delay no longer applies is ready to send now.
        let until = |feed: &u32| self.feeds[*feed as usize].delayed_until(&self.pacer).unwrap_or_else(Instant::now);
        self.delayed_feeds.iter().map(until).min()
    }

    /// Makes one send for each connection with private output. Connections whose next chunk is a replay page move to
    /// the page queue instead.
    fn flush_replies(&mut self) -> std::io::Result<()> {
        let mut ready = std::mem::take(&mut self.send_queue);
        ready.retain(|&id| {
            let Some(conn) = self.conn_mut(id) else { return false };
            conn.in_send_queue = false;
            let has_page = matches!(conn.out.front(), Some(OutputQueueEntry::Page(_)));
            if has_page && !std::mem::replace(&mut conn.in_page_queue, true) {
                self.page_queue.push_back(id);
            }
            !has_page
        });
        self.send_private(ready, MAX_SEND_BYTES)
    }

    /// Sends replay data to a batch of connections, one send each. While live rows are waiting, at most `pages` sends
    /// are made, and they are deducted from it.
    fn flush_pages(&mut self, pages: &mut usize) -> std::io::Result<()> {
        let live = !self.ready_feeds.is_empty() || !self.ready_carriers.is_empty();
        let (max_sends, limit_bytes) = if live { (*pages, PAGE_SEND_BYTES) } else { (MAX_BATCH_SENDS, MAX_SEND_BYTES) };
        let mut ready = Vec::new();
        while ready.len() < max_sends
            && let Some(id) = self.page_queue.pop_front()
        {
            let Some(conn) = self.conn_mut(id) else { continue };
            conn.in_page_queue = false;
            ready.push(id);
        }
        if live {
            *pages -= ready.len();
        }
        self.send_private(ready, limit_bytes)
    }

    /// Sends up to `limit_bytes` from the output queue of each connection in `ready`, which must not contain
    /// duplicates.
    pub(super) fn send_private(&mut self, ready: Vec<ConnId>, limit_bytes: usize) -> std::io::Result<()> {
        let mut ready = ready.into_iter();
        let mut results: Vec<QueuedOutputSendResult> = Vec::with_capacity(ready.len().min(MAX_BATCH_SENDS));
        while ready.len() > 0 {
            results.clear();
            self.ciphertext.clear();
            while results.len() < MAX_BATCH_SENDS
                && self.ciphertext.len() < MAX_CIPHERTEXT_BATCH_BYTES
                && let Some(id) = ready.next()
            {
                let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)
                else {
                    continue;
                };
                if conn.blocked {
                    continue;
                }
                if let Some(ciphertext) = conn.encrypt_next_into(limit_bytes, &mut self.ciphertext) {
                    results.push(QueuedOutputSendResult {
                        id,
                        offered: ciphertext.len(),
                        ciphertext: Some(ciphertext),
                        sent: SendOutcome::Full,
                    });
                    continue;
                }
                let (fd, tag) = (conn.fd(), results.len() as u64);
                let mut push = |bytes: &[u8]| {
                    // SAFETY: the buffer is neither modified nor freed before the batch is submitted below.
                    unsafe { self.sender.push(fd, bytes, tag) };
                    bytes.len()
                };
                let offered = match (&conn.tls, conn.out.front()) {
                    (Some(tls), _) if tls.pending().is_empty() => continue,
                    (Some(tls), _) => push(tls.pending()),
                    (None, Some(chunk)) => chunk.with_bytes(conn.out_sent, limit_bytes, push),
                    (None, None) => continue,
                };
                results.push(QueuedOutputSendResult { id, offered, ciphertext: None, sent: SendOutcome::Full });
            }
            for (tag, send) in results.iter().enumerate() {
                if let Some(ciphertext) = &send.ciphertext
                    && let Some(conn) = self.conns.get(send.id.index as usize)
                {
                    // SAFETY: the ciphertext buffer is not modified again before the batch is submitted below.
                    unsafe { self.sender.push(conn.fd(), &self.ciphertext[ciphertext.clone()], tag as u64) };
                }
            }
            if self.sender.is_empty() {
                continue;
            }
            self.sender.submit(|tag, sent| results[tag as usize].sent = sent)?;
            for send in &results {
                match &send.ciphertext {
                    None => self.on_private_sent(send.id, send.offered, send.sent),
                    Some(ciphertext) => self.on_ciphertext_sent(send.id, ciphertext.clone(), send.sent),
                }
            }
        }
        Ok(())
    }

    /// Applies the result of a send of private output.
    pub(crate) fn on_private_sent(&mut self, id: ConnId, offered: usize, sent: SendOutcome) {
        let Some(written) = self.count_send(id, sent) else { return };
        let Some(conn) = self.conn_mut(id) else { return };
        match &mut conn.tls {
            Some(tls) => tls.advance(written),
            None => conn.advance_out(written),
        }
        self.charge_key_usage(id, written);
        if written < offered {
            self.block(id);
        }
        self.after_private_output(id);
    }

    /// Handles the result of a send from a TLS connection's output queue, and buffers any ciphertext that the socket
    /// did not accept.
    fn on_ciphertext_sent(&mut self, id: ConnId, ciphertext: Range<usize>, sent: SendOutcome) {
        let Some(written) = self.count_send(id, sent) else { return };
        let left = &self.ciphertext[ciphertext.start + written..ciphertext.end];
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        if let (false, Some(tls)) = (left.is_empty(), &mut conn.tls) {
            tls.buffer_unsent(left);
            self.block(id);
        }
        self.charge_key_usage(id, written);
        self.after_private_output(id);
    }

    /// Updates the send counters and returns the bytes written. Removes the connection and returns `None` if the send
    /// failed.
    fn count_send(&mut self, id: ConnId, sent: SendOutcome) -> Option<usize> {
        self.counters.sends_total += 1;
        let written = match sent {
            SendOutcome::Bytes(bytes) => bytes,
            SendOutcome::Full => 0,
            SendOutcome::Failed(_) => {
                self.remove(id, DisconnectCause::Peer);
                return None;
            }
        };
        self.counters.sent_bytes_total += written as u64;
        Some(written)
    }

    /// Runs after a connection's output queue has shrunk. As needed, it notifies the application, resumes reading,
    /// finishes a close, or resumes sending the connection's feed.
    pub(crate) fn after_private_output(&mut self, id: ConnId) {
        let low_bytes = self.watermarks().low_bytes;
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.want_drained && conn.out_bytes < low_bytes {
            conn.want_drained = false;
            self.drained.push(id);
        }
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.output_full && conn.backpressure_bytes() < low_bytes {
            conn.output_full = false;
            self.wake(id);
        }
        let Some(conn) = self.conn_mut(id) else { return };
        if !conn.is_idle() {
            return self.schedule_send(id);
        }
        if conn.phase == ConnectionPhase::Closing && conn.channel.is_some() {
            return self.abort(id);
        }
        if conn.phase == ConnectionPhase::Closing && conn.peer_close.is_some() {
            let code = conn.sent_close.unwrap_or(1000);
            let ended = if conn.peer_close == Some(code) || code == 1000 {
                DisconnectCause::Peer
            } else {
                DisconnectCause::Closed(code)
            };
            return self.remove(id, ended);
        }
        if conn.phase == ConnectionPhase::Closing && conn.defers_half_close {
            return self.defer_half_close(id);
        }
        if conn.phase == ConnectionPhase::Closing && conn.discards_input {
            // The peer's close frame can no longer be parsed. Half-close and wait for its EOF, since a full close could
            // send a reset that discards our close frame.
            crate::tls::cipher::send_close_notify(conn);
            // SAFETY: the connection is in the slab, so its descriptor is open.
            unsafe { libc::shutdown(conn.fd(), libc::SHUT_WR) };
            return;
        }
        if let Some((feed, slot)) = conn.subscription {
            let found = &mut self.feeds[feed as usize];
            let slot = &mut found.slots[slot as usize];
            slot.flags &= !PRIVATE_OUTPUT;
            if slot.position < found.ring.end() {
                self.schedule_feed(feed);
            }
        } else if conn.carrier.is_some() {
            self.schedule_carrier(id);
        }
    }

    /// Marks a socket as full and asks the event loop to poll it for writability.
    fn block(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        conn.blocked = true;
        if let Some((feed, slot)) = conn.subscription {
            self.feeds[feed as usize].slots[slot as usize].flags |= BLOCKED;
        }
        self.set_channels_blocked(id, true);
        self.wake(id);
    }

    /// Runs or continues a fan-out pass over a feed. Returns `true` if `deadline` or a new commit interrupted the pass.
    fn flush_feed(
        &mut self,
        feed: u32,
        deadline: Instant,
        shared: Option<&ShardWriterYieldFlags>,
    ) -> std::io::Result<bool> {
        let found = &self.feeds[feed as usize];
        // If one io_uring submission covers all of the feed's subscribers, the fan-out is too short to be worth
        // yielding the core to the writer.
        let shared = shared.filter(|_| found.slots.len() > MAX_BATCH_SENDS);
        // A new commit by the writer interrupts the fan-out only while the shard is not CPU-saturated.
        let preemptible = shared.filter(|_| !self.pacer.is_saturated());
        let mut index = if found.cursor < found.slots.len() { found.cursor } else { 0 };
        let first = index;
        let (mut more, mut channels) = (false, Vec::new());
        let mut results = std::mem::take(&mut self.feed_sends);
        let finished = loop {
            results.clear();
            self.ciphertext.clear();
            let found = &self.feeds[feed as usize];
            let (end, count) = (found.ring.end(), found.slots.len());
            let max_sends = match shared {
                Some(_) if preemptible.is_none() => SATURATED_BATCH_SENDS,
                Some(shared) if shared.is_writer_busy() => SHARED_BATCH_SENDS,
                _ => MAX_BATCH_SENDS,
            };
            while index < count && results.len() < max_sends && self.ciphertext.len() < MAX_CIPHERTEXT_BATCH_BYTES {
                let slot = &found.slots[index];
                if slot.flags & CHANNEL != 0 {
                    if slot.flags & (HELD | PRIVATE_OUTPUT | LISTED) == 0 && slot.position < end {
                        channels.push(index);
                    }
                } else if slot.flags & (HELD | BLOCKED | PRIVATE_OUTPUT) == 0
                    && slot.position < end
                    && let Some(segment) = found.ring.segment_at(slot.position)
                {
                    let ciphertext = slot.flags & USERSPACE_TLS != 0;
                    let conn = if ciphertext { self.conns.get_mut(slot.conn.index as usize) } else { None };
                    let tls = conn.and_then(|conn| conn.tls.as_mut());
                    let (offered, ciphertext) = segment.with_bytes(slot.position, MAX_SEND_BYTES, |bytes| {
                        (bytes.len(), tls.map(|tls| tls.encrypt_into(bytes, &mut self.ciphertext)))
                    });
                    results.push(FanoutSendResult { slot: index as u32, offered, ciphertext, sent: SendOutcome::Full });
                }
                index += 1;
            }
            for slot in channels.drain(..) {
                let slot = &mut self.feeds[feed as usize].slots[slot];
                slot.flags |= LISTED;
                let id = slot.conn;
                self.schedule_channel(id);
            }
            if results.is_empty() {
                break true;
            }
            shared.inspect(|shared| shared.yield_to_writer());
            self.send_batch(feed, &mut results)?;
            more |= self.on_feed_sent(feed, &results);
            if index >= self.feeds[feed as usize].slots.len() {
                break true;
            }
            let has_commit = preemptible.is_some_and(ShardWriterYieldFlags::take_commit);
            if has_commit || Instant::now() >= deadline {
                more = true;
                break false;
            }
        };
        self.feed_sends = results;
        self.feeds[feed as usize].cursor = if finished { 0 } else { index };
        self.feeds[feed as usize].trim();
        if more || first > 0 {
            self.schedule_feed(feed);
        }
        Ok(!finished)
    }

    /// Performs a batch of sends and records each result. Large sends common to many subscribers use `sendfile`; the
    /// rest share one io_uring submission.
    fn send_batch(&mut self, feed: u32, sends: &mut [FanoutSendResult]) -> std::io::Result<()> {
        let found = &self.feeds[feed as usize];
        for (tag, send) in sends.iter_mut().enumerate() {
            let from_here = &found.slots[send.slot as usize..];
            let slot = &from_here[0];
            if let Some(ciphertext) = &send.ciphertext {
                // SAFETY: the ciphertext buffer is not modified again before the batch is submitted.
                unsafe { self.sender.push(slot.fd, &self.ciphertext[ciphertext.clone()], tag as u64) };
                continue;
            }
            let Some(segment) = found.ring.segment_at(slot.position) else { continue };
            segment.with_bytes(slot.position, send.offered, |bytes| {
                let source = (found.ring.id(), slot.position);
                if bytes.len() >= sendfile::MIN_SENDFILE_BYTES
                    && slot.flags & KERNEL_TLS == 0
                    && let Some(sent) =
                        self.sendfile_buffer.send(slot.fd, source, bytes, || has_enough_same_position(from_here))
                {
                    send.sent = sent;
                    self.counters.zero_copy_bytes_total +=
                        if let SendOutcome::Bytes(written) = sent { written as u64 } else { 0 };
                } else {
                    // SAFETY: the feed is not modified before the batch is submitted.
                    unsafe { self.sender.push(slot.fd, bytes, tag as u64) };
                }
            });
        }
        self.sender.submit(|tag, sent| sends[tag as usize].sent = sent)
    }

    /// Applies the results of a batch of sends to a feed's subscribers. Returns `true` if the feed needs another round
    /// of sends.
    fn on_feed_sent(&mut self, feed: u32, results: &[FanoutSendResult]) -> bool {
        let mut more = false;
        let mut full = Vec::new();
        let mut failed = Vec::new();
        let mut exhausted = Vec::new();
        let found = &mut self.feeds[feed as usize];
        let end = found.ring.end();
        self.counters.sends_total += results.len() as u64;
        self.pacer.sends_total += results.len() as u64;
        for send in results {
            let slot = &mut found.slots[send.slot as usize];
            let written = match send.sent {
                SendOutcome::Bytes(bytes) => bytes,
                SendOutcome::Full => 0,
                SendOutcome::Failed(_) => {
                    failed.push(slot.conn);
                    continue;
                }
            };
            self.counters.sent_bytes_total += written as u64;
            // With userspace TLS, the subscriber's position advances past everything that was encrypted. The connection
            // buffers any ciphertext that the socket did not accept.
            let (written, whole) = match &send.ciphertext {
                None => (written, written == send.offered),
                Some(ciphertext) => {
                    let left = &self.ciphertext[ciphertext.start + written..ciphertext.end];
                    let conn = self.conns.get_mut(slot.conn.index as usize);
                    if let Some(tls) = conn.and_then(|conn| conn.tls.as_mut()) {
                        tls.buffer_unsent(left);
                        exhausted.extend(tls.is_exhausted().then_some(slot.conn));
                    }
                    (send.offered, left.is_empty())
                }
            };
            slot.position += written as u64;
            self.counters.delivered_frames_total += slot.count_delivered(&found.ring);
            if slot.flags & KERNEL_TLS != 0
                && let Some(keys) = self.conns.get_mut(slot.conn.index as usize).and_then(|conn| conn.ktls.as_mut())
                && keys.spend(written)
            {
                exhausted.push(slot.conn);
            }
            if !whole {
                full.push(slot.conn);
            } else if slot.position < end {
                more = true;
                let position = slot.position;
                found.note_position(position);
            }
        }
        for id in full {
            self.block(id);
        }
        for id in exhausted {
            self.charge_key_usage(id, 0);
        }
        // Removing a failed subscriber reorders the feed's subscriber list, so another subscriber could be skipped.
        // Request another round of sends to cover it.
        more |= !failed.is_empty();
        for id in failed {
            self.remove(id, DisconnectCause::Peer);
        }
        more
    }

    /// Calls `send` with the next output of a blocked connection. Returns `None` if there is none.
    pub(crate) fn with_next_bytes<R>(&mut self, id: ConnId, send: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let conn = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)?;
        conn.encrypt_next(MAX_SEND_BYTES);
        match (&conn.tls, conn.out.front()) {
            (Some(tls), _) if !tls.pending().is_empty() => return Some(send(tls.pending())),
            (None, Some(chunk)) => return Some(chunk.with_bytes(conn.out_sent, MAX_SEND_BYTES, send)),
            // Do not send feed frames directly to a userspace TLS connection. They must be encrypted, which happens the
            // next time its feed is sent to all subscribers.
            (Some(_), _) => return None,
            (None, None) => {}
        }
        let (feed, slot) = conn.subscription?;
        let found = &self.feeds[feed as usize];
        let slot = &found.slots[slot as usize];
        if slot.flags & HELD != 0 {
            return None;
        }
        let segment = found.ring.segment_at(slot.position)?;
        Some(segment.with_bytes(slot.position, MAX_SEND_BYTES, send))
    }

    /// Marks a blocked connection as writable after a direct send of `written` bytes, which may be zero.
    pub(crate) fn unblock(&mut self, id: ConnId, written: usize) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        conn.blocked = false;
        self.counters.sends_total += 1;
        self.counters.sent_bytes_total += written as u64;
        let is_private = match &mut conn.tls {
            Some(tls) => {
                tls.advance(written);
                true
            }
            None => !conn.out.is_empty(),
        };
        if is_private && conn.tls.is_none() {
            conn.advance_out(written);
        }
        if let Some((feed, slot)) = conn.subscription {
            let slot = &mut self.feeds[feed as usize].slots[slot as usize];
            slot.flags &= !BLOCKED;
            if !is_private {
                slot.position += written as u64;
            }
            self.schedule_feed(feed);
        }
        self.set_channels_blocked(id, false);
        self.charge_key_usage(id, written);
        self.after_private_output(id);
    }
}

#[cfg(test)]
mod tests;
