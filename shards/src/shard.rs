//! A shard's event loop: read, process inbox messages, send, wait.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::connection::limit::MIN_IDLE_TIME;
use crate::connection::state::{ConnId, DisconnectCause};
use crate::driver::{App, NewConnection, ShardEventDispatcher, choose_shard};
use crate::engine::ShardEngine;
use crate::net::accept_notifier::AcceptNotifier;
use crate::net::accept_polling::AcceptBurstDetector;
use crate::net::backend::Reactor;
use crate::net::batch_sender::{SendOutcome, transmit};
use crate::net::listen::LISTEN_BACKLOG;
use crate::net::reactor::ReactorEvent;
use crate::spawn::ShardSpawnOptions;
use crate::spin::SharedCoreSpin;
use crate::tls::ktls;
use crate::tls::ktls::ReceivedTlsRecord;
use crate::websocket::decoder::WebSocketViolation;

/// Maximum bytes per socket read.
const READ_BYTES: usize = 64 * 1024;
/// Maximum consecutive reads from one connection before others are served.
const MAX_CONSECUTIVE_READS: usize = 4;
/// Limits on the number and total time of the extra socket polls that a shard makes to batch more publishes into one
/// journal transaction.
const MAX_BATCHING_POLLS: usize = 6;
const BATCHING_POLL_BUDGET: Duration = Duration::from_micros(100);
/// Time budget for one round of socket reads.
const READ_BUDGET: Duration = Duration::from_micros(500);
/// Maximum connections accepted from one listener per loop iteration.
const MAX_CONSECUTIVE_ACCEPTS: usize = 64;
/// Delay before accepting again after running out of descriptors or reaching the connection limit.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);
/// Minimum interval between warnings that the shard cannot accept connections.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// `SO_SNDBUF` of Unix connections, capped by `net.core.wmem_max`. Unlike TCP's, their buffer does not grow by itself.
const UNIX_SEND_BUFFER_BYTES: usize = 2 << 20;
/// Longest wait for events, which bounds how late timers run.
const MAX_WAIT: Duration = Duration::from_millis(100);

pub(crate) struct ShardEventLoop<A: App> {
    driver: ShardEventDispatcher<A>,
    reactor: Reactor,
    eventfd: Arc<OwnedFd>,
    /// The shard's listening sockets; empty once it has stopped accepting connections.
    listeners: Vec<OwnedFd>,
    /// Position of the Unix socket in `listeners`.
    unix_listener: Option<usize>,
    /// Polling state of each listener.
    accept_polling: Vec<AcceptBurstDetector>,
    accept_notifier: AcceptNotifier,
    /// While `false`, new connections wait in the accept queue.
    is_accepting: bool,
    /// Number of sockets, on all threads, at which the shard stops accepting.
    max_sockets: usize,
    /// Connections that may still be waiting for a request head, with their arrival times, oldest first. The head timeout
    /// bounds its length.
    idle: VecDeque<(ConnId, Instant)>,
    /// Time of the next accept attempt without a notification, after a backoff or during a burst.
    accept_at: Option<Instant>,
    /// Time of the last warning that the shard cannot accept connections.
    last_accept_warning: Option<Instant>,
    /// Round-robin queue of connections with input to read. Contains no duplicates.
    read_queue: Vec<ConnId>,
    events: Vec<ReactorEvent>,
    shared_spin: SharedCoreSpin,
}

impl<A: App> ShardEventLoop<A> {
    pub(crate) fn new(
        mut setup: ShardSpawnOptions<A::Remote>,
        mut engine: ShardEngine<A::Session>,
        mut reactor: Reactor,
        make_app: impl FnOnce(&mut ShardEngine<A::Session>) -> A,
    ) -> io::Result<Self> {
        let eventfd =
            setup.inbox.take_eventfd().ok_or_else(|| io::Error::other("inbox is already used by another shard"))?;
        let app = make_app(&mut engine);
        let max_sockets = setup.limit.max_sockets();
        let driver = ShardEventDispatcher {
            engine,
            app,
            inbox: setup.inbox,
            peers: setup.peers,
            index: setup.index,
            handoff: setup.handoff,
            limit: setup.limit,
            shared: setup.shared,
            read_buffer: vec![0; READ_BYTES],
            plaintext_buffer: Vec::new(),
            started_at: Instant::now(),
            new_connections: Vec::new(),
            accept_pending: false,
            close_listener: None,
            set_accepting: Vec::new(),
            quit: false,
        };
        reactor.poll_wakeup(eventfd.as_raw_fd())?;
        let unix_listener = setup.unix_listener.is_some().then_some(setup.listeners.len());
        let listeners: Vec<OwnedFd> =
            setup.listeners.into_iter().map(OwnedFd::from).chain(setup.unix_listener.map(OwnedFd::from)).collect();
        for listener in &listeners {
            setup.accept_notifier.watch(listener, setup.index)?;
        }
        // Signal that the shard is ready. Ignore the error if the starting thread is no longer waiting.
        let _ = setup.ready.send(());
        Ok(Self {
            driver,
            reactor,
            eventfd,
            accept_polling: vec![AcceptBurstDetector::default(); listeners.len()],
            listeners,
            unix_listener,
            accept_notifier: setup.accept_notifier,
            is_accepting: true,
            max_sockets,
            idle: VecDeque::new(),
            accept_at: None,
            last_accept_warning: None,
            read_queue: Vec::new(),
            events: Vec::new(),
            shared_spin: SharedCoreSpin::new(Instant::now()),
        })
    }

    pub(crate) fn run(mut self) -> io::Result<()> {
        let mut since = Instant::now();
        loop {
            let ended = self.driver.run_iteration(since)?;
            for connection in std::mem::take(&mut self.driver.new_connections) {
                self.register(connection);
            }
            for (accepts, _done) in std::mem::take(&mut self.driver.set_accepting) {
                (self.is_accepting, self.driver.accept_pending) = (accepts, accepts);
                self.driver.engine.pause_request_heads(!accepts);
            }
            if let Some(done) = self.driver.close_listener.take() {
                self.close_listeners()?;
                drop(done);
            }
            self.accept()?;
            if self.driver.quit {
                return Ok(());
            }
            self.service_woken()?;
            self.driver.engine.grant_read_permits();
            let spins = self.driver.engine.settings.busy_poll && self.may_spin(ended);
            let timeout = self.wait_timeout(spins);
            let before = Instant::now();
            match spins {
                true => self.spin(before, before + timeout)?,
                false => self.poll(timeout)?,
            }
            let now = Instant::now();
            let engine = &mut self.driver.engine;
            let before = if timeout.is_zero() { now } else { before };
            since = ended + (now - before);
            engine.pacer.record_wait(before, now, engine.counters.delivered_frames_total);
            self.handle_events()?;
            if self.driver.engine.iteration_requested {
                self.poll_for_more_input()?;
            }
            self.evict_idle(now);
            self.driver.tick();
        }
    }

    /// Polls without sleeping until there is an event or a message, or `deadline` passes. The time counts as waiting, so
    /// that an idle shard does not appear saturated.
    fn spin(&mut self, mut before: Instant, deadline: Instant) -> io::Result<()> {
        loop {
            self.poll(Duration::ZERO)?;
            if !self.events.is_empty() || !self.driver.inbox.is_empty() {
                return Ok(());
            }
            let now = Instant::now();
            if self.driver.shared.is_some() {
                self.shared_spin.step(std::mem::replace(&mut before, now), now);
            }
            if now >= deadline || !self.may_spin(now) {
                return Ok(());
            }
            std::hint::spin_loop();
        }
    }

    /// Returns whether spinning would delay no other thread.
    fn may_spin(&mut self, now: Instant) -> bool {
        if self.driver.shared.as_ref().is_some_and(|shared| shared.is_writer_busy()) {
            self.shared_spin.back_off(now);
        }
        self.driver.shared.is_none() || self.shared_spin.is_allowed(now)
    }

    /// Waits up to `timeout` for events of sockets and pipes.
    fn poll(&mut self, timeout: Duration) -> io::Result<()> {
        self.reactor.wait(timeout, &mut self.events)?;
        self.driver.engine.poll_publish_rings(&mut self.events);
        Ok(())
    }

    /// Closes the oldest connections without a request while there are too many sockets. `polled_at` is the time at which
    /// the sockets were last polled.
    fn evict_idle(&mut self, polled_at: Instant) {
        while let Some(&(id, since)) = self.idle.front() {
            if let Some(conn) = self.driver.engine.conn(id).filter(|conn| conn.active.is_none()) {
                if polled_at < since + MIN_IDLE_TIME || conn.in_read_queue || self.driver.limit.excess() == 0 {
                    return;
                }
                // After a stall, the reactor may not have reported a waiting request yet.
                if !conn.readable && has_input(conn.fd()) {
                    return;
                }
                self.driver.limit.count_evicted();
                self.driver.engine.remove(id, DisconnectCause::TimedOut);
                self.driver.dispatch();
            }
            self.idle.pop_front();
        }
    }

    /// Returns how long the shard may block waiting for events; zero if it has work.
    fn wait_timeout(&self, spins: bool) -> Duration {
        let engine = &self.driver.engine;
        let busy = engine.iteration_requested
            || engine.has_output()
            || !engine.ended.is_empty()
            || !engine.ended_channels.is_empty()
            || !engine.drained.is_empty()
            || !engine.woken.is_empty()
            || !self.read_queue.is_empty()
            || !self.driver.new_connections.is_empty()
            || (self.driver.accept_pending && !self.listeners.is_empty());
        // A spinning shard watches its inbox, so senders need not signal the eventfd.
        let inbox = &self.driver.inbox;
        if busy || !(if spins { inbox.is_empty() } else { engine.prepare_ring_sleep() && inbox.prepare_sleep() }) {
            return Duration::ZERO;
        }
        let deadlines = [self.accept_at, engine.next_feed_deadline(), engine.alarm];
        let delay = deadlines.into_iter().flatten().min().map(|at| at.saturating_duration_since(Instant::now()));
        delay.map_or(MAX_WAIT, |delay| delay.min(MAX_WAIT)).max(Duration::from_micros(1))
    }

    /// Polls the sockets a few more times before waking the journal writer, so that publishes which arrive microseconds
    /// apart share a transaction. Once woken, the writer may preempt this shard.
    fn poll_for_more_input(&mut self) -> io::Result<()> {
        let until = Instant::now() + BATCHING_POLL_BUDGET;
        for _ in 1..MAX_BATCHING_POLLS {
            self.poll(Duration::ZERO)?;
            if self.events.is_empty() {
                break;
            }
            self.handle_events()?;
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }

    /// Handles reactor events, then reads queued connections in order until the read budget is spent.
    fn handle_events(&mut self) -> io::Result<()> {
        let until = Instant::now() + READ_BUDGET;
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            match event {
                ReactorEvent::Readable { id, hung_up, still_armed } => {
                    let Some(conn) = self.driver.engine.conn_mut(id) else { continue };
                    conn.readable = true;
                    conn.hung_up |= hung_up;
                    conn.publish_ring.iter_mut().for_each(|ring| ring.is_socket_readable = true);
                    if !still_armed {
                        let fd = conn.fd();
                        self.reactor.poll_readable(fd, id)?;
                    }
                    self.enqueue_read(id);
                }
                ReactorEvent::RingReadable { id } => {
                    self.driver.engine.conn_mut(id).into_iter().for_each(|conn| conn.readable = true);
                    self.enqueue_read(id);
                }
                ReactorEvent::Writable { id, hung_up, still_armed } => {
                    let Some(conn) = self.driver.engine.conn_mut(id) else { continue };
                    conn.polls_writable = still_armed || hung_up;
                    if hung_up && !still_armed {
                        self.reactor.poll_writable(conn.fd(), id, true)?;
                    }
                    self.write(id);
                }
                ReactorEvent::Wakeup { still_armed: true } => {}
                ReactorEvent::Wakeup { still_armed: false } => self.reactor.poll_wakeup(self.eventfd.as_raw_fd())?,
            }
        }
        self.events = events;
        let mut queue = std::mem::take(&mut self.read_queue);
        let mut served = 0;
        for id in &queue {
            if let Some(conn) = self.driver.engine.conn_mut(*id) {
                conn.in_read_queue = false;
            }
            self.read(*id, until);
            served += 1;
            if Instant::now() >= until {
                break;
            }
        }
        queue.drain(..served);
        queue.append(&mut self.read_queue);
        self.read_queue = queue;
        if self.accept_at.is_some_and(|at| at <= Instant::now()) {
            self.accept_at = None;
            self.driver.accept_pending = true;
        }
        Ok(())
    }

    /// Adds a connection to the read queue, unless it is already there.
    fn enqueue_read(&mut self, id: ConnId) {
        if let Some(conn) = self.driver.engine.conn_mut(id)
            && !std::mem::replace(&mut conn.in_read_queue, true)
        {
            self.read_queue.push(id);
        }
    }

    /// Resumes reads and registers write polls for woken connections, and cancels the polls of removed ones.
    fn service_woken(&mut self) -> io::Result<()> {
        let until = Instant::now() + READ_BUDGET;
        for id in std::mem::take(&mut self.driver.engine.woken) {
            let Some(conn) = self.driver.engine.conn_mut(id) else { continue };
            conn.woken = false;
            if conn.blocked && !conn.polls_writable {
                conn.polls_writable = true;
                let fd = conn.fd();
                self.reactor.poll_writable(fd, id, false)?;
            }
            if Instant::now() < until { self.read(id, until) } else { self.enqueue_read(id) }
        }
        for (id, remaining) in self.driver.engine.polls_to_cancel.drain(..) {
            self.reactor.cancel_polls(id, remaining);
        }
        Ok(())
    }

    /// Accepts from all listeners, because a notification identifies only the shard.
    fn accept(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.driver.accept_pending) && self.is_accepting {
            for index in 0..self.listeners.len() {
                self.accept_from(index)?;
            }
        }
        Ok(())
    }

    /// Drains the accept queues and closes the listeners. The kernel would reset queued connections, which clients
    /// treat as a permanent failure.
    fn close_listeners(&mut self) -> io::Result<()> {
        if let Some(limit) = self.driver.engine.settings.max_shutdown_connections {
            self.max_sockets = self.max_sockets.max(limit);
            self.driver.accept_pending = true;
            for _ in 0..LISTEN_BACKLOG as usize / MAX_CONSECUTIVE_ACCEPTS {
                self.accept()?;
            }
        }
        self.listeners.clear();
        Ok(())
    }

    /// Accepts a bounded number of connections from one listener. At the descriptor or connection limit, leaves the
    /// rest in the accept queue and backs off.
    fn accept_from(&mut self, index: usize) -> io::Result<()> {
        for _ in 0..MAX_CONSECUTIVE_ACCEPTS {
            let Some(listener) = self.listeners.get(index) else { return Ok(()) };
            // `max_connections` applies to all shards together, because the kernel picks a listener regardless of shard
            // load.
            if self.driver.limit.sockets() >= self.max_sockets {
                self.back_off_accepting(&"max_connections reached");
                return Ok(());
            }
            let remaining = self.driver.limit.free_sockets().saturating_sub(1);
            self.driver.engine.lingering.shrink_to(remaining / self.driver.peers.len());
            match accept_one(listener) {
                Ok(socket) => {
                    if self.unix_listener == Some(index) {
                        // A failure leaves the default size, which only makes the socket fill sooner.
                        let _ = socket2::SockRef::from(&socket).set_send_buffer_size(UNIX_SEND_BUFFER_BYTES);
                    }
                    self.accept_polling[index].on_accept();
                    self.assign_connection(socket);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let Some(pause) = self.accept_polling[index].next_poll_delay() else {
                        return self.accept_notifier.rearm(listener, self.driver.index);
                    };
                    self.accept_after(pause);
                    return Ok(());
                }
                // Retry `accept`: the client aborted its connection first, or a signal interrupted the call.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ECONNABORTED | libc::EINTR)) => {}
                Err(error) => {
                    self.driver.engine.counters.accept_errors_total += 1;
                    self.driver.limit.on_accept_error(&error);
                    self.back_off_accepting(&error);
                    return Ok(());
                }
            }
        }
        self.driver.accept_pending = true;
        Ok(())
    }

    /// Schedules an accept attempt on all listeners after `pause`, unless one is due earlier.
    fn accept_after(&mut self, pause: Duration) {
        let at = Instant::now() + pause;
        self.accept_at = Some(self.accept_at.map_or(at, |other| other.min(at)));
    }

    fn back_off_accepting(&mut self, reason: &dyn std::fmt::Display) {
        self.accept_after(ACCEPT_BACKOFF);
        let now = Instant::now();
        if self.last_accept_warning.is_none_or(|warned_at| now >= warned_at + ACCEPT_WARNING_INTERVAL) {
            self.last_accept_warning = Some(now);
            let (shard, connections) = (self.driver.index, self.driver.engine.connections());
            tracing::warn!(shard, connections, %reason, "shard stopped accepting; new WebSocket and HTTP connections wait in the accept queue");
        }
    }

    fn assign_connection(&mut self, fd: OwnedFd) {
        let shard = choose_shard(&self.driver.peers, self.driver.index);
        if shard != self.driver.index {
            return self.driver.transfer_connection(shard, fd);
        }
        self.driver.peers[self.driver.index].connections.fetch_add(1, Relaxed);
        self.register((fd, None));
    }

    /// Adds a socket to the engine and starts polling it.
    fn register(&mut self, (socket, upgraded): NewConnection) {
        let fd = socket.as_raw_fd();
        // Do not count a connection that comes back upgraded from the HTTP server, since it was counted when first
        // accepted.
        self.driver.engine.counters.accepted_total += u64::from(upgraded.is_none());
        let id = self.driver.engine.insert(socket);
        if let Err(error) = self.reactor.poll_readable(fd, id) {
            self.driver.engine.counters.accept_errors_total += 1;
            self.driver.engine.abort(id);
            self.driver.dispatch();
            return self.back_off_accepting(&error);
        }
        if let Some((head, mut bytes, encryption, active)) = upgraded {
            if let Some(conn) = self.driver.engine.conn_mut(id) {
                conn.active = Some(active);
            }
            self.driver.engine.set_tls_mode(id, encryption);
            self.driver.open(id, &head, Vec::new());
            self.driver.on_plaintext(id, &mut bytes);
            self.driver.dispatch();
            // Read a kTLS socket once now, because TLS records that arrived before its keys were installed trigger no
            // poll event.
            if let Some(conn) = self.driver.engine.conn_mut(id).filter(|conn| conn.ktls.is_some()) {
                conn.readable = true;
                self.read(id, Instant::now() + READ_BUDGET);
            }
            if self.driver.engine.conn(id).is_some_and(|conn| conn.decode_pending) {
                self.enqueue_read(id);
            }
        } else {
            self.idle.push_back((id, Instant::now()));
            if !self.is_accepting {
                self.driver.engine.pause_reading(id);
            }
        }
    }

    /// Reads from a connection until its socket is empty, it has had its quota of consecutive reads, or `until` has
    /// passed. The first read is made regardless of `until`.
    fn read(&mut self, id: ConnId, until: Instant) {
        let now_s = self.driver.engine.now_s();
        let mut reads = 0;
        while let Some(conn) = self.driver.engine.conn_mut(id) {
            conn.read_state.end_deferral(now_s);
            if conn.ktls.is_some_and(|keys| keys.changed) {
                conn.readable = false;
                if conn.hung_up {
                    self.driver.engine.abort(id);
                    self.driver.dispatch();
                }
                return;
            }
            if conn.paused || conn.output_full {
                return;
            }
            let yields = std::mem::take(&mut conn.yields);
            if !(conn.resumed || conn.decode_pending || conn.readable) {
                if std::mem::take(&mut conn.needs_ack) {
                    conn.send_quickack();
                }
                return;
            }
            if yields || reads == MAX_CONSECUTIVE_READS || reads > 0 && Instant::now() >= until {
                conn.read_state.defer(now_s, conn.limit_bytes);
                return self.enqueue_read(id);
            }
            reads += 1;
            if std::mem::take(&mut conn.resumed) {
                self.driver.app.resumed(&mut self.driver.engine, id);
                self.driver.engine.update_read_accounting(id);
                continue;
            }
            if conn.decode_pending {
                self.driver.on_bytes(id, &mut []);
                continue;
            }
            let Some(limit) = self.driver.engine.read_allowance(id, READ_BYTES) else { return };
            let Some(conn) = self.driver.engine.conn_mut(id) else { return };
            let mut scratch = std::mem::take(&mut self.driver.read_buffer);
            let (fd, is_ktls, has_ring) = (conn.fd(), conn.ktls.is_some(), conn.publish_ring.is_some());
            let received = match &mut conn.publish_ring {
                Some(ring) => ring.receive(fd, &mut scratch[..limit], conn.hung_up).map(ReceivedTlsRecord::Data),
                None if is_ktls => ktls::receive_record(fd, &mut scratch[..limit]),
                None => receive(fd, &mut scratch[..limit], 0).map(ReceivedTlsRecord::Data),
            };
            match received {
                Ok(ReceivedTlsRecord::Data(count)) if count > 0 => {
                    // A short read shows that the socket is empty, which saves another read. Keep reading if an EOF is
                    // pending, or under kTLS, where a non-data record also cuts a read short.
                    conn.readable = is_ktls || count == limit || conn.hung_up;
                    conn.needs_ack = !has_ring;
                    self.driver.on_bytes(id, &mut scratch[..count]);
                    self.driver.engine.after_ring_read(id);
                }
                Err(error) if has_ring && error.kind() == io::ErrorKind::InvalidData => {
                    conn.publish_ring = None;
                    self.driver.on_violation(id, WebSocketViolation::Protocol("corrupt ring"));
                    self.driver.dispatch();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => conn.readable = false,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The peer has shut down its sending side. Stop reading, but keep the connection so that the server's
                // close frame is still sent.
                Ok(ReceivedTlsRecord::Data(_) | ReceivedTlsRecord::Alert) if conn.is_answering_close() => {
                    (conn.readable, conn.hung_up, conn.publish_ring) = (false, false, None)
                }
                Ok(ReceivedTlsRecord::Handshake) => {
                    self.driver.engine.on_peer_key_update(id);
                    self.driver.dispatch();
                }
                Ok(_) | Err(_) => {
                    self.driver.engine.remove(id, DisconnectCause::Peer);
                    self.driver.dispatch();
                }
            }
            self.driver.read_buffer = scratch;
        }
    }

    /// Writes to a blocked socket that has become writable.
    fn write(&mut self, id: ConnId) {
        let Some(conn) = self.driver.engine.conn_mut(id) else { return };
        if !conn.blocked {
            return;
        }
        let fd = conn.fd();
        match self.driver.engine.with_next_bytes(id, |bytes| transmit(fd, bytes)) {
            Some(Ok(written)) => self.driver.engine.unblock(id, written),
            Some(Err(error)) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                self.driver.engine.wake(id);
            }
            Some(Err(_)) => self.driver.engine.on_private_sent(id, 0, SendOutcome::Failed(libc::EPIPE)),
            None => self.driver.engine.unblock(id, 0),
        }
        self.driver.dispatch();
    }
}

fn accept_one(listener: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: null address pointers are allowed, and the result is checked before it is wrapped.
    unsafe {
        let fd = libc::accept4(
            listener.as_raw_fd(),
            std::ptr::null_mut(),
            std::ptr::null_mut(),
            libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK,
        );
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(fd)) }
    }
}

fn has_input(fd: RawFd) -> bool {
    receive(fd, &mut [0], libc::MSG_PEEK).is_ok_and(|count| count > 0)
}

pub(crate) fn receive(fd: RawFd, buffer: &mut [u8], flags: libc::c_int) -> io::Result<usize> {
    // SAFETY: the kernel writes at most `buffer.len()` bytes to `buffer`.
    let count = unsafe { libc::recv(fd, buffer.as_mut_ptr().cast(), buffer.len(), libc::MSG_DONTWAIT | flags) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}
