//! Sending: connections' own bytes first, then every feed to every subscriber that is ready, each with one
//! send for the frames that wait for it, up to [`SEND_BYTES`], in batches of one system call.

use std::ops::Range;
use std::time::{Duration, Instant};

use streamcast_sys::shared::SharedCore;

use crate::chunk::Chunk;
use crate::cipher::BATCH_BYTES;
use crate::conn::{ConnId, Ended, Phase};
use crate::core::TURN;
use crate::engine::{BLOCKED, Engine, HELD, KERNEL, OWN_BYTES, SECURED, Slot};
use crate::mirror;
use crate::sender::{BATCH_SENDS, SATURATED_BATCH_SENDS, SHARED_BATCH_SENDS, Sent};

/// The most bytes of one send: enough to pay for the system call, little enough to be fair. And so few that the kernel makes
/// one packet of them, wherever in a page they begin: 64 KiB make a second one, and cost 15 to 50 % more a byte.
pub(crate) const SEND_BYTES: usize = 60 * 1024;

/// How long a turn may send at least, unless the shard is saturated: a row that comes in the middle of a pass is committed while the pass goes on.
const SENDS: Duration = Duration::from_micros(100);

/// Sends of replays' pages in one turn while feeds wait, and the most bytes of each: the kernel carries out a send as a
/// whole, and what came live goes first.
const PAGES_A_TURN: usize = 2;
const PAGE_SEND_BYTES: usize = 32 * 1024;

/// A send of a connection's own bytes: how many there were, and where they are if they were sealed for the batch.
struct OwnSend {
    id: ConnId,
    offered: usize,
    sealed: Option<Range<usize>>,
    sent: Sent,
}

/// A send of a feed's bytes to the subscriber in a slot: how many there were before they were sealed, and where they are
/// then.
pub(crate) struct FeedSend {
    slot: u32,
    offered: usize,
    sealed: Option<Range<usize>>,
    sent: Sent,
}

/// Whether enough subscribers of the next batch are to be sent the same as the first of `slots`, in clear.
fn is_common(slots: &[Slot]) -> bool {
    let is_alike = |slot: &&Slot| {
        slot.position == slots[0].position && slot.flags & (HELD | BLOCKED | OWN_BYTES | SECURED | KERNEL) == 0
    };
    slots.iter().take(BATCH_SENDS).filter(is_alike).nth(mirror::LEAST_SOCKETS - 1).is_some()
}

impl<S> Engine<S> {
    /// Whether anything can be sent.
    pub(crate) fn has_output(&self) -> bool {
        !self.listed.is_empty() || !self.paging.is_empty() || !self.listed_feeds.is_empty()
    }

    /// The sending of a turn that began `since`. The feeds get at least as long as reading, filling them and replying have taken, or
    /// they fill faster than they are sent.
    pub(crate) fn send_turn(&mut self, since: Instant, shared: Option<&SharedCore>) -> std::io::Result<()> {
        self.flush_replies()?;
        let (now, least) = (Instant::now(), if self.pace.is_saturated() { TURN } else { SENDS });
        self.flush(now + least.max(now - since), shared)
    }

    /// Sends until nothing more can be sent, or `deadline` has passed, or there is news from who else works on this core,
    /// which is `shared`.
    pub(crate) fn flush(&mut self, deadline: Instant, shared: Option<&SharedCore>) -> std::io::Result<()> {
        self.rest(Instant::now());
        let mut pages = PAGES_A_TURN;
        while self.has_output() {
            self.flush_replies()?;
            self.flush_pages(&mut pages)?;
            let mut now = Instant::now();
            if let Some(feed) = self.listed_feeds.pop_front() {
                let (found, begun) = (&mut self.feeds[feed as usize], now);
                if found.rests_until(&self.pace).is_some_and(|until| until > begun) {
                    self.resting.push(feed);
                    continue;
                }
                found.listed = false;
                found.begin_pass(begun);
                let interrupted = self.flush_feed(feed, deadline, shared)?;
                now = Instant::now();
                self.pace.in_passes += now - begun;
                if interrupted {
                    break;
                }
                self.feeds[feed as usize].end_pass(now);
            }
            if now >= deadline {
                break;
            }
        }
        Ok(())
    }

    /// Ends the rest of feeds whose time has come.
    fn rest(&mut self, now: Instant) {
        let mut resting = std::mem::take(&mut self.resting);
        resting.retain(|&feed| {
            let rests = self.feeds[feed as usize].rests_until(&self.pace).is_some_and(|until| until > now);
            if !rests {
                self.listed_feeds.push_back(feed);
            }
            rests
        });
        self.resting = resting;
    }

    /// When the first of the feeds that rest is to go on.
    pub(crate) fn rest_ends(&self) -> Option<Instant> {
        // One that need not rest any more goes on at once.
        let until = |feed: &u32| self.feeds[*feed as usize].rests_until(&self.pace).unwrap_or_else(Instant::now);
        self.resting.iter().map(until).min()
    }

    /// One send for every connection with bytes of its own. Those whose next are a page line up instead.
    fn flush_replies(&mut self) -> std::io::Result<()> {
        let mut ready = std::mem::take(&mut self.listed);
        ready.retain(|&id| {
            let Some(conn) = self.conn_mut(id) else { return false };
            conn.listed = false;
            let has_page = matches!(conn.out.front(), Some(Chunk::Page(_)));
            if has_page && !std::mem::replace(&mut conn.paging, true) {
                self.paging.push_back(id);
            }
            !has_page
        });
        self.send_own(ready, SEND_BYTES)
    }

    /// One send each for the replays whose turn it is: a batch of them, and no more than `pages` while feeds wait.
    fn flush_pages(&mut self, pages: &mut usize) -> std::io::Result<()> {
        let live = !self.listed_feeds.is_empty();
        let (most, limit_bytes) = if live { (*pages, PAGE_SEND_BYTES) } else { (BATCH_SENDS, SEND_BYTES) };
        let mut ready = Vec::new();
        while ready.len() < most
            && let Some(id) = self.paging.pop_front()
        {
            let Some(conn) = self.conn_mut(id) else { continue };
            conn.paging = false;
            ready.push(id);
        }
        if live {
            *pages -= ready.len();
        }
        self.send_own(ready, limit_bytes)
    }

    /// One send of at most `limit_bytes` of their own for each of these connections, of which none is there twice.
    fn send_own(&mut self, ready: Vec<ConnId>, limit_bytes: usize) -> std::io::Result<()> {
        let mut ready = ready.into_iter();
        let mut results: Vec<OwnSend> = Vec::with_capacity(ready.len().min(BATCH_SENDS));
        while ready.len() > 0 {
            results.clear();
            self.sealed.clear();
            while results.len() < BATCH_SENDS
                && self.sealed.len() < BATCH_BYTES
                && let Some(id) = ready.next()
            {
                let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)
                else {
                    continue;
                };
                if conn.blocked {
                    continue;
                }
                if let Some(sealed) = conn.seal_own_into(limit_bytes, &mut self.sealed) {
                    results.push(OwnSend { id, offered: sealed.len(), sealed: Some(sealed), sent: Sent::Full });
                    continue;
                }
                let (fd, tag) = (conn.fd(), results.len() as u64);
                let mut push = |bytes: &[u8]| {
                    // SAFETY: the bytes are neither changed nor freed before the batch is submitted below.
                    unsafe { self.sender.push(fd, bytes, tag) };
                    bytes.len()
                };
                let offered = match (&conn.secured, conn.out.front()) {
                    (Some(secured), _) if secured.pending().is_empty() => continue,
                    (Some(secured), _) => push(secured.pending()),
                    (None, Some(chunk)) => chunk.with(conn.out_sent, limit_bytes, push),
                    (None, None) => continue,
                };
                results.push(OwnSend { id, offered, sealed: None, sent: Sent::Full });
            }
            for (tag, send) in results.iter().enumerate() {
                if let Some(sealed) = &send.sealed
                    && let Some(conn) = self.conns.get(send.id.index as usize)
                {
                    // SAFETY: nothing is sealed into the batch any more before it is submitted below.
                    unsafe { self.sender.push(conn.fd(), &self.sealed[sealed.clone()], tag as u64) };
                }
            }
            if self.sender.is_empty() {
                continue;
            }
            self.sender.submit(|tag, sent| results[tag as usize].sent = sent)?;
            for send in &results {
                match &send.sealed {
                    None => self.own_sent(send.id, send.offered, send.sent),
                    Some(sealed) => self.sealed_sent(send.id, sealed.clone(), send.sent),
                }
            }
        }
        Ok(())
    }

    /// Books the result of a send of a connection's own bytes.
    pub(crate) fn own_sent(&mut self, id: ConnId, offered: usize, sent: Sent) {
        let Some(taken) = self.count_own(id, sent) else { return };
        let Some(conn) = self.conn_mut(id) else { return };
        match &mut conn.secured {
            Some(secured) => secured.advance(taken),
            None => conn.advance_out(taken),
        }
        self.encrypted(id, taken);
        if taken < offered {
            self.block(id);
        }
        self.after_own(id);
    }

    /// Books the result of a send of a connection's own bytes that were sealed for the batch.
    fn sealed_sent(&mut self, id: ConnId, sealed: Range<usize>, sent: Sent) {
        let Some(taken) = self.count_own(id, sent) else { return };
        let left = &self.sealed[sealed.start + taken..sealed.end];
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        if let (false, Some(secured)) = (left.is_empty(), &mut conn.secured) {
            secured.keep(left);
            self.block(id);
        }
        self.encrypted(id, taken);
        self.after_own(id);
    }

    /// Counts a send; how much was taken, unless the connection is gone by now.
    fn count_own(&mut self, id: ConnId, sent: Sent) -> Option<usize> {
        self.counts.sends_total += 1;
        let taken = match sent {
            Sent::Bytes(bytes) => bytes,
            Sent::Full => 0,
            Sent::Failed(_) => {
                self.remove(id, Ended::Peer);
                return None;
            }
        };
        self.counts.sent_bytes_total += taken as u64;
        Some(taken)
    }

    /// What follows when a connection's own bytes have moved.
    pub(crate) fn after_own(&mut self, id: ConnId) {
        let low_bytes = self.watermarks().low_bytes;
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.want_drained && conn.out_bytes < low_bytes {
            conn.want_drained = false;
            self.drained.push(id);
        }
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.choked && conn.choking_bytes() < low_bytes {
            conn.choked = false;
            self.wake(id);
        }
        let Some(conn) = self.conn_mut(id) else { return };
        if !conn.is_idle() {
            return self.list(id);
        }
        if conn.phase == Phase::Closing && conn.peer_close.is_some() {
            let code = conn.sent_close.unwrap_or(1000);
            let ended = if conn.peer_close == Some(code) || code == 1000 { Ended::Peer } else { Ended::Closed(code) };
            return self.remove(id, ended);
        }
        if conn.phase == Phase::Closing && conn.deaf {
            // Its close cannot be understood any more: it sees our close and the end of the stream, and the
            // connection ends when it goes, without a reset that could overtake the close.
            crate::cipher::farewell(conn);
            // SAFETY: the connection is in the table, so its descriptor is open.
            unsafe { libc::shutdown(conn.fd(), libc::SHUT_WR) };
            return;
        }
        if let Some((feed, slot)) = conn.sub {
            let found = &mut self.feeds[feed as usize];
            let slot = &mut found.slots[slot as usize];
            slot.flags &= !OWN_BYTES;
            if slot.position < found.ring.end() {
                self.list_feed(feed);
            }
        }
    }

    /// The socket is full: the shard waits until it is not.
    fn block(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        conn.blocked = true;
        if let Some((feed, slot)) = conn.sub {
            self.feeds[feed as usize].slots[slot as usize].flags |= BLOCKED;
        }
        self.wake(id);
    }

    /// One send for every subscriber of a feed that is ready and behind; interrupted at `deadline` or by news. Returns
    /// whether it was interrupted.
    fn flush_feed(&mut self, feed: u32, deadline: Instant, shared: Option<&SharedCore>) -> std::io::Result<bool> {
        let found = &self.feeds[feed as usize];
        // One batch alone is over as soon.
        let shared = shared.filter(|_| found.slots.len() > BATCH_SENDS);
        // Who is let in early, as long as the core has time.
        let hurried = shared.filter(|_| !self.pace.is_saturated());
        let mut index = if found.cursor < found.slots.len() { found.cursor } else { 0 };
        let first = index;
        let mut more = false;
        let mut results = std::mem::take(&mut self.feed_sends);
        let finished = loop {
            results.clear();
            self.sealed.clear();
            let found = &self.feeds[feed as usize];
            let (end, count) = (found.ring.end(), found.slots.len());
            let most = match shared {
                Some(_) if hurried.is_none() => SATURATED_BATCH_SENDS,
                Some(shared) if shared.is_working() => SHARED_BATCH_SENDS,
                _ => BATCH_SENDS,
            };
            while index < count && results.len() < most && self.sealed.len() < BATCH_BYTES {
                let slot = &found.slots[index];
                if slot.flags & (HELD | BLOCKED | OWN_BYTES) == 0
                    && slot.position < end
                    && let Some(segment) = found.ring.segment_at(slot.position)
                {
                    let sealed = slot.flags & SECURED != 0;
                    let conn = if sealed { self.conns.get_mut(slot.conn.index as usize) } else { None };
                    let secured = conn.and_then(|conn| conn.secured.as_mut());
                    let (offered, sealed) = segment.with(slot.position, SEND_BYTES, |bytes| {
                        (bytes.len(), secured.map(|secured| secured.seal_into(bytes, &mut self.sealed)))
                    });
                    results.push(FeedSend { slot: index as u32, offered, sealed, sent: Sent::Full });
                }
                index += 1;
            }
            if results.is_empty() {
                break true;
            }
            shared.inspect(|shared| shared.give_way());
            self.send_batch(feed, &mut results)?;
            more |= self.feed_sent(feed, &results);
            if index >= self.feeds[feed as usize].slots.len() {
                break true;
            }
            let answered = hurried.is_some_and(SharedCore::take_answer);
            if answered || Instant::now() >= deadline {
                more = true;
                break false;
            }
        };
        self.feed_sends = results;
        self.feeds[feed as usize].cursor = if finished { 0 } else { index };
        self.feeds[feed as usize].trim();
        if more || first > 0 {
            self.list_feed(feed);
        }
        Ok(!finished)
    }

    /// Makes the sends of a batch and notes what became of each: large ones that others have in common from the mirror, the
    /// rest as copies, with one system call.
    fn send_batch(&mut self, feed: u32, sends: &mut [FeedSend]) -> std::io::Result<()> {
        let found = &self.feeds[feed as usize];
        for (tag, send) in sends.iter_mut().enumerate() {
            let from_here = &found.slots[send.slot as usize..];
            let slot = &from_here[0];
            if let Some(sealed) = &send.sealed {
                // SAFETY: nothing is sealed into the batch any more before it is submitted.
                unsafe { self.sender.push(slot.fd, &self.sealed[sealed.clone()], tag as u64) };
                continue;
            }
            let Some(segment) = found.ring.segment_at(slot.position) else { continue };
            segment.with(slot.position, send.offered, |bytes| {
                let place = (found.ring.id(), slot.position);
                if bytes.len() >= mirror::LEAST_BYTES
                    && slot.flags & KERNEL == 0
                    && let Some(sent) = self.mirror.send(slot.fd, place, bytes, || is_common(from_here))
                {
                    send.sent = sent;
                    self.counts.zero_copy_bytes_total += if let Sent::Bytes(taken) = sent { taken as u64 } else { 0 };
                } else {
                    // SAFETY: the feed is not changed before the batch is submitted.
                    unsafe { self.sender.push(slot.fd, bytes, tag as u64) };
                }
            });
        }
        self.sender.submit(|tag, sent| sends[tag as usize].sent = sent)
    }

    /// Books the results of a batch; true if somebody is still behind and ready.
    fn feed_sent(&mut self, feed: u32, results: &[FeedSend]) -> bool {
        let mut more = false;
        let mut full = Vec::new();
        let mut failed = Vec::new();
        let mut used_up = Vec::new();
        let found = &mut self.feeds[feed as usize];
        let end = found.ring.end();
        self.counts.sends_total += results.len() as u64;
        self.pace.sends_total += results.len() as u64;
        for send in results {
            let slot = &mut found.slots[send.slot as usize];
            let taken = match send.sent {
                Sent::Bytes(bytes) => bytes,
                Sent::Full => 0,
                Sent::Failed(_) => {
                    failed.push(slot.conn);
                    continue;
                }
            };
            self.counts.sent_bytes_total += taken as u64;
            // What was sealed is out of the feed, whether the socket has taken it or not.
            let (taken, whole) = match &send.sealed {
                None => (taken, taken == send.offered),
                Some(sealed) => {
                    let left = &self.sealed[sealed.start + taken..sealed.end];
                    let conn = self.conns.get_mut(slot.conn.index as usize);
                    if let Some(secured) = conn.and_then(|conn| conn.secured.as_mut()) {
                        secured.keep(left);
                        used_up.extend(secured.is_used_up().then_some(slot.conn));
                    }
                    (send.offered, left.is_empty())
                }
            };
            slot.position += taken as u64;
            self.counts.delivered_frames_total += slot.count_taken(&found.ring);
            if slot.flags & KERNEL != 0
                && let Some(keys) = self.conns.get_mut(slot.conn.index as usize).and_then(|conn| conn.kernel.as_mut())
                && keys.spend(taken)
            {
                used_up.push(slot.conn);
            }
            if !whole {
                full.push(slot.conn);
            } else if slot.position < end {
                more = true;
                let position = slot.position;
                found.passed(position);
            }
        }
        for id in full {
            self.block(id);
        }
        for id in used_up {
            self.encrypted(id, 0);
        }
        // Whoever fills the place of a subscriber that is gone may have been passed over.
        more |= !failed.is_empty();
        for id in failed {
            self.remove(id, Ended::Peer);
        }
        more
    }

    /// Calls `send` with the next bytes of a connection whose socket was full; `None` if there are none.
    pub(crate) fn with_next_bytes<R>(&mut self, id: ConnId, send: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let conn = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)?;
        conn.seal_own(SEND_BYTES);
        match (&conn.secured, conn.out.front()) {
            (Some(secured), _) if !secured.pending().is_empty() => return Some(send(secured.pending())),
            (None, Some(chunk)) => return Some(chunk.with(conn.out_sent, SEND_BYTES, send)),
            // What its feed has for an encrypted connection goes with the next flush.
            (Some(_), _) => return None,
            (None, None) => {}
        }
        let (feed, slot) = conn.sub?;
        let found = &self.feeds[feed as usize];
        let slot = &found.slots[slot as usize];
        if slot.flags & HELD != 0 {
            return None;
        }
        let segment = found.ring.segment_at(slot.position)?;
        Some(segment.with(slot.position, SEND_BYTES, send))
    }

    /// A socket that was full has taken `taken` bytes, or there was nothing for it: the flush goes on with it.
    pub(crate) fn unblock(&mut self, id: ConnId, taken: usize) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        conn.blocked = false;
        self.counts.sends_total += 1;
        self.counts.sent_bytes_total += taken as u64;
        let own = match &mut conn.secured {
            Some(secured) => {
                secured.advance(taken);
                true
            }
            None => !conn.out.is_empty(),
        };
        if own && conn.secured.is_none() {
            conn.advance_out(taken);
        }
        if let Some((feed, slot)) = conn.sub {
            let slot = &mut self.feeds[feed as usize].slots[slot as usize];
            slot.flags &= !BLOCKED;
            if !own {
                slot.position += taken as u64;
            }
            self.list_feed(feed);
        }
        self.encrypted(id, taken);
        self.after_own(id);
    }
}
