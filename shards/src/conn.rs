//! One connection as the engine sees it: bytes waiting to go out, the decoder of what comes in, its timers.

use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

use crate::buffers::{Buffers, Intake};
use crate::chunk::{Chunk, MERGED_BYTES};
use crate::cipher::Secured;
use crate::distance::Grace;
use crate::inbound::Inbound;
use crate::kernel::Keys;
use crate::meter::Charge;

/// Names a connection of one shard; no other has the name until 2^28 more have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// Slot in the shard's table.
    pub index: u32,
    /// Distinguishes the connections that had the slot.
    pub generation: u32,
}

impl ConnId {
    /// Both halves in the low 56 bits of one word, for messages to other cores.
    #[must_use]
    pub fn to_word(self) -> u64 {
        u64::from(self.generation) << INDEX_BITS | u64::from(self.index)
    }

    /// The inverse of [`ConnId::to_word`]; higher bits are ignored.
    #[must_use]
    pub fn from_word(word: u64) -> Self {
        let index = word & ((1 << INDEX_BITS) - 1);
        Self { index: index as u32, generation: (word >> INDEX_BITS) as u32 & MAX_GENERATION }
    }
}

/// Bits of a connection's index in a word; its generation has as many.
const INDEX_BITS: u32 = 28;

/// Generations wrap around after this one.
pub(crate) const MAX_GENERATION: u32 = (1 << 28) - 1;

/// Bytes of a page by which it is known: the beginning of its first frame.
const HEAD_BYTES: usize = 64;

/// Where a connection is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The request head is being read.
    Head,
    /// Upgraded.
    Open,
    /// A close frame of ours is queued or sent; what the peer says is no longer passed on.
    Closing,
}

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The peer closed, or its socket failed, before we closed it.
    Peer,
    /// We closed it; the code we sent.
    Closed(u16),
    /// No pong, or no complete request head, in time.
    TimedOut,
    /// The HTTP plane has the socket now.
    HandedOver,
}

pub(crate) struct Conn<S> {
    pub(crate) generation: u32,
    pub(crate) socket: OwnedFd,
    pub(crate) phase: Phase,
    /// The socket took less than was offered; the shard waits for room.
    pub(crate) blocked: bool,
    /// The socket takes little more than it can send at once.
    pub(crate) shallow: bool,
    /// The reactor watches for room.
    pub(crate) room_watched: bool,
    /// In the shard's list of connections whose turn to be read comes.
    pub(crate) waits_turn: bool,
    /// Bytes have come that were not read yet.
    pub(crate) readable: bool,
    /// What was read last has brought nothing to answer: a part of a message or of a record, a pong, or a subscriber's message.
    pub(crate) needs_ack: bool,
    /// Nothing comes after what can be read.
    pub(crate) hung_up: bool,
    /// In the engine's list of connections to look after.
    pub(crate) woken: bool,
    /// The application does not want to read.
    pub(crate) paused: bool,
    /// It wants to again, and is to be told when that begins.
    pub(crate) resumed: bool,
    /// Others are to be read before its next message.
    pub(crate) yields: bool,
    /// The decoder stopped early and may hold whole messages.
    pub(crate) stopped: bool,
    /// The peer broke the protocol: what it goes on to send is thrown away.
    pub(crate) deaf: bool,
    /// In the engine's list of connections with bytes of their own.
    pub(crate) listed: bool,
    /// Among those that wait with a page. It may be listed as well, for a pong or a close that goes before that.
    pub(crate) paging: bool,
    /// The application wants to know when its bytes are out.
    pub(crate) want_drained: bool,
    /// A ping is unanswered.
    pub(crate) awaiting_pong: bool,
    /// It is closed for that. The application may close with the same code.
    pub(crate) missed_pong: bool,
    /// Bytes that were read since its last deadline.
    pub(crate) heard_bytes: u32,
    /// It was still on its way when its time was over.
    pub(crate) ping_late: bool,
    /// Bytes the peer has once it has the ping, and had when it was last looked at.
    pub(crate) ping_end: u64,
    pub(crate) taken: u64,
    /// The code the peer closed with, if it did; 1005 for none.
    pub(crate) peer_close: Option<u16>,
    /// Its reason, until it is echoed; at most 123 bytes.
    pub(crate) peer_reason: Box<str>,
    /// The code we closed with.
    pub(crate) sent_close: Option<u16>,
    /// Too much is queued for a peer that goes on talking: reading waits.
    pub(crate) choked: bool,
    /// Its head waited to be read when its time was over, and has had that again.
    pub(crate) head_excused: bool,
    /// Closing timeouts without progress, and the least that was queued at any of them.
    pub(crate) looks: u8,
    pub(crate) looked_bytes: usize,
    /// When the wheel's next look matters, in wheel seconds.
    pub(crate) deadline_s: u32,
    pub(crate) limit_bytes: u32,
    pub(crate) session: Option<S>,
    pub(crate) inbound: Inbound,
    pub(crate) intake: Intake,
    /// How it is encrypted, if the shard does it.
    pub(crate) secured: Option<Box<Secured>>,
    /// What its keys are good for, if the kernel encrypts it.
    pub(crate) kernel: Option<Keys>,
    pub(crate) out: VecDeque<Chunk>,
    /// Bytes of the first chunk that are sent.
    pub(crate) out_sent: usize,
    pub(crate) out_bytes: usize,
    /// Its part in [`Buffers::outgoing`].
    queued: Charge,
    /// Chunks at the front that complete a frame of which the peer has a part.
    pub(crate) owed: usize,
    /// What follows the replay when the feed has dropped this connection meanwhile.
    pub(crate) tail: Option<Box<[Chunk]>>,
    /// Feed and slot.
    pub(crate) sub: Option<(u32, u32)>,
    /// Its time for catching up with that feed.
    pub(crate) grace: Option<Grace>,
    /// The peer takes compressed frames.
    pub(crate) inflates: bool,
}

impl<S> Conn<S> {
    pub(crate) fn new(socket: OwnedFd, generation: u32, deadline_s: u32, buffers: &Buffers) -> Self {
        Self {
            generation,
            socket,
            phase: Phase::Head,
            blocked: false,
            shallow: false,
            room_watched: false,
            waits_turn: false,
            readable: false,
            needs_ack: false,
            hung_up: false,
            woken: false,
            paused: false,
            resumed: false,
            yields: false,
            stopped: false,
            deaf: false,
            listed: false,
            paging: false,
            want_drained: false,
            awaiting_pong: false,
            missed_pong: false,
            heard_bytes: 0,
            ping_late: false,
            ping_end: 0,
            taken: 0,
            peer_close: None,
            peer_reason: Box::default(),
            sent_close: None,
            choked: false,
            head_excused: false,
            looks: 0,
            looked_bytes: usize::MAX,
            deadline_s,
            limit_bytes: u32::MAX,
            session: None,
            inbound: Inbound::default(),
            intake: buffers.intake(),
            secured: None,
            kernel: None,
            out: VecDeque::new(),
            out_sent: 0,
            out_bytes: 0,
            queued: buffers.outgoing.charge(0),
            owed: 0,
            tail: None,
            sub: None,
            grace: None,
            inflates: false,
        }
    }

    /// Whether nothing of its own waits to be sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.out.is_empty() && self.secured.as_ref().is_none_or(|secured| secured.pending().is_empty())
    }

    /// Whether the shard does not read what the peer says, by no fault of the peer.
    pub(crate) fn is_unheard(&self) -> bool {
        self.paused || self.intake.waits
    }

    /// Whether the peer has closed, or may have without being understood, and has not had everything that it is to get before the end.
    pub(crate) fn is_answering_close(&self) -> bool {
        (self.peer_close.is_some() || self.deaf) && !(self.phase == Phase::Closing && self.is_idle())
    }

    /// Bytes of its own that wait, sealed or not.
    pub(crate) fn left_bytes(&self) -> usize {
        self.out_bytes + self.secured.as_ref().map_or(0, |secured| secured.pending().len())
    }

    /// These and what is in its socket: all that the peer's host has not. It takes a system call.
    pub(crate) fn untaken_bytes(&self) -> usize {
        self.left_bytes() + self.kernel_bytes()
    }

    /// What counts towards [`Conn::choked`]. The last frames of a feed do not: they may be many, and nothing that the peer says adds
    /// to them.
    pub(crate) fn choking_bytes(&self) -> usize {
        if self.phase == Phase::Closing { self.queued.bytes() } else { self.out_bytes }
    }

    /// Seals the next of its own bytes, unless sealed ones wait.
    pub(crate) fn seal_own(&mut self, limit_bytes: usize) {
        self.take_own(limit_bytes, Secured::seal);
    }

    /// As [`Conn::seal_own`], but appends to `batch` and says where.
    pub(crate) fn seal_own_into(&mut self, limit_bytes: usize, batch: &mut Vec<u8>) -> Option<Range<usize>> {
        self.take_own(limit_bytes, |secured, bytes| secured.seal_into(bytes, batch))
    }

    fn take_own<R>(&mut self, limit_bytes: usize, seal: impl FnOnce(&mut Secured, &[u8]) -> R) -> Option<R> {
        let secured = self.secured.as_mut().filter(|secured| secured.pending().is_empty())?;
        let chunk = self.out.front()?;
        let (taken, sealed) = chunk.with(self.out_sent, limit_bytes, |bytes| (bytes.len(), seal(secured, bytes)));
        self.advance_out(taken);
        Some(sealed)
    }

    /// The socket's descriptor, open as long as the connection is in the table.
    pub(crate) fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Has the kernel acknowledge now what has come. It would wait 40 ms for a reply to carry that, while a peer without
    /// TCP_NODELAY keeps the rest back until then.
    pub(crate) fn ask_for_rest(&self) {
        // It may be no TCP socket.
        let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
    }

    /// How long ago the kernel last sent bytes: as long as a peer's window is shut it sends none, and what a reactor says of
    /// room comes only when a good part of the socket's buffer is free. `None` if the kernel does not say.
    pub(crate) fn unsent_for(&self) -> Option<Duration> {
        self.tcp_info().map(|info| Duration::from_millis(info.tcpi_last_data_sent.into()))
    }

    /// Bytes that the peer's host has said it has, since the connection began. `None` if the kernel does not say.
    pub(crate) fn taken_bytes(&self) -> Option<u64> {
        self.tcp_info().map(|info| info.tcpi_bytes_acked)
    }

    /// The shortest time in which the peer's host has answered. `None` if the kernel does not say.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let micros = self.tcp_info().map(|info| info.tcpi_min_rtt).filter(|micros| *micros != u32::MAX);
        micros.map(|micros| Duration::from_micros(micros.into()))
    }

    /// Bytes that the kernel has for the peer and the peer's host has not.
    pub(crate) fn kernel_bytes(&self) -> usize {
        unacknowledged_bytes(&self.socket)
    }

    fn tcp_info(&self) -> Option<libc::tcp_info> {
        // SAFETY: any bytes are a `tcp_info`, which is nothing but integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: both pointers are good for writes of `length` bytes and of a length.
        let answer = unsafe {
            libc::getsockopt(self.fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
        };
        (answer == 0).then_some(info)
    }

    pub(crate) fn push(&mut self, chunk: Chunk) {
        let length = chunk.len();
        if length == 0 {
            return;
        }
        self.out_bytes += length;
        self.queued.add(chunk.own_bytes());
        let begun = self.out_sent > 0 && self.out.len() == 1;
        match (self.out.back_mut(), chunk) {
            // What is queued together goes out with one send: the answer to the upgrade and the greeting, say.
            (Some(Chunk::Own(last)), Chunk::Own(bytes)) if !begun && last.len() + length <= MERGED_BYTES => {
                last.extend_from_slice(&bytes);
            }
            (_, chunk) => self.out.push_back(chunk),
        }
    }

    /// Queues a control frame ahead of rows that have not begun. Small ones are put together, or a peer that pings all
    /// the time and does not read would have hundreds of thousands of them, each to be passed by the next.
    pub(crate) fn push_control(&mut self, bytes: Vec<u8>) {
        self.out_bytes += bytes.len();
        self.queued.add(bytes.len());
        let begun = self.begun();
        let index = self.unbegun_rows().unwrap_or(self.out.len());
        let before = index.checked_sub(1).filter(|before| *before >= begun);
        match before.and_then(|before| self.out.get_mut(before)) {
            Some(Chunk::Own(last)) if last.len() + bytes.len() <= MERGED_BYTES => last.extend_from_slice(&bytes),
            _ => self.out.insert(index, Chunk::Own(bytes)),
        }
    }

    /// The place in the queue of the first rows that have not begun. A frame begins there, and no close is before it.
    pub(crate) fn unbegun_rows(&self) -> Option<usize> {
        let begun = self.begun();
        self.out.iter().skip(begun).position(Chunk::has_rows).map(|index| begun + index)
    }

    /// Forgets what has not begun, but for frames of its own when `keep_own`.
    pub(crate) fn discard_queued(&mut self, keep_own: bool) {
        self.retain_unbegun(|chunk| keep_own && !chunk.has_rows());
        self.tail = None;
    }

    /// Bytes of a feed that were accepted for it when it was dropped, and have not begun.
    pub(crate) fn accepted_bytes(&self) -> u64 {
        let queued = (self.phase == Phase::Closing).then(|| self.out.iter().skip(self.begun()));
        let chunks = queued.into_iter().flatten().chain(self.tail.iter().flatten());
        chunks.filter(|chunk| matches!(chunk, Chunk::Shared(_))).map(|chunk| chunk.len() as u64).sum()
    }

    /// Takes these back; it still gets its close.
    pub(crate) fn take_back_accepted(&mut self) {
        if let Some(tail) = self.tail.take() {
            self.tail = Some(tail.into_iter().filter(|chunk| !chunk.has_rows()).collect());
        } else if self.phase == Phase::Closing {
            self.discard_queued(true);
        }
    }

    /// Takes back rows that have not begun, pages of a replay or what is left of another feed, if the first of them are wanted
    /// back by their first bytes, which are given.
    pub(crate) fn take_back_pages(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Option<Vec<u8>> {
        let page = &self.out[self.unbegun_rows()?];
        let first = page.with(0, HEAD_BYTES, <[u8]>::to_vec);
        if !is_wanted(&first) {
            return None;
        }
        self.retain_unbegun(|chunk| !chunk.has_rows());
        Some(first)
    }

    /// How many chunks at the front of the queue have to go out whole: they have begun, or are owed.
    fn begun(&self) -> usize {
        self.owed.max(usize::from(self.out_sent > 0))
    }

    /// Forgets what has not begun, but for what is to be kept.
    fn retain_unbegun(&mut self, keep: impl Fn(&Chunk) -> bool) {
        let (begun, mut index) = (self.begun(), 0);
        self.out.retain(|chunk| {
            index += 1;
            index <= begun || keep(chunk)
        });
        self.out_bytes = self.out.iter().map(Chunk::len).sum::<usize>() - self.out_sent;
        self.queued.set(self.out.iter().map(Chunk::own_bytes).sum());
    }

    /// Counts `sent` bytes of the queue as taken by the socket.
    pub(crate) fn advance_out(&mut self, mut sent: usize) {
        self.out_bytes -= sent;
        while sent > 0 {
            let Some(first) = self.out.front() else { return };
            let left = first.len() - self.out_sent;
            if sent < left {
                self.out_sent += sent;
                return;
            }
            sent -= left;
            self.queued.set(self.queued.bytes() - first.own_bytes());
            self.out_sent = 0;
            self.owed = self.owed.saturating_sub(1);
            self.out.pop_front();
        }
        if self.out.is_empty() && self.out.capacity() > 8 {
            self.out.shrink_to_fit();
        }
    }
}

/// Bytes that the kernel has for the peer of a socket and the peer's host has not.
pub(crate) fn unacknowledged_bytes(socket: &OwnedFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and the pointer is good for the integer that this asks for.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if answer == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn() -> Conn<()> {
        Conn::new(std::os::unix::net::UnixStream::pair().unwrap().0.into(), 1, 0, &Buffers::default())
    }

    fn queued(conn: &Conn<()>) -> Vec<u8> {
        conn.out.iter().flat_map(|chunk| chunk.with(0, usize::MAX, <[u8]>::to_vec)).skip(conn.out_sent).collect()
    }

    #[test]
    fn control_frames_overtake_pages_that_have_not_begun() {
        let mut conn = conn();
        conn.push(Chunk::Own(b"greeting ".to_vec()));
        conn.push(Chunk::Page(b"page1 ".to_vec()));
        conn.push(Chunk::Page(b"page2 ".to_vec()));
        conn.push_control(b"pong ".to_vec());
        assert_eq!(queued(&conn), b"greeting pong page1 page2 ");
        conn.advance_out(16); // "greeting pong pa"
        conn.push_control(b"pong ".to_vec());
        assert_eq!(queued(&conn), b"ge1 pong page2 ");
    }

    #[test]
    fn control_frames_that_nobody_reads_are_few_chunks() {
        let mut conn = conn();
        conn.push(Chunk::Page(b"begun".to_vec()));
        conn.push(Chunk::Page(b"page".to_vec()));
        conn.advance_out(1);
        for _ in 0..100_000 {
            conn.push_control(vec![0x8a, 0]);
        }
        assert!(conn.out.len() <= 3 + 200_000 / MERGED_BYTES, "{} chunks", conn.out.len());
        assert_eq!(conn.out_bytes, 200_000 + 8);
        let bytes = queued(&conn);
        assert!(bytes.starts_with(b"egun\x8a\0") && bytes.ends_with(b"\x8a\0page"));
    }

    #[test]
    fn advancing_crosses_chunks_and_counts() {
        let mut conn = conn();
        conn.push(Chunk::Own(b"abc".to_vec()));
        conn.push(Chunk::Own(Vec::new()));
        conn.push(Chunk::Page(b"defg".to_vec()));
        conn.advance_out(5);
        assert_eq!((queued(&conn), conn.out_bytes), (b"fg".to_vec(), 2));
        conn.advance_out(2);
        assert!(conn.out.is_empty() && conn.out_bytes == 0 && conn.out_sent == 0);
    }

    #[test]
    fn small_frames_queued_together_are_one_chunk_unless_it_has_begun() {
        let mut conn = conn();
        conn.push(Chunk::Own(b"101 ".to_vec()));
        conn.push(Chunk::Own(b"greeting ".to_vec()));
        assert_eq!((conn.out.len(), conn.out_bytes), (1, 13));
        conn.advance_out(1);
        conn.push(Chunk::Own(b"reply ".to_vec()));
        conn.push(Chunk::Own(b"reply ".to_vec()));
        conn.push(Chunk::Own(vec![b'x'; MERGED_BYTES]));
        assert_eq!((conn.out.len(), conn.out_bytes), (3, 24 + MERGED_BYTES));
        assert!(queued(&conn).starts_with(b"01 greeting reply reply xxx"));
    }

    #[test]
    fn a_frame_with_a_common_text_goes_out_whole_and_costs_its_own_bytes() {
        let common: std::sync::Arc<str> = "s".repeat(MERGED_BYTES).into();
        let mut whole = Vec::new();
        streamcast_proto::frame::push_frame(
            &mut whole,
            streamcast_proto::frame::opcode::TEXT,
            format!("<<{common}>").as_bytes(),
        );
        for (sent, keep_own) in [(0, true), (1, false), (6, false), (100, false), (whole.len() - 1, false)] {
            let mut conn = conn();
            conn.push(Chunk::text(b"<<", &common, b">"));
            conn.push(Chunk::Page(b"page".to_vec()));
            conn.advance_out(sent);
            assert_eq!(conn.take_back_pages(|_| true).as_deref(), Some(&b"page"[..]));
            conn.discard_queued(keep_own);
            assert_eq!(conn.queued.bytes(), whole.len() - common.len());
            conn.push_control(b"ping".to_vec());
            let mut rest = Vec::new();
            while let Some(piece) = conn.out.front().map(|chunk| chunk.with(conn.out_sent, 5000, <[u8]>::to_vec)) {
                conn.advance_out(piece.len());
                rest.extend(piece);
            }
            assert!(rest == [&whole[sent..], b"ping"].concat(), "after {sent} bytes");
        }
    }

    #[test]
    fn discarding_keeps_what_has_begun() {
        let mut conn = conn();
        conn.push(Chunk::Page(b"begun".to_vec()));
        conn.push(Chunk::Own(b"own".to_vec()));
        conn.push(Chunk::Page(b"page".to_vec()));
        conn.advance_out(1);
        conn.discard_queued(true);
        assert_eq!((queued(&conn), conn.out_bytes), (b"egunown".to_vec(), 7));
        conn.discard_queued(false);
        assert_eq!((queued(&conn), conn.out_bytes), (b"egun".to_vec(), 4));
    }

    #[test]
    fn discarding_keeps_the_rest_of_a_frame() {
        let mut conn = conn();
        conn.push(Chunk::Page(b"rest of ".to_vec()));
        conn.push(Chunk::Page(b"one ".to_vec()));
        conn.owed = 2;
        conn.push(Chunk::Page(b"another".to_vec()));
        conn.discard_queued(true);
        assert_eq!(queued(&conn), b"rest of one ");
        conn.advance_out(9);
        conn.push(Chunk::Page(b"another".to_vec()));
        conn.discard_queued(false);
        assert_eq!((queued(&conn), conn.owed), (b"ne ".to_vec(), 1));
        conn.advance_out(3);
        assert_eq!(conn.owed, 0);
    }
}
