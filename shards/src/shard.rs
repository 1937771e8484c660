//! One shard: accepting, reading, flushing, the clock, on a pinned thread of a glommio executor.
//!
//! The executor brings the thread to its core; the waiting is done by [`Reactor`], on a ring of the shard's own.
//! glommio 0.9 makes a dozen system calls to go to sleep and wake up again, and it can go to sleep on tasks that are
//! ready: when something lies in its latency ring at the moment it begins to run tasks, it runs none, takes the
//! ring's entry for nothing, and parks. A shard has one thing to do at a time and needs no tasks, so here is a loop:
//! read what has come, take messages and send ([`Core::turn`]), wait. One wait is one system call.

use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use glommio::{LocalExecutorBuilder, Placement, PoolPlacement};
use streamcast_sys::shared::SharedCore;

use crate::conn::{ConnId, Ended};
use crate::core::{Adopted, App, Command, Core, Handoff, Peer, placement};
use crate::crowd::Crowd;
use crate::doorbell::Doorbell;
use crate::engine::{Engine, Settings};
use crate::inbox::Inbox;
use crate::kernel::{self, Received};
use crate::listen::BACKLOG_CONNECTIONS;
use crate::reactor::{Event, Reactor};
use crate::returning::Returning;
use crate::sender::Sent;

/// Bytes one read takes at most.
const READ_BYTES: usize = 64 * 1024;
/// Reads of one connection in a row before the others' turn.
const READS_IN_A_ROW: usize = 4;
/// Looks at the sockets before what was read is passed on, and how long they may take.
const LOOKS_IN_A_ROW: usize = 6;
const LOOKING: Duration = Duration::from_micros(100);
/// How long connections are read before others get what is ready for them.
const READING: Duration = Duration::from_micros(500);
/// Connections accepted in a row before the others' turn.
const ACCEPTS_IN_A_ROW: usize = 64;
/// How long accepting rests when there is no descriptor or no place for another connection.
const ACCEPT_REST: Duration = Duration::from_millis(20);
/// How often the log is told that this is so.
const TELL_FULL_EVERY: Duration = Duration::from_secs(60);
/// The longest wait: the clock is looked at as often.
const TICK: Duration = Duration::from_millis(100);
/// Entries of the executor's rings, which have next to nothing to do.
const RING_ENTRIES: usize = 32;
/// When the executor would take the turn from a task: in effect never. If that time passes before it has begun the shard's, as
/// it can on a busy or throttled machine, it parks for good.
const PREEMPT_AFTER: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The time slice a shard asks for: longer than the writer's, which may share the core and should run at once
/// when a sync is done.
const SLICE_NS: u64 = 300_000;
/// Memory the executor pins for file I/O, which a shard does not do.
const IO_MEMORY_BYTES: usize = 64 * 1024;

/// All that a shard needs to begin.
pub struct Setup<R> {
    /// Its place among its peers.
    pub index: usize,
    /// The processor it is pinned to.
    pub core: usize,
    /// Where it accepts.
    pub listeners: Vec<TcpListener>,
    /// Rings when somebody connects.
    pub doorbell: Doorbell,
    /// Gets a message when the shard accepts, and is dropped without one when it fails before.
    pub begun: mpsc::Sender<()>,
    /// Limits and periods.
    pub settings: Settings,
    /// Its inbox.
    pub inbox: Inbox<Command<R>>,
    /// All shards, this one included.
    pub peers: Vec<Peer<R>>,
    /// Takes plain HTTP requests.
    pub handoff: Handoff,
    /// Tells how many of the connections that all shards have handed over are still open: they count as theirs.
    pub handed: Box<dyn Fn() -> usize + Send>,
    /// Its processor, if somebody else works there for it.
    pub shared: Option<Arc<SharedCore>>,
}

/// Starts a shard on a thread of its own. `make` builds the application on that thread.
pub fn spawn<A: App>(
    setup: Setup<A::Remote>,
    make: impl FnOnce(&mut Engine<A::Session>) -> A + Send + 'static,
) -> io::Result<JoinHandle<io::Result<()>>> {
    std::thread::Builder::new().name(format!("shard-{}", setup.index)).spawn(move || {
        // The executor would pin the thread only after reading about every processor in /sys, and fail over what it misses there.
        let executor = LocalExecutorBuilder::new(Placement::Unbound)
            .name(&format!("shard-{}", setup.index))
            .io_memory(IO_MEMORY_BYTES)
            .ring_depth(RING_ENTRIES)
            .preempt_timer(PREEMPT_AFTER)
            .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
            .make()
            .map_err(|error| {
                let error = explained(error.into());
                io::Error::other(format!("the executor of core {} cannot start: {error}", setup.core))
            })?;
        if !streamcast_sys::cores::pin_current_thread(setup.core) {
            let error = io::Error::last_os_error();
            return Err(io::Error::other(format!("a shard cannot be pinned to core {}: {error}", setup.core)));
        }
        streamcast_sys::cores::ask_for_slices(SLICE_NS);
        executor.run(async { Shard::new(setup, make).map_err(explained)?.run() })
    })
}

/// Adds the way out where the kernel has no memory for a ring: that counts as locked.
fn explained(error: io::Error) -> io::Error {
    if error.raw_os_error() != Some(libc::ENOMEM) {
        return error;
    }
    io::Error::other(
        "its rings need more memory than may be locked; raise the limit (`LimitMEMLOCK=64M` in the systemd unit, or \
         `ulimit -l 65536`)",
    )
}

struct Shard<A: App> {
    core: Core<A>,
    reactor: Reactor,
    bell: Arc<OwnedFd>,
    /// None when nobody is accepted any more.
    listeners: Vec<TcpListener>,
    /// One for each of them.
    crowds: Vec<Crowd>,
    doorbell: Doorbell,
    handed: Box<dyn Fn() -> usize + Send>,
    /// When accepting goes on without the doorbell: after a rest, or for a crowd.
    accept_at: Option<Instant>,
    /// When the log was last told that it takes none.
    told_full: Option<Instant>,
    /// Connections whose turn to be read comes: they have done enough in a row, or the time was over. Each is in it once.
    rested: Vec<ConnId>,
    returning: Returning,
    events: Vec<Event>,
}

impl<A: App> Shard<A> {
    fn new(mut setup: Setup<A::Remote>, make: impl FnOnce(&mut Engine<A::Session>) -> A) -> io::Result<Self> {
        let bell = setup.inbox.take_bell().ok_or_else(|| io::Error::other("the inbox belongs to another shard"))?;
        let mut engine = Engine::new(setup.settings)?;
        let app = make(&mut engine);
        let core = Core {
            engine,
            app,
            inbox: setup.inbox,
            peers: setup.peers,
            index: setup.index,
            handoff: setup.handoff,
            shared: setup.shared,
            scratch: vec![0; READ_BYTES],
            opened: Vec::new(),
            begun: Instant::now(),
            adopted: Vec::new(),
            accept: false,
            close_listener: None,
            quit: false,
        };
        let mut reactor = Reactor::new()?;
        reactor.watch_bell(bell.as_raw_fd());
        for listener in &setup.listeners {
            setup.doorbell.watch(listener, setup.index)?;
        }
        // Nobody may want to know.
        let _ = setup.begun.send(());
        Ok(Self {
            core,
            reactor,
            bell,
            crowds: vec![Crowd::default(); setup.listeners.len()],
            listeners: setup.listeners,
            doorbell: setup.doorbell,
            handed: setup.handed,
            accept_at: None,
            told_full: None,
            rested: Vec::new(),
            returning: Returning::default(),
            events: Vec::new(),
        })
    }

    fn run(mut self) -> io::Result<()> {
        let mut since = Instant::now();
        loop {
            let sends = self.core.engine.counts.sends_total;
            let ended = self.core.turn(since)?;
            if let Some(peers) = self.core.shared.as_deref().and_then(SharedCore::take_awaited) {
                // Some may be those of other shards.
                self.returning.answered(peers.min((self.core.engine.counts.sends_total - sends) as usize), ended);
            }
            for adopted in std::mem::take(&mut self.core.adopted) {
                self.start(adopted);
            }
            if let Some(done) = self.core.close_listener.take() {
                self.close_listeners()?;
                drop(done);
            }
            self.accept()?;
            if self.core.quit {
                return Ok(());
            }
            self.look_after();
            self.core.engine.give_turns();
            let patience = self.patience();
            let before = Instant::now();
            self.reactor.wait(patience, &mut self.events)?;
            let now = Instant::now();
            let engine = &mut self.core.engine;
            let before = if patience.is_zero() { now } else { before };
            since = ended + (now - before);
            engine.pace.turned(before, now, engine.counts.delivered_frames_total);
            self.serve();
            if self.core.engine.turn_wanted {
                let until = Instant::now() + LOOKING;
                self.look_for_returning(until)?;
                self.listen_on(until)?;
            }
            self.core.tick();
        }
    }

    /// How long nothing has to be done but by those who are waited for.
    fn patience(&self) -> Duration {
        let engine = &self.core.engine;
        let busy = engine.turn_wanted
            || engine.has_output()
            || !engine.ended.is_empty()
            || !engine.drained.is_empty()
            || !engine.woken.is_empty()
            || !self.rested.is_empty()
            || !self.core.adopted.is_empty()
            || (self.core.accept && !self.listeners.is_empty());
        if busy || !self.core.inbox.sleep() {
            return Duration::ZERO;
        }
        let rests = [self.accept_at, engine.rest_ends(), engine.alarm];
        let rest = rests.into_iter().flatten().min().map(|at| at.saturating_duration_since(Instant::now()));
        rest.map_or(TICK, |rest| rest.min(TICK)).max(Duration::from_micros(1))
    }

    /// Reads those who come back for their answers, as long as there is nothing else to do.
    fn look_for_returning(&mut self, until: Instant) -> io::Result<()> {
        let mut now = Instant::now();
        let mut heard_at = now;
        while self.returning.looks(heard_at, now)
            && now < until
            && self.rested.is_empty()
            && !self.core.engine.has_output()
        {
            self.reactor.wait(Duration::ZERO, &mut self.events)?;
            if !self.events.is_empty() {
                self.serve();
                heard_at = Instant::now();
            }
            now = Instant::now();
        }
        Ok(())
    }

    /// Reads those too who have spoken while others were read, so that what they say is passed on together: whoever is
    /// woken by it may take the core at once, and peers that were answered together come back within microseconds.
    fn listen_on(&mut self, until: Instant) -> io::Result<()> {
        for _ in 1..LOOKS_IN_A_ROW {
            self.reactor.wait(Duration::ZERO, &mut self.events)?;
            if self.events.is_empty() {
                break;
            }
            self.serve();
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }

    /// Acts on what the wait has brought. Whoever has waited for its turn comes first, and reading has an end: the others wait
    /// for theirs.
    fn serve(&mut self) {
        let until = Instant::now() + READING;
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            match event {
                Event::Read { id, hung_up, watched } => {
                    let Some(conn) = self.core.engine.conn_mut(id) else { continue };
                    conn.readable = true;
                    conn.hung_up |= hung_up;
                    if !watched {
                        let fd = conn.fd();
                        self.reactor.watch(fd, id);
                    }
                    self.line_up(id);
                }
                Event::Room { id, hung_up, watched } => {
                    let Some(conn) = self.core.engine.conn_mut(id) else { continue };
                    conn.room_watched = watched || hung_up;
                    if hung_up && !watched {
                        self.reactor.watch_room(conn.fd(), id, true);
                    }
                    self.write(id);
                }
                Event::Bell { watched: true } => {}
                Event::Bell { watched: false } => self.reactor.watch_bell(self.bell.as_raw_fd()),
            }
        }
        self.events = events;
        let mut turn = std::mem::take(&mut self.rested);
        let mut served = 0;
        for id in &turn {
            if let Some(conn) = self.core.engine.conn_mut(*id) {
                conn.waits_turn = false;
            }
            self.read(*id, until);
            served += 1;
            if Instant::now() >= until {
                break;
            }
        }
        turn.drain(..served);
        turn.append(&mut self.rested);
        self.rested = turn;
        if self.accept_at.is_some_and(|at| at <= Instant::now()) {
            self.accept_at = None;
            self.core.accept = true;
        }
    }

    /// Puts a connection among those whose turn to be read comes.
    fn line_up(&mut self, id: ConnId) {
        if let Some(conn) = self.core.engine.conn_mut(id)
            && !std::mem::replace(&mut conn.waits_turn, true)
        {
            self.rested.push(id);
        }
    }

    /// Gives up the watches of connections that are gone, and looks after those that asked for it.
    fn look_after(&mut self) {
        let until = Instant::now() + READING;
        for id in std::mem::take(&mut self.core.engine.woken) {
            let Some(conn) = self.core.engine.conn_mut(id) else { continue };
            conn.woken = false;
            if conn.blocked && !conn.room_watched {
                conn.room_watched = true;
                let fd = conn.fd();
                self.reactor.watch_room(fd, id, false);
            }
            if Instant::now() < until { self.read(id, until) } else { self.line_up(id) }
        }
        for (id, room) in self.core.engine.gone.drain(..) {
            self.reactor.forget(id, room);
        }
    }

    /// Accepts those who wait, wherever that is: the doorbell says whose visitor has come and not at which listener.
    fn accept(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.core.accept) {
            for place in 0..self.listeners.len() {
                self.accept_from(place)?;
            }
        }
        Ok(())
    }

    /// Closes the listeners, but first accepts those who wait there: the kernel would reset them, and clients take that for final.
    fn close_listeners(&mut self) -> io::Result<()> {
        if let Some(most) = self.core.engine.settings.max_last_connections {
            self.core.engine.settings.max_connections = most;
            self.core.accept = true;
            for _ in 0..BACKLOG_CONNECTIONS as usize / ACCEPTS_IN_A_ROW {
                self.accept()?;
            }
        }
        self.listeners.clear();
        Ok(())
    }

    /// Accepts those who wait at one listener, a bounded number. Where descriptors or places have run out, they go on
    /// waiting in the kernel's queue and the next look comes later.
    fn accept_from(&mut self, place: usize) -> io::Result<()> {
        for _ in 0..ACCEPTS_IN_A_ROW {
            let Some(listener) = self.listeners.get(place) else { return Ok(()) };
            // The kernel chooses the listener without asking who has room, so the places are those of all shards.
            let at_shards: isize = self.core.peers.iter().map(|peer| peer.connections.load(Relaxed)).sum();
            let open = (self.handed)().saturating_add_signed(at_shards);
            let Some(room) = self.core.engine.settings.max_connections.checked_sub(open + 1) else {
                self.rest_from_accepting(&"max_connections are open");
                return Ok(());
            };
            self.core.engine.lingering.shorten(room / self.core.peers.len());
            match accept_one(listener) {
                Ok(socket) => {
                    self.crowds[place].came();
                    self.admit(socket);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let Some(pause) = self.crowds[place].pause() else {
                        return self.doorbell.arm(listener, self.core.index);
                    };
                    self.accept_after(pause);
                    return Ok(());
                }
                // The peer gave up meanwhile.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ECONNABORTED | libc::EINTR)) => {}
                Err(error) => {
                    self.core.engine.counts.accept_errors_total += 1;
                    self.rest_from_accepting(&error);
                    return Ok(());
                }
            }
        }
        self.core.accept = true;
        Ok(())
    }

    /// Has all listeners looked at after `pause`, or sooner if another of them needs that.
    fn accept_after(&mut self, pause: Duration) {
        let at = Instant::now() + pause;
        self.accept_at = Some(self.accept_at.map_or(at, |other| other.min(at)));
    }

    fn rest_from_accepting(&mut self, why: &dyn std::fmt::Display) {
        self.accept_after(ACCEPT_REST);
        let now = Instant::now();
        if self.told_full.is_none_or(|told| now >= told + TELL_FULL_EVERY) {
            self.told_full = Some(now);
            let (shard, connections) = (self.core.index, self.core.engine.connections());
            tracing::warn!(shard, connections, %why, "a shard takes no further connections; they wait, also those of HTTP");
        }
    }

    fn admit(&mut self, fd: OwnedFd) {
        let shard = placement(&self.core.peers, self.core.index);
        if shard != self.core.index {
            return self.core.give(shard, fd);
        }
        self.core.peers[self.core.index].connections.fetch_add(1, Relaxed);
        self.start((fd, None));
    }

    /// Registers a socket and watches it.
    fn start(&mut self, (socket, upgraded): Adopted) {
        let fd = socket.as_raw_fd();
        // One that comes back upgraded was counted when it came first.
        self.core.engine.counts.accepted_total += u64::from(upgraded.is_none());
        let id = self.core.engine.insert(socket);
        self.reactor.watch(fd, id);
        if let Some((head, mut bytes, encryption)) = upgraded {
            self.core.engine.encrypt(id, encryption);
            self.core.open(id, &head, Vec::new());
            self.core.on_plain(id, &mut bytes);
            self.core.dispatch();
            // Records that came before the kernel had the keys are not reported.
            if let Some(conn) = self.core.engine.conn_mut(id).filter(|conn| conn.kernel.is_some()) {
                conn.readable = true;
                self.read(id, Instant::now() + READING);
            }
            if self.core.engine.conn(id).is_some_and(|conn| conn.stopped) {
                self.line_up(id);
            }
        }
    }

    /// Reads a connection until there is nothing left, or it is the others' turn: at `until`, if it has had one read.
    fn read(&mut self, id: ConnId, until: Instant) {
        let now_s = self.core.engine.now_s();
        let mut reads = 0;
        while let Some(conn) = self.core.engine.conn_mut(id) {
            conn.intake.take_up(now_s);
            if conn.kernel.is_some_and(|keys| keys.changed) {
                conn.readable = false;
                if conn.hung_up {
                    self.core.engine.abort(id);
                    self.core.dispatch();
                }
                return;
            }
            if conn.paused || conn.choked {
                return;
            }
            let yields = std::mem::take(&mut conn.yields);
            if !(conn.resumed || conn.stopped || conn.readable) {
                if std::mem::take(&mut conn.needs_ack) {
                    conn.ask_for_rest();
                }
                return;
            }
            if yields || reads == READS_IN_A_ROW || reads > 0 && Instant::now() >= until {
                conn.intake.put_off(now_s, conn.limit_bytes);
                return self.line_up(id);
            }
            reads += 1;
            if std::mem::take(&mut conn.resumed) {
                self.core.app.resumed(&mut self.core.engine, id);
                self.core.engine.count_incoming(id);
                continue;
            }
            if conn.stopped {
                self.core.on_bytes(id, &mut []);
                continue;
            }
            let Some(most) = self.core.engine.may_read(id, READ_BYTES) else { return };
            let Some(conn) = self.core.engine.conn_mut(id) else { return };
            let mut scratch = std::mem::take(&mut self.core.scratch);
            let recorded = conn.kernel.is_some();
            let received = match recorded {
                true => kernel::receive(conn.fd(), &mut scratch[..most]),
                false => receive(conn.fd(), &mut scratch[..most]).map(Received::Data),
            };
            match received {
                Ok(Received::Data(count)) if count > 0 => {
                    // A short read has taken everything; only the end can follow without being reported. But a record
                    // that is no data makes a read short as well.
                    conn.readable = recorded || count == most || conn.hung_up;
                    conn.needs_ack = true;
                    self.returning.heard();
                    self.core.on_bytes(id, &mut scratch[..count]);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => conn.readable = false,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Half of the connection is over: its close is answered all the same.
                Ok(Received::Data(_) | Received::Alert) if conn.is_answering_close() => {
                    (conn.readable, conn.hung_up) = (false, false)
                }
                Ok(Received::Handshake) => {
                    self.core.engine.changed_keys(id);
                    self.core.dispatch();
                }
                Ok(_) | Err(_) => {
                    self.core.engine.remove(id, Ended::Peer);
                    self.core.dispatch();
                }
            }
            self.core.scratch = scratch;
        }
    }

    /// Writes to a socket that was full.
    fn write(&mut self, id: ConnId) {
        let Some(conn) = self.core.engine.conn_mut(id) else { return };
        if !conn.blocked {
            return;
        }
        let fd = conn.fd();
        match self.core.engine.with_next_bytes(id, |bytes| transmit(fd, bytes)) {
            Some(Ok(taken)) => self.core.engine.unblock(id, taken),
            Some(Err(error)) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                self.core.engine.wake(id);
            }
            Some(Err(_)) => self.core.engine.own_sent(id, 0, Sent::Failed(libc::EPIPE)),
            None => self.core.engine.unblock(id, 0),
        }
        self.core.dispatch();
    }
}

fn accept_one(listener: &TcpListener) -> io::Result<OwnedFd> {
    // SAFETY: no address is asked for; the result is checked before it is owned.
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

fn receive(fd: RawFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the kernel writes at most `buffer.len()` bytes to `buffer`.
    let count = unsafe { libc::recv(fd, buffer.as_mut_ptr().cast(), buffer.len(), libc::MSG_DONTWAIT) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

fn transmit(fd: RawFd, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the kernel reads at most `bytes.len()` bytes of `bytes`.
    let count = unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), flags) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}
