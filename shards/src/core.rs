//! The engine and the application side by side: what a shard calls.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use streamcast_proto::frame::opcode;
use streamcast_sys::shared::SharedCore;

use crate::cipher::Encryption;
use crate::conn::{ConnId, Ended, Phase};
use crate::engine::Engine;
use crate::head::{self, Head, UpgradeHead};
use crate::inbound::{Flow, Inbound, Message, Violation};
use crate::inbox::{Inbox, InboxSender};

/// The longest a turn takes messages before sockets are read again, and how long it may send at least when the shard is saturated.
pub(crate) const TURN: Duration = Duration::from_micros(300);

/// [`TURN`] holds after every 16 messages, so that their rows are sent together; this after each.
const LONG_TURN: Duration = Duration::from_millis(50);

/// What a shard does for somebody. All calls come on the shard's thread and must not wait.
pub trait App: Sized + 'static {
    /// State of one connection.
    type Session: 'static;
    /// Messages from other threads.
    type Remote: Send + 'static;

    /// An upgrade is asked for: may it be? [`Engine::look_again`] asks once more about one that waits.
    fn admit(&mut self, engine: &mut Engine<Self::Session>, id: ConnId, head: &mut UpgradeHead) -> Admission {
        let _ = (engine, id, head);
        Admission::Open
    }
    /// A connection is upgraded. The session is stored when this returns.
    fn opened(&mut self, engine: &mut Engine<Self::Session>, id: ConnId, head: &UpgradeHead) -> Self::Session;
    /// The session is stored: the first chance to send or to close.
    fn started(&mut self, engine: &mut Engine<Self::Session>, id: ConnId);
    /// A whole message; text is valid UTF-8.
    fn message(&mut self, engine: &mut Engine<Self::Session>, id: ConnId, payload: &mut [u8], text: bool);
    /// The peer broke the protocol or a limit; nothing more is read. Close it.
    fn violation(&mut self, engine: &mut Engine<Self::Session>, id: ConnId, violation: Violation);
    /// The peer wants to close; call [`Engine::echo_close`], at once or when what is owed is queued.
    fn peer_closed(&mut self, engine: &mut Engine<Self::Session>, id: ConnId);
    /// A connection is gone.
    fn closed(&mut self, engine: &mut Engine<Self::Session>, id: ConnId, session: Self::Session, ended: Ended);
    /// Reading goes on after [`Engine::resume_reading`], before any message.
    fn resumed(&mut self, engine: &mut Engine<Self::Session>, id: ConnId) {
        let _ = (engine, id);
    }
    /// See [`Engine::reserve_page`].
    fn drained(&mut self, engine: &mut Engine<Self::Session>, id: ConnId);
    /// A message from another thread.
    fn remote(&mut self, engine: &mut Engine<Self::Session>, message: Self::Remote);
    /// A second has passed.
    fn tick(&mut self, engine: &mut Engine<Self::Session>);
    /// The time that [`Engine::wake_at`] was told has come.
    fn alarm(&mut self, engine: &mut Engine<Self::Session>) {
        let _ = engine;
    }
    /// The shard is about to send, however many messages still wait for it.
    fn sends(&mut self, engine: &mut Engine<Self::Session>) {
        let _ = engine;
    }
    /// Everybody who had something to say has been heard: pass on what was held back to go together.
    fn heard(&mut self);
    /// A turn of the shard's loop has ended; it `took` all the time since the last one but for waiting.
    fn turned(&mut self, engine: &mut Engine<Self::Session>, took: Duration);
}

/// What becomes of a request for an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// It is accepted.
    Open,
    /// Nobody knows yet. Nothing more is read until [`Engine::look_again`]; after the time that a head has, the HTTP plane
    /// sees to it.
    Wait,
    /// The HTTP plane sees to it.
    HandOver,
}

/// What other threads tell a shard.
pub enum Command<R> {
    /// For the application.
    App(R),
    /// A connection that another shard accepted.
    Connection(OwnedFd),
    /// A connection that the HTTP plane has upgraded already, the bytes that came after the head, and how it is
    /// encrypted.
    Upgraded(TcpStream, UpgradeHead, Vec<u8>, Encryption),
    /// Somebody waits to be accepted.
    Accept,
    /// Stop accepting; the sender is dropped when the listener is closed.
    CloseListener(std::sync::mpsc::Sender<()>),
    /// End the shard; connections that are left are dropped.
    Quit,
}

/// Takes over the socket of a plain HTTP request and the bytes read from it so far.
pub type Handoff = Arc<dyn Fn(TcpStream, Vec<u8>) + Send + Sync>;

/// Another shard, or this one, as its peers see it.
pub struct Peer<R> {
    /// The way in.
    pub inbox: InboxSender<Command<R>>,
    /// Connections it has or has been given.
    pub connections: Arc<AtomicIsize>,
}

impl<R> Clone for Peer<R> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), connections: Arc::clone(&self.connections) }
    }
}

/// The shard that should take a new connection: the one that `chance` has chosen, unless another has clearly fewer. Always the
/// emptiest would be a fixed order, and clients that each open the same streams would find one of them all on the same shard.
#[must_use]
pub fn placement<R>(peers: &[Peer<R>], chance: usize) -> usize {
    let load = |index: usize| peers[index].connections.load(Ordering::Relaxed);
    match (0..peers.len()).min_by_key(|index| load(*index)) {
        Some(other) if load(chance) > load(other) + 1 + load(other) / 32 => other,
        _ => chance,
    }
}

/// A socket to read; with what was asked and read of it, if somebody else has upgraded it.
pub(crate) type Adopted = (OwnedFd, Option<(UpgradeHead, Vec<u8>, Encryption)>);

pub(crate) struct Core<A: App> {
    pub(crate) engine: Engine<A::Session>,
    pub(crate) app: A,
    pub(crate) inbox: Inbox<Command<A::Remote>>,
    pub(crate) peers: Vec<Peer<A::Remote>>,
    pub(crate) index: usize,
    pub(crate) handoff: Handoff,
    pub(crate) shared: Option<Arc<SharedCore>>,
    /// One read buffer for all connections.
    pub(crate) scratch: Vec<u8>,
    /// And one for what was opened of it.
    pub(crate) opened: Vec<u8>,
    pub(crate) begun: Instant,
    /// New connections.
    pub(crate) adopted: Vec<Adopted>,
    /// The doorbell has rung.
    pub(crate) accept: bool,
    pub(crate) close_listener: Option<std::sync::mpsc::Sender<()>>,
    pub(crate) quit: bool,
}

impl<A: App> Core<A> {
    /// Bytes from the peer of a connection.
    pub(crate) fn on_bytes(&mut self, id: ConnId, bytes: &mut [u8]) {
        self.engine.counts.received_bytes_total += bytes.len() as u64;
        let secured = self.engine.conn(id).is_some_and(|conn| conn.secured.is_some());
        if secured && !bytes.is_empty() {
            self.on_sealed(id, bytes);
        } else {
            self.on_plain(id, bytes);
        }
        self.dispatch();
    }

    /// Encrypted bytes from the peer of a connection.
    fn on_sealed(&mut self, id: ConnId, bytes: &[u8]) {
        let Some(secured) = self.engine.conn_mut(id).and_then(|conn| conn.secured.as_mut()) else { return };
        let mut plain = std::mem::take(&mut self.opened);
        plain.clear();
        let opened = secured.open(bytes, &mut plain);
        if !secured.pending().is_empty() {
            self.engine.list(id);
        }
        if !plain.is_empty() {
            self.on_plain(id, &mut plain);
        }
        self.opened = plain;
        match opened {
            Ok(false) => {}
            // As in the clear: it may still have its answer, and what it has said before is heard.
            Ok(true)
                if self
                    .engine
                    .conn(id)
                    .is_some_and(|conn| conn.is_answering_close() || conn.stopped || conn.paused) => {}
            Ok(true) | Err(_) => self.engine.remove(id, Ended::Peer),
        }
    }

    /// Bytes as the peer meant them.
    pub(crate) fn on_plain(&mut self, id: ConnId, bytes: &mut [u8]) {
        match self.engine.conn(id).map(|conn| conn.phase) {
            Some(Phase::Head) => self.on_head(id, bytes),
            Some(Phase::Open | Phase::Closing) => self.on_frames(id, bytes),
            None => {}
        }
        self.engine.count_incoming(id);
    }

    fn on_head(&mut self, id: ConnId, bytes: &mut [u8]) {
        let secure = self.engine.settings.secure;
        let Some(conn) = self.engine.conn_mut(id) else { return };
        let is_asked_again = std::mem::take(&mut conn.stopped);
        let kept_bytes = conn.inbound.keep(bytes);
        if !secure && !is_asked_again && !conn.inbound.may_end_head(kept_bytes) {
            return;
        }
        let mut kept = conn.inbound.take_pending();
        if secure && !kept.is_empty() {
            return self.hand_over(id, kept);
        }
        match head::parse(&kept) {
            Head::Partial => conn.inbound.keep_all(kept),
            Head::Plain => self.hand_over(id, kept),
            Head::Upgrade { length, mut head, response } => match self.app.admit(&mut self.engine, id, &mut head) {
                Admission::HandOver => self.hand_over(id, kept),
                Admission::Wait => {
                    if let Some(conn) = self.engine.conn_mut(id) {
                        conn.inbound.keep_all(kept);
                        conn.paused = true;
                    }
                }
                Admission::Open => {
                    self.open(id, &head, response);
                    kept.drain(..length);
                    if !kept.is_empty() {
                        self.on_frames(id, &mut kept);
                    }
                }
            },
        }
    }

    /// Gives a connection to the HTTP plane, with what was read of it.
    fn hand_over(&mut self, id: ConnId, kept: Vec<u8>) {
        let Some(conn) = self.engine.conn(id) else { return };
        if let Ok(copy) = conn.socket.as_fd().try_clone_to_owned() {
            (self.handoff)(TcpStream::from(copy), kept);
        }
        self.engine.remove(id, Ended::HandedOver);
    }

    /// Makes a connection a WebSocket; `response` is what accepts it, if nobody has sent that yet.
    pub(crate) fn open(&mut self, id: ConnId, head: &UpgradeHead, mut response: Vec<u8>) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        (conn.phase, conn.needs_ack) = (Phase::Open, false);
        if let Some(extension) = head.extension {
            (conn.inflates, conn.inbound.takes_compressed) = (true, true);
            if !response.is_empty() {
                head::add_extension(&mut response, extension);
            }
        }
        self.engine.queue(id, response);
        self.engine.start_keepalive(id);
        let session = self.app.opened(&mut self.engine, id, head);
        if let Some(conn) = self.engine.conn_mut(id) {
            conn.session = Some(session);
            self.app.started(&mut self.engine, id);
        }
    }

    fn on_frames(&mut self, id: ConnId, bytes: &mut [u8]) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        if conn.deaf {
            return;
        }
        if conn.paused {
            // What came with the head, of somebody who is not listened to yet.
            conn.inbound.keep(bytes);
            conn.stopped = conn.inbound.has_pending();
            return;
        }
        let mut inbound = std::mem::take(&mut conn.inbound);
        conn.stopped = false;
        let limit_bytes = conn.limit_bytes as usize;
        let decoded = inbound.decode(bytes, limit_bytes, |message| self.on_message(id, message));
        let high_bytes = self.engine.watermarks().high_bytes;
        let Some(conn) = self.engine.conn_mut(id) else { return };
        conn.heard_bytes = conn.heard_bytes.saturating_add(bytes.len() as u32);
        conn.inbound = inbound;
        match decoded {
            Ok(flow) => {
                conn.stopped = flow == Flow::Stop && conn.inbound.has_pending();
                conn.choked = conn.choking_bytes() > high_bytes;
            }
            Err(violation) => self.on_violation(id, violation),
        }
    }

    fn on_violation(&mut self, id: ConnId, violation: Violation) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        conn.inbound = Inbound::default();
        (conn.deaf, conn.stopped) = (true, false);
        if conn.phase == Phase::Open {
            conn.paused = true;
            self.app.violation(&mut self.engine, id, violation);
        } else {
            // Our close may be out already, and its answer will not be understood.
            self.engine.after_own(id);
        }
        self.engine.passed_on(id, 0);
        self.engine.count_incoming(id);
    }

    fn on_message(&mut self, id: ConnId, message: Message<'_>) -> Flow {
        let Some(conn) = self.engine.conn_mut(id) else { return Flow::Stop };
        conn.needs_ack &= match message {
            Message::Pong(_) => true,
            Message::Text(_) | Message::Binary(_) => conn.sub.is_some(),
            Message::Ping(_) | Message::Close(_) => false,
        };
        if let Message::Close(close) = message {
            self.on_close(id, close);
            return Flow::Stop;
        }
        // A dropped subscriber may take longer for its last rows than it waits for a pong.
        if conn.peer_close.is_some() || (conn.phase == Phase::Closing && !matches!(message, Message::Ping(_))) {
            return Flow::Continue;
        }
        match message {
            Message::Text(payload) => self.on_data(id, payload, true),
            Message::Binary(payload) => self.on_data(id, payload, false),
            Message::Ping(payload) => self.engine.push_control(id, opcode::PONG, payload),
            Message::Pong(payload) => self.engine.pong(id, payload),
            Message::Close(_) => {}
        }
        let high_bytes = self.engine.watermarks().high_bytes;
        let stop =
            self.engine.conn(id).is_none_or(|conn| conn.paused || conn.yields || conn.choking_bytes() > high_bytes);
        if stop { Flow::Stop } else { Flow::Continue }
    }

    fn on_data(&mut self, id: ConnId, payload: &mut [u8], text: bool) {
        self.engine.passed_on(id, payload.len());
        self.app.message(&mut self.engine, id, payload, text);
    }

    fn on_close(&mut self, id: ConnId, close: Option<(u16, &str)>) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        if conn.peer_close.is_some() {
            return;
        }
        let (code, reason) = close.unwrap_or((1005, ""));
        conn.peer_close = Some(code);
        match conn.phase {
            // The answer to our own close: done, once it is out.
            Phase::Closing if conn.is_idle() => self.engine.remove_closed(id),
            // It has not seen that, and wants no more of the rows before it.
            Phase::Closing => conn.discard_queued(true),
            Phase::Head | Phase::Open => {
                conn.peer_reason = reason.into();
                self.app.peer_closed(&mut self.engine, id);
            }
        }
    }

    /// Tells the application what the engine has found out.
    pub(crate) fn dispatch(&mut self) {
        loop {
            if let Some((id, session, ended)) = self.engine.ended.pop() {
                self.peers[self.index].connections.fetch_sub(1, Ordering::Relaxed);
                if let Some(session) = session {
                    self.app.closed(&mut self.engine, id, session, ended);
                }
            } else if let Some(id) = self.engine.drained.pop() {
                if self.engine.conn(id).is_some() {
                    self.app.drained(&mut self.engine, id);
                }
            } else if let Some(id) = self.engine.undecided.pop() {
                let kept = self.engine.conn_mut(id).map(|conn| conn.inbound.take_pending());
                self.hand_over(id, kept.unwrap_or_default());
            } else {
                return;
            }
        }
    }

    /// One turn: messages from other threads, then sending, each for a bounded time. It is counted `since` the shard began
    /// to work for it, and its end is returned.
    pub(crate) fn turn(&mut self, since: Instant) -> std::io::Result<Instant> {
        let begin = Instant::now();
        self.engine.turn_wanted = false;
        self.app.heard();
        if let Some(shared) = &self.shared {
            // It is among the messages.
            let _ = shared.take_answer();
        }
        let mut taken = 0u32;
        while let Some(command) = self.inbox.take() {
            match command {
                Command::App(message) => self.app.remote(&mut self.engine, message),
                Command::Connection(fd) => self.adopted.push((fd, None)),
                Command::Upgraded(stream, head, bytes, encryption) => {
                    self.adopted.push((OwnedFd::from(stream), Some((head, bytes, encryption))));
                }
                Command::Accept => self.accept = true,
                Command::CloseListener(done) => self.close_listener = Some(done),
                Command::Quit => self.quit = true,
            }
            taken += 1;
            if begin.elapsed() > if taken.is_multiple_of(16) { TURN } else { LONG_TURN } {
                break;
            }
        }
        if self.engine.alarm.take_if(|at| *at <= Instant::now()).is_some() {
            self.app.alarm(&mut self.engine);
        }
        self.dispatch();
        self.app.sends(&mut self.engine);
        self.engine.send_turn(since, self.shared.as_deref())?;
        self.dispatch();
        self.app.heard();
        self.engine.turn_wanted = false;
        self.engine.counts.turns_total += 1;
        let end = Instant::now();
        self.app.turned(&mut self.engine, end - since);
        Ok(end)
    }

    pub(crate) fn tick(&mut self) {
        let mut now_s = self.begun.elapsed().as_secs() as u32;
        // Time in which the shard stood still counts against no peer: what they said meanwhile has not been read yet.
        if let skipped_s @ 2.. = now_s.saturating_sub(self.engine.now_s() + 1) {
            self.begun += Duration::from_secs(skipped_s.into());
            now_s -= skipped_s;
        }
        if now_s > self.engine.now_s() {
            self.engine.tick(now_s);
            for id in self.engine.unfinished() {
                self.on_violation(id, Violation::Unfinished);
            }
            self.app.tick(&mut self.engine);
            self.dispatch();
        }
    }

    /// Hands a connection to another shard.
    pub(crate) fn give(&self, shard: usize, fd: OwnedFd) {
        self.peers[shard].connections.fetch_add(1, Ordering::Relaxed);
        self.peers[shard].inbox.send_ahead(Command::Connection(fd));
    }
}

impl<S> Engine<S> {
    /// Asks [`App::admit`] again about a connection whose upgrade waits.
    pub fn look_again(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id)
            && conn.phase == Phase::Head
            && conn.paused
        {
            conn.paused = false;
            conn.stopped = true;
            self.wake(id);
        }
    }

    /// Gives connections that have not said what they want at least a second for it: the shard is about to end.
    pub fn hurry_heads(&mut self) {
        // The present second may be as good as over.
        let soon_s = self.now_s() + 2;
        for (index, conn) in self.conns.iter_mut().filter(|(_, conn)| conn.phase == Phase::Head) {
            conn.deadline_s = conn.deadline_s.min(soon_s);
            self.wheel.set(ConnId { index: index as u32, generation: conn.generation }, soon_s);
        }
    }

    /// Where a connection came from.
    #[must_use]
    pub fn peer_address(&self, id: ConnId) -> Option<SocketAddr> {
        socket2::SockRef::from(&self.conn(id)?.socket).peer_addr().ok()?.as_socket()
    }

    /// Whether the peer has ended its side of a connection, however much is still to be read before that. Asks the kernel.
    #[must_use]
    pub fn has_peer_left(&self, id: ConnId) -> bool {
        let Some(conn) = self.conn(id) else { return true };
        let mut asked = libc::pollfd { fd: conn.fd(), events: libc::POLLRDHUP, revents: 0 };
        // SAFETY: the pointer is good for the one entry that is named, and the call does not wait.
        unsafe { libc::poll(&raw mut asked, 1, 0) > 0 }
    }

    /// Both closes are exchanged.
    fn remove_closed(&mut self, id: ConnId) {
        let code = self.conn(id).and_then(|conn| conn.sent_close).unwrap_or(1000);
        self.remove(id, Ended::Closed(code));
    }
}
