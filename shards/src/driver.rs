//! The [`App`] trait, and the driver that dispatches socket input, inbox messages and timers to the engine and the
//! application.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use streamcast_proto::OPCODE_PONG;
use streamcast_sys::ShardWriterYieldFlags;

use crate::connection::limit::{ActiveConnection, ConnectionLimit};
use crate::connection::state::{ConnId, ConnectionPhase, DisconnectCause};
use crate::engine::ShardEngine;
use crate::inbox::{ShardInbox, ShardInboxSender};
use crate::net::peer::{is_unix_socket, peer_address};
use crate::net::proxy_protocol::{ParsedProxyHeader, parse_proxy_header};
use crate::tls::cipher::TlsMode;
use crate::websocket::decoder::{DecoderControlFlow, WebSocketDecoder, WebSocketMessage, WebSocketViolation};
use crate::websocket::handshake;
use crate::websocket::handshake::{ParsedRequestHead, UpgradeRequest};

/// Time budget for inbox messages in one loop iteration, and the minimum send time of a saturated shard.
pub(crate) const ITERATION_BUDGET: Duration = Duration::from_micros(300);

/// Hard limit on inbox time, checked after every message. [`ITERATION_BUDGET`] is checked only every 16 messages, so
/// that their rows are sent together.
const MAX_INBOX_TIME: Duration = Duration::from_millis(50);

/// Application logic that runs on a shard. All callbacks run on the shard thread and must not block.
pub trait App: Sized + 'static {
    /// Per-connection application state.
    type Session: 'static;
    /// Type of the messages that other threads send to the application.
    type Remote: Send + 'static;

    /// Returns whether a connection from `peer` may start with a PROXY protocol header.
    fn is_trusted_proxy(&self, _peer: IpAddr) -> bool {
        false
    }
    /// Decides whether to accept a WebSocket upgrade. Called again after [`ShardEngine::retry_admission`].
    fn admit(
        &mut self,
        engine: &mut ShardEngine<Self::Session>,
        id: ConnId,
        head: &mut UpgradeRequest,
    ) -> UpgradeDecision {
        let _ = (engine, id, head);
        UpgradeDecision::Accept
    }
    /// Creates the session of a connection that has just been upgraded.
    fn opened(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId, head: &UpgradeRequest) -> Self::Session;
    /// Called once the session is stored in the engine. This is the first opportunity to send or close.
    fn started(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId);
    /// Handles a complete WebSocket message. If `text` is set, the payload is valid UTF-8.
    fn message(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId, payload: &mut [u8], text: bool);
    /// Called when the peer violates the protocol or a limit. No further input is delivered; the application should
    /// close the connection.
    fn violation(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId, violation: WebSocketViolation);
    /// Called when the peer sends a close frame. The application must call [`ShardEngine::echo_close`], now or after
    /// queueing outstanding replies.
    fn peer_closed(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId);
    /// Called after a connection has been removed, with its session.
    fn closed(
        &mut self,
        engine: &mut ShardEngine<Self::Session>,
        id: ConnId,
        session: Self::Session,
        ended: DisconnectCause,
    );
    /// Called when reading restarts after [`ShardEngine::resume_reading`], before the next message.
    fn resumed(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId) {
        let _ = (engine, id);
    }
    /// Called when the output queue has drained after [`ShardEngine::reserve_page`] returned `None`.
    fn drained(&mut self, engine: &mut ShardEngine<Self::Session>, id: ConnId);
    /// Handles a message from another thread.
    fn remote(&mut self, engine: &mut ShardEngine<Self::Session>, message: Self::Remote);
    /// Called once per second.
    fn tick(&mut self, engine: &mut ShardEngine<Self::Session>);
    /// Called when the time passed to [`ShardEngine::wake_at`] is reached.
    fn alarm(&mut self, engine: &mut ShardEngine<Self::Session>) {
        let _ = engine;
    }
    /// Called before the send phase of each loop iteration, even if inbox messages are still queued.
    fn before_send(&mut self, engine: &mut ShardEngine<Self::Session>) {
        let _ = engine;
    }
    /// Called when the available input has been processed, so that the application can submit work it has been
    /// batching.
    fn input_processed(&mut self);
    /// Called at the end of each loop iteration. `busy_time` is the time since the previous call, excluding waiting for
    /// events.
    fn iteration_finished(&mut self, engine: &mut ShardEngine<Self::Session>, busy_time: Duration);
}

/// The application's decision on a WebSocket upgrade request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeDecision {
    /// Accept the request and complete the WebSocket upgrade.
    Accept,
    /// Decide later. Reading stops until [`ShardEngine::retry_admission`]; after the request head timeout, the
    /// connection is handed to the HTTP server.
    Wait,
    /// Pass the connection to the HTTP server, which answers the request.
    HandOff,
}

/// A message to a shard from another thread.
pub enum ShardCommand<R> {
    /// An application-defined message, which the shard passes to [`App::remote`].
    App(R),
    /// A connection that another shard accepted.
    Connection(OwnedFd),
    /// A connection that the HTTP server has already upgraded: socket, request, bytes read after the request head, TLS
    /// mode, and its share of the connection limit.
    Upgraded(TcpStream, UpgradeRequest, Vec<u8>, TlsMode, ActiveConnection),
    /// A listener has pending connections.
    Accept,
    /// Stop accepting connections. The shard signals that its listeners are closed by dropping the enclosed sender.
    CloseListener(std::sync::mpsc::Sender<()>),
    /// Stop or resume accepting connections and reading their requests. The shard drops the sender once it has also
    /// registered the connections that were sent to it earlier.
    SetAccepting(bool, std::sync::mpsc::Sender<()>),
    /// Stop the shard and drop its remaining connections.
    Quit,
}

/// Callback that passes a socket to the HTTP server, with the bytes already read from it and the client address of its
/// PROXY protocol header.
pub type HttpHandoffCallback = Arc<dyn Fn(TcpStream, Vec<u8>, Option<SocketAddr>) + Send + Sync>;

/// Handle through which other threads reach a shard.
pub struct ShardHandle<R> {
    /// Sender for the shard's inbox.
    pub inbox: ShardInboxSender<ShardCommand<R>>,
    /// Number of connections on the shard, including those in transit to it.
    pub connections: Arc<AtomicIsize>,
}

impl<R> Clone for ShardHandle<R> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), connections: Arc::clone(&self.connections) }
    }
}

/// Chooses the shard for a new connection: `preferred`, unless another shard has clearly fewer connections.
///
/// Always choosing the least loaded shard would be round-robin. If clients open the same streams in the same order, all
/// connections of one stream would then land on one shard.
#[must_use]
pub fn choose_shard<R>(peers: &[ShardHandle<R>], preferred: usize) -> usize {
    let load = |index: usize| peers[index].connections.load(Ordering::Relaxed);
    match (0..peers.len()).min_by_key(|index| load(*index)) {
        Some(other) if load(preferred) > load(other) + 1 + load(other) / 32 => other,
        _ => preferred,
    }
}

/// A socket to register and, if it was upgraded elsewhere, its request, buffered input, TLS mode and permit.
pub(crate) type NewConnection = (OwnedFd, Option<(UpgradeRequest, Vec<u8>, TlsMode, ActiveConnection)>);

pub(crate) struct ShardEventDispatcher<A: App> {
    pub(crate) engine: ShardEngine<A::Session>,
    pub(crate) app: A,
    pub(crate) inbox: ShardInbox<ShardCommand<A::Remote>>,
    pub(crate) peers: Vec<ShardHandle<A::Remote>>,
    pub(crate) index: usize,
    pub(crate) handoff: HttpHandoffCallback,
    pub(crate) limit: Arc<ConnectionLimit>,
    pub(crate) shared: Option<Arc<ShardWriterYieldFlags>>,
    /// Read buffer shared by all connections of the shard.
    pub(crate) read_buffer: Vec<u8>,
    /// Buffer for decrypted input, shared by all connections of the shard.
    pub(crate) plaintext_buffer: Vec<u8>,
    pub(crate) started_at: Instant,
    /// Sockets that other threads have handed to this shard and that the event loop has not started polling yet.
    pub(crate) new_connections: Vec<NewConnection>,
    /// A listener may have pending connections.
    pub(crate) accept_pending: bool,
    pub(crate) close_listener: Option<std::sync::mpsc::Sender<()>>,
    pub(crate) set_accepting: Vec<(bool, std::sync::mpsc::Sender<()>)>,
    pub(crate) quit: bool,
}

impl<A: App> ShardEventDispatcher<A> {
    /// Processes bytes read from a connection's socket.
    pub(crate) fn on_bytes(&mut self, id: ConnId, bytes: &mut [u8]) {
        self.engine.counters.received_bytes_total += bytes.len() as u64;
        let tls = self.engine.conn(id).is_some_and(|conn| conn.tls.is_some());
        if tls && !bytes.is_empty() {
            self.on_ciphertext(id, bytes);
        } else {
            self.on_plaintext(id, bytes);
        }
        self.dispatch();
    }

    /// Decrypts and processes bytes from a userspace TLS connection.
    fn on_ciphertext(&mut self, id: ConnId, bytes: &[u8]) {
        let Some(tls) = self.engine.conn_mut(id).and_then(|conn| conn.tls.as_mut()) else { return };
        let mut plain = std::mem::take(&mut self.plaintext_buffer);
        plain.clear();
        let opened = tls.decrypt(bytes, &mut plain);
        if !tls.pending().is_empty() {
            self.engine.schedule_send(id);
        }
        if !plain.is_empty() {
            self.on_plaintext(id, &mut plain);
        }
        self.plaintext_buffer = plain;
        match opened {
            Ok(false) => {}
            // The peer ended its TLS stream with `close_notify`. Keep the connection, as after a TCP half-close, to
            // deliver its buffered messages and finish the WebSocket close handshake.
            Ok(true)
                if self
                    .engine
                    .conn(id)
                    .is_some_and(|conn| conn.is_answering_close() || conn.decode_pending || conn.paused) => {}
            Ok(true) | Err(_) => self.engine.remove(id, DisconnectCause::Peer),
        }
    }

    /// Processes plaintext input according to the connection's phase.
    pub(crate) fn on_plaintext(&mut self, id: ConnId, bytes: &mut [u8]) {
        match self.engine.conn(id).map(|conn| conn.phase) {
            Some(ConnectionPhase::Head) => self.on_head(id, bytes),
            Some(ConnectionPhase::Open | ConnectionPhase::Closing) => self.on_frames(id, bytes),
            None => {}
        }
        self.engine.update_read_accounting(id);
    }

    fn on_head(&mut self, id: ConnId, bytes: &mut [u8]) {
        let has_tls = self.engine.settings.tls_listener;
        let Some(conn) = self.engine.conn_mut(id) else { return };
        let secure = has_tls && !is_unix_socket(&conn.socket);
        let is_retry = std::mem::take(&mut conn.decode_pending);
        let kept_bytes = conn.decoder.buffer(bytes);
        let mut may_be_complete = secure || is_retry || conn.decoder.may_end_head(kept_bytes);
        if conn.may_have_proxy_header {
            let Some(has_header) = self.strip_proxy_header(id) else { return };
            may_be_complete |= has_header;
        }
        let Some(conn) = self.engine.conn_mut(id).filter(|_| may_be_complete) else { return };
        let mut buffered = conn.decoder.take_pending();
        if secure && !buffered.is_empty() {
            return self.hand_off_to_http(id, buffered);
        }
        match handshake::parse_request_head(&buffered) {
            ParsedRequestHead::Partial => conn.decoder.restore_pending(buffered),
            ParsedRequestHead::Http => self.hand_off_to_http(id, buffered),
            ParsedRequestHead::Upgrade { length, mut head, response } => {
                conn.active = conn.active.take().or_else(|| self.limit.try_activate(false));
                if conn.active.is_none() {
                    // The HTTP server refuses the upgrade with a close code.
                    return self.hand_off_to_http(id, buffered);
                }
                match self.app.admit(&mut self.engine, id, &mut head) {
                    UpgradeDecision::HandOff => self.hand_off_to_http(id, buffered),
                    UpgradeDecision::Wait => {
                        if let Some(conn) = self.engine.conn_mut(id) {
                            conn.decoder.restore_pending(buffered);
                            conn.paused = true;
                        }
                    }
                    UpgradeDecision::Accept => {
                        self.open(id, &head, response);
                        buffered.drain(..length);
                        if !buffered.is_empty() {
                            self.on_frames(id, &mut buffered);
                        }
                    }
                }
            }
        }
    }

    /// Removes a trusted proxy's PROXY protocol header from the buffered input, and records the client's address.
    /// Returns whether there was one, or `None` if more input is needed. Any other peer's header fails as a request.
    fn strip_proxy_header(&mut self, id: ConnId) -> Option<bool> {
        let mut buffered = self.engine.conn_mut(id)?.decoder.take_pending();
        let header = parse_proxy_header(&buffered);
        let is_trusted = matches!(header, ParsedProxyHeader::Complete { .. })
            && self.engine.peer_address(id).is_some_and(|peer| self.app.is_trusted_proxy(peer.ip()));
        let conn = self.engine.conn_mut(id)?;
        if is_trusted && let ParsedProxyHeader::Complete { length, source } = header {
            buffered.drain(..length);
            conn.peer = source.map(Box::new);
        }
        conn.decoder.restore_pending(buffered);
        conn.may_have_proxy_header = header == ParsedProxyHeader::Partial;
        (!conn.may_have_proxy_header).then_some(is_trusted)
    }

    /// Passes a connection and its buffered input to the HTTP server.
    fn hand_off_to_http(&mut self, id: ConnId, buffered: Vec<u8>) {
        let client = self.engine.conn(id).and_then(|conn| conn.peer.as_deref().copied());
        if let Some(socket) = self.engine.detach(id, DisconnectCause::HandedOff) {
            (self.handoff)(TcpStream::from(socket), buffered, client);
        }
    }

    /// Completes a WebSocket upgrade. `response` is the 101 response, or empty if it has been sent already.
    pub(crate) fn open(&mut self, id: ConnId, head: &UpgradeRequest, mut response: Vec<u8>) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        (conn.phase, conn.needs_ack) = (ConnectionPhase::Open, false);
        conn.peer = conn.peer.take().or_else(|| head.peer.map(Box::new));
        if let Some(extension) = head.extension {
            (conn.accepts_deflate, conn.decoder.allows_compressed) = (true, true);
            if !response.is_empty() {
                handshake::add_header(&mut response, "Sec-WebSocket-Extensions", extension);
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
        let now_s = self.engine.now_s();
        let Some(conn) = self.engine.conn_mut(id) else { return };
        if conn.discards_input {
            conn.last_input_s = now_s;
            return;
        }
        if conn.paused {
            // Reading is paused, but WebSocket frames can arrive together with the upgrade request. Buffer them, to be
            // decoded when reading resumes.
            conn.decoder.buffer(bytes);
            conn.decode_pending = conn.decoder.has_pending();
            return;
        }
        let mut decoder = std::mem::take(&mut conn.decoder);
        conn.decode_pending = false;
        let limit_bytes = conn.limit_bytes as usize;
        let decoded = decoder.decode(bytes, limit_bytes, |message| self.on_message(id, message));
        let high_bytes = self.engine.watermarks().high_bytes;
        let Some(conn) = self.engine.conn_mut(id) else { return };
        conn.recent_read_bytes = conn.recent_read_bytes.saturating_add(bytes.len() as u32);
        conn.decoder = decoder;
        match decoded {
            Ok(flow) => {
                conn.decode_pending = flow == DecoderControlFlow::Stop && conn.decoder.has_pending();
                conn.output_full = conn.backpressure_bytes() > high_bytes;
            }
            Err(violation) => self.on_violation(id, violation),
        }
    }

    pub(crate) fn on_violation(&mut self, id: ConnId, violation: WebSocketViolation) {
        let Some(conn) = self.engine.conn_mut(id) else { return };
        conn.decoder = WebSocketDecoder::default();
        (conn.discards_input, conn.decode_pending) = (true, false);
        conn.defers_half_close = conn.readable || matches!(violation, WebSocketViolation::TooBig { .. });
        if conn.phase == ConnectionPhase::Open {
            conn.paused = true;
            self.app.violation(&mut self.engine, id, violation);
        } else {
            // A protocol violation during the close handshake means that the peer's close frame will never be parsed.
            // Do not wait for it: shut the socket down now if the server's close frame is already sent.
            self.engine.after_private_output(id);
        }
        self.engine.on_message_complete(id, 0);
        self.engine.update_read_accounting(id);
    }

    fn on_message(&mut self, id: ConnId, message: WebSocketMessage<'_>) -> DecoderControlFlow {
        let now_s = self.engine.now_s();
        let Some(conn) = self.engine.conn_mut(id) else { return DecoderControlFlow::Stop };
        conn.last_input_s = now_s;
        conn.needs_ack &= match message {
            WebSocketMessage::Pong(_) => true,
            WebSocketMessage::Text(_) | WebSocketMessage::Binary(_) => conn.subscription.is_some(),
            WebSocketMessage::Ping(_) | WebSocketMessage::Close(_) => false,
        };
        if let WebSocketMessage::Close(close) = message {
            self.on_close(id, close);
            return DecoderControlFlow::Stop;
        }
        // Answer pings while closing: a dropped subscriber may need longer for its final frames than its own pong
        // timeout.
        if conn.peer_close.is_some()
            || (conn.phase == ConnectionPhase::Closing && !matches!(message, WebSocketMessage::Ping(_)))
        {
            return DecoderControlFlow::Continue;
        }
        match message {
            WebSocketMessage::Text(payload) => self.on_data(id, payload, true),
            WebSocketMessage::Binary(payload) => self.on_data(id, payload, false),
            WebSocketMessage::Ping(payload) => self.engine.push_control(id, OPCODE_PONG, payload),
            WebSocketMessage::Pong(payload) => self.engine.on_pong(id, payload),
            WebSocketMessage::Close(_) => {}
        }
        let high_bytes = self.engine.watermarks().high_bytes;
        let stop = self
            .engine
            .conn(id)
            .is_none_or(|conn| conn.paused || conn.yields || conn.backpressure_bytes() > high_bytes);
        if stop { DecoderControlFlow::Stop } else { DecoderControlFlow::Continue }
    }

    fn on_data(&mut self, id: ConnId, payload: &mut [u8], text: bool) {
        self.engine.on_message_complete(id, payload.len());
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
            // The peer answered our close frame, which is fully sent.
            ConnectionPhase::Closing if conn.is_idle() => self.engine.remove_closed(id),
            // The peer's close frame arrived while the server's was still queued. Discard the rows ahead of the
            // server's close frame, since the peer no longer wants them.
            ConnectionPhase::Closing => conn.discard_queued(true),
            ConnectionPhase::Head | ConnectionPhase::Open => {
                conn.peer_reason = reason.into();
                self.app.peer_closed(&mut self.engine, id);
            }
        }
    }

    /// Delivers the engine's pending close and drain events to the application, and hands off upgrades whose admission
    /// timed out.
    pub(crate) fn dispatch(&mut self) {
        loop {
            if let Some((id, session, ended)) = self.engine.ended_channels.pop() {
                self.app.closed(&mut self.engine, id, session, ended);
            } else if let Some((id, session, ended)) = self.engine.ended.pop() {
                self.peers[self.index].connections.fetch_sub(1, Ordering::Relaxed);
                if let Some(session) = session {
                    self.app.closed(&mut self.engine, id, session, ended);
                }
            } else if let Some(id) = self.engine.drained.pop() {
                if self.engine.conn(id).is_some() {
                    self.app.drained(&mut self.engine, id);
                }
            } else if let Some(id) = self.engine.admission_timeouts.pop() {
                let buffered = self.engine.conn_mut(id).map(|conn| conn.decoder.take_pending());
                self.hand_off_to_http(id, buffered.unwrap_or_default());
            } else {
                return;
            }
        }
    }

    /// Runs one loop iteration: processes inbox messages, then sends, each for a bounded time.
    ///
    /// `since` is the start of the iteration's busy time. Returns the time at which the iteration ended.
    pub(crate) fn run_iteration(&mut self, since: Instant) -> std::io::Result<Instant> {
        let begin = Instant::now();
        self.engine.iteration_requested = false;
        self.app.input_processed();
        if let Some(shared) = &self.shared {
            // Clear the journal writer's "new commit" flag, which would otherwise interrupt sending needlessly: that
            // commit's message is in the inbox, which is processed next.
            let _ = shared.take_commit();
        }
        let mut processed = 0u32;
        while let Some(command) = self.inbox.take() {
            match command {
                ShardCommand::App(message) => self.app.remote(&mut self.engine, message),
                ShardCommand::Connection(fd) => self.new_connections.push((fd, None)),
                ShardCommand::Upgraded(stream, head, bytes, encryption, active) => {
                    self.new_connections.push((OwnedFd::from(stream), Some((head, bytes, encryption, active))));
                }
                ShardCommand::Accept => self.accept_pending = true,
                ShardCommand::CloseListener(done) => self.close_listener = Some(done),
                ShardCommand::SetAccepting(accepts, done) => self.set_accepting.push((accepts, done)),
                ShardCommand::Quit => self.quit = true,
            }
            processed += 1;
            if begin.elapsed() > if processed.is_multiple_of(16) { ITERATION_BUDGET } else { MAX_INBOX_TIME } {
                break;
            }
        }
        if self.engine.alarm.take_if(|at| *at <= Instant::now()).is_some() {
            self.app.alarm(&mut self.engine);
        }
        self.dispatch();
        self.app.before_send(&mut self.engine);
        self.engine.send_phase(since, self.shared.as_deref())?;
        self.dispatch();
        self.app.input_processed();
        self.engine.iteration_requested = false;
        self.engine.counters.loop_iterations_total += 1;
        let end = Instant::now();
        self.app.iteration_finished(&mut self.engine, end - since);
        Ok(end)
    }

    pub(crate) fn tick(&mut self) {
        let mut now_s = self.started_at.elapsed().as_secs() as u32;
        // If the shard thread was stalled for seconds, exclude that time from connection timeouts. Peers' input was not
        // read meanwhile, so they must not be disconnected for it.
        if let skipped_s @ 2.. = now_s.saturating_sub(self.engine.now_s() + 1) {
            self.started_at += Duration::from_secs(skipped_s.into());
            now_s -= skipped_s;
        }
        if now_s > self.engine.now_s() {
            self.engine.tick(now_s);
            for id in self.engine.stalled_partial_messages() {
                self.on_violation(id, WebSocketViolation::Unfinished);
            }
            self.app.tick(&mut self.engine);
            self.engine.tick_rings();
            self.dispatch();
        }
    }

    /// Hands a connection to another shard.
    pub(crate) fn transfer_connection(&self, shard: usize, fd: OwnedFd) {
        self.peers[shard].connections.fetch_add(1, Ordering::Relaxed);
        self.peers[shard].inbox.send_urgent(ShardCommand::Connection(fd));
    }
}

impl<S> ShardEngine<S> {
    /// Calls [`App::admit`] again for a connection whose upgrade was deferred with [`UpgradeDecision::Wait`].
    pub fn retry_admission(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id)
            && conn.phase == ConnectionPhase::Head
            && conn.paused
        {
            conn.paused = false;
            conn.decode_pending = true;
            self.wake(id);
        }
    }

    /// Shortens the request head timeout of pending connections to between one and two seconds. Used at shutdown.
    pub fn shorten_head_timeouts(&mut self) {
        // The timer wheel counts whole seconds and the current one may be almost over, so add two to allow at least
        // one.
        let soon_s = self.now_s() + 2;
        for (index, conn) in self.conns.iter_mut().filter(|(_, conn)| conn.phase == ConnectionPhase::Head) {
            conn.deadline_s = conn.deadline_s.min(soon_s);
            self.wheel.set(ConnId { index: index as u32, generation: conn.generation }, soon_s);
        }
    }

    /// Returns the remote address of a connection, or the client address of its PROXY protocol header.
    #[must_use]
    pub fn peer_address(&self, id: ConnId) -> Option<SocketAddr> {
        let conn = self.conn(id)?;
        conn.peer.as_deref().copied().or_else(|| peer_address(&conn.socket))
    }

    /// Returns whether the peer has shut down its sending side, even if unread data remains. Makes a system call.
    #[must_use]
    pub fn has_peer_hung_up(&self, id: ConnId) -> bool {
        let Some(conn) = self.conn(id) else { return true };
        let mut poll_fd = libc::pollfd { fd: conn.fd(), events: libc::POLLRDHUP, revents: 0 };
        // SAFETY: the pointer refers to one valid `pollfd`.
        unsafe { libc::poll(&raw mut poll_fd, 1, 0) > 0 }
    }

    /// Removes a connection whose close handshake is complete.
    fn remove_closed(&mut self, id: ConnId) {
        let code = self.conn(id).and_then(|conn| conn.sent_close).unwrap_or(1000);
        self.remove(id, DisconnectCause::Closed(code));
    }
}
