//! The load generator's single-threaded epoll event loop.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustls::ClientConfig;

use super::connection::{ConnectionRole, ConnectionState, LoadConnection, PendingConnection, SubscriberState};
use super::http_clients::BackgroundHttpClients;
use super::publisher::{PublishPacing, PublisherPool};
use super::subscriber::SubscriberGroup;
use crate::clock;
use crate::net::buffer::{self, ReadBuffer};
use crate::net::poll::{Epoll, EpollInterest};
use crate::net::socket;
use crate::net::tls::{TlsHandshake, TlsRecordLayer};
use crate::row::{IntegerColumnReader, RowWriter};
use crate::wire::{ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, WireProtocol};

/// Server address and I/O settings of a load driver.
#[derive(Debug, Clone)]
pub(crate) struct LoadDriverSettings {
    pub address: SocketAddr,
    /// Busy-poll the sockets instead of blocking in epoll.
    pub spin: bool,
    /// Maximum bytes per socket read.
    pub read_bytes: usize,
    /// Maximum number of concurrent connection handshakes.
    pub parallel: usize,
}

/// Error from opening connections or running the event loop.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadDriverError {
    #[error("{failed} of {wanted} connections did not open; first: {first}")]
    Open { failed: usize, wanted: usize, first: String },
    #[error("{waiting} of {wanted} connections did not open within {seconds} s")]
    Timeout { waiting: usize, wanted: usize, seconds: f64 },
    #[error("the event loop failed: {0}")]
    EventLoop(#[from] io::Error),
}

/// Event loop that owns all publisher and subscriber connections to one server.
pub(crate) struct LoadDriver {
    wire: Box<dyn WireProtocol>,
    settings: LoadDriverSettings,
    /// TLS configuration for new connections; plaintext if `None`.
    tls: Option<Arc<ClientConfig>>,
    /// Background HTTP clients polled on the same thread.
    http_clients: Option<BackgroundHttpClients>,
    stamps: IntegerColumnReader,
    poll: Epoll,
    buffer: ReadBuffer,
    slots: Vec<Option<LoadConnection>>,
    free: Vec<usize>,
    waiting: VecDeque<PendingConnection>,
    opening: usize,
    failures: Vec<String>,
    /// Number of handshakes completed in the connection rate measurement ([`LoadDriver::connect_repeatedly`]), which
    /// opens new connections until `connect_until_ns`.
    connects: u64,
    connect_until_ns: u64,
    pub groups: Vec<SubscriberGroup>,
    pub publishing: PublisherPool,
    /// The event loop's cached current time, in monotonic nanoseconds.
    pub now_ns: u64,
    /// Total nanoseconds that the event loop spent waiting in epoll or polling without finding an event.
    pub idle_ns: u64,
    control_reply: Vec<u8>,
    touched: Vec<usize>,
}

/// Next connection id. Ids are unique within the process, because server-side state named after them, such as NATS
/// subjects, outlives a driver.
static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(1);

/// Maximum events per epoll wait.
const EVENTS: usize = 1024;

impl LoadDriver {
    /// Creates a driver with no connections.
    ///
    /// # Errors
    ///
    /// Fails if the epoll instance cannot be created.
    pub(crate) fn new(
        wire: Box<dyn WireProtocol>,
        settings: LoadDriverSettings,
        writer: RowWriter,
    ) -> Result<Self, LoadDriverError> {
        Ok(Self {
            stamps: writer.stamps(),
            poll: Epoll::new(EVENTS)?,
            buffer: ReadBuffer::new(settings.read_bytes),
            slots: Vec::new(),
            free: Vec::new(),
            waiting: VecDeque::new(),
            opening: 0,
            failures: Vec::new(),
            connects: 0,
            connect_until_ns: 0,
            groups: Vec::new(),
            publishing: PublisherPool::new(writer),
            now_ns: clock::now_ns(),
            idle_ns: 0,
            control_reply: Vec::new(),
            touched: Vec::new(),
            wire,
            settings,
            tls: None,
            http_clients: None,
        })
    }

    /// Sets the TLS configuration for connections opened after this call.
    pub(crate) fn set_tls(&mut self, tls: Option<Arc<ClientConfig>>) {
        self.tls = tls;
    }

    /// Sets the HTTP clients that this event loop polls to generate background load, and returns the previous ones.
    pub(crate) fn set_http_clients(
        &mut self,
        http_clients: Option<BackgroundHttpClients>,
    ) -> Option<BackgroundHttpClients> {
        std::mem::replace(&mut self.http_clients, http_clients)
    }

    /// Opens the planned connections while continuing to serve the existing ones.
    ///
    /// # Errors
    ///
    /// Fails if any connection fails or they are not all open within `seconds`.
    pub(crate) fn open(
        &mut self,
        plans: impl IntoIterator<Item = PendingConnection>,
        seconds: f64,
    ) -> Result<(), LoadDriverError> {
        self.waiting.extend(plans);
        let wanted = self.waiting.len();
        self.failures.clear();
        let until = clock::now_ns() + clock::seconds_ns(seconds);
        let done = self.run_until(until, |load| load.opening == 0 && load.waiting.is_empty())?;
        if let Some(first) = self.failures.first().cloned() {
            return Err(LoadDriverError::Open { failed: self.failures.len(), wanted, first });
        }
        if !done {
            return Err(LoadDriverError::Timeout { waiting: self.waiting.len() + self.opening, wanted, seconds });
        }
        Ok(())
    }

    /// Opens and closes connections for `seconds`, up to `parallel` at a time. Returns the number of completed
    /// handshakes.
    ///
    /// # Errors
    ///
    /// Fails if there were connection errors and no handshake completed.
    pub(crate) fn connect_repeatedly(
        &mut self,
        request: &ConnectRequest,
        seconds: f64,
    ) -> Result<u64, LoadDriverError> {
        self.connects = 0;
        self.failures.clear();
        self.connect_until_ns = clock::now_ns() + clock::seconds_ns(seconds);
        let plan = PendingConnection { request: request.clone(), role: ConnectionRole::ConnectOnly };
        self.waiting.extend(std::iter::repeat_n(plan, self.settings.parallel));
        let until = self.connect_until_ns;
        self.run_until(until, |_| false)?;
        let connects = self.connects;
        self.waiting.clear();
        self.run_until(until + 1_000_000_000, |load| load.opening == 0)?;
        match self.failures.first().cloned() {
            Some(first) if connects == 0 => {
                Err(LoadDriverError::Open { failed: self.failures.len(), wanted: self.settings.parallel, first })
            }
            _ => Ok(connects),
        }
    }

    /// Connection errors since the last call to [`LoadDriver::open`] or [`LoadDriver::connect_repeatedly`].
    #[must_use]
    pub(crate) fn failures(&self) -> &[String] {
        &self.failures
    }

    /// Starts recording latency and message counts on all subscribers and publishers for the time range `window`.
    pub(crate) fn open_window(&mut self, window: Range<u64>) {
        for group in &mut self.groups {
            group.open_window(window.clone());
        }
        self.publishing.open_window(window);
    }

    /// Changes the publish pacing. In closed-loop mode, fills each publisher's window immediately.
    ///
    /// # Errors
    ///
    /// Fails if an epoll call fails.
    pub(crate) fn set_pace(&mut self, pace: PublishPacing) -> Result<(), LoadDriverError> {
        self.publishing.set_pace(pace);
        for member in 0..self.publishing.members.len() {
            if self.publishing.refill(&*self.wire, member) {
                self.flush(member)?;
            }
        }
        Ok(())
    }

    /// Stops or resumes reading from the subscribers in `group`.
    ///
    /// # Errors
    ///
    /// Fails if an epoll call fails.
    pub(crate) fn set_stalled(&mut self, group: usize, is_stalled: bool) -> Result<(), LoadDriverError> {
        let interest = if is_stalled { EpollInterest::NONE } else { EpollInterest::READ };
        for (slot, connection) in self.slots.iter().enumerate() {
            if let Some(connection) = connection.as_ref().filter(|connection| connection.is_in(group)) {
                self.poll.change(connection.socket.as_raw_fd(), slot as u64, interest)?;
            }
        }
        Ok(())
    }

    /// Queues a connection to be opened by the event loop, without waiting for it.
    pub(crate) fn start_opening(&mut self, plan: PendingConnection) {
        self.waiting.push_back(plan);
    }

    /// Sets the maximum number of concurrent connection handshakes.
    pub(crate) fn set_parallel(&mut self, parallel: usize) {
        self.settings.parallel = parallel.max(1);
    }

    /// Closes every subscriber of `group`.
    pub(crate) fn close_group(&mut self, group: usize) {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(|connection| connection.is_in(group)) {
                self.remove(slot);
                self.groups[group].open -= 1;
            }
        }
    }

    /// Returns the number of connections that the server closed, and the reason for the first.
    #[must_use]
    pub(crate) fn drops(&self) -> (usize, Option<&str>) {
        let groups = self.groups.iter().map(|group| (group.dropped, group.first_drop.as_deref()));
        let publishers = (self.publishing.dropped, self.publishing.first_drop.as_deref());
        groups.chain([publishers]).fold((0, None), |(sum, first), (count, why)| (sum + count, first.or(why)))
    }

    /// Whether the measurement should stop because the server closed a connection or a send buffer overflowed.
    #[must_use]
    pub(crate) fn is_broken(&self) -> bool {
        self.drops().0 > 0 || self.publishing.send_buffer_overflowed
    }

    /// Runs the event loop until `stop` returns true (`Ok(true)`) or `until_ns` is reached (`Ok(false)`).
    ///
    /// # Errors
    ///
    /// Fails if an epoll call fails.
    pub(crate) fn run_until(&mut self, until_ns: u64, stop: impl Fn(&Self) -> bool) -> Result<bool, LoadDriverError> {
        loop {
            if stop(self) {
                return Ok(true);
            }
            self.now_ns = clock::now_ns();
            if self.now_ns >= until_ns {
                return Ok(false);
            }
            self.poll_once(until_ns)?;
        }
    }

    fn poll_once(&mut self, until_ns: u64) -> Result<(), LoadDriverError> {
        self.start_waiting()?;
        self.publish_due()?;
        if self.publishing.prebuild_frames(&*self.wire, self.now_ns) {
            self.now_ns = clock::now_ns();
        }
        let before = self.now_ns;
        let wait = match self.settings.spin || self.http_clients.is_some() || self.publishing.needs_prebuild() {
            true => 0,
            false => self.publishing.next_due_ns().min(until_ns).saturating_sub(before),
        };
        let ready = self.poll.wait(wait)?;
        if ready == 0 || wait > 0 {
            self.now_ns = clock::now_ns();
            self.idle_ns += self.now_ns - before;
        }
        for at in 0..ready {
            let event = self.poll.event(at);
            self.serve(event.token as usize, event.readable, event.writable)?;
            self.publish_due()?;
        }
        if let Some(http_clients) = &mut self.http_clients {
            http_clients.poll_once()?;
        }
        Ok(())
    }

    fn publish_due(&mut self) -> Result<(), LoadDriverError> {
        if self.now_ns < self.publishing.next_due_ns() {
            return Ok(());
        }
        let mut touched = std::mem::take(&mut self.touched);
        self.publishing.write_due(&*self.wire, self.now_ns, &mut touched);
        for member in touched.drain(..) {
            self.flush(member)?;
        }
        self.touched = touched;
        Ok(())
    }

    fn start_waiting(&mut self) -> Result<(), LoadDriverError> {
        while self.opening < self.settings.parallel
            && let Some(plan) = self.waiting.pop_front()
        {
            let number = NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed);
            let socket = match socket::connect(self.settings.address, number) {
                Ok(socket) => socket,
                Err(error) => {
                    self.failures.push(error.to_string());
                    continue;
                }
            };
            let slot = self.free.pop().unwrap_or_else(|| {
                self.slots.push(None);
                self.slots.len() - 1
            });
            // A loopback connect has usually completed already, which saves waiting for writability.
            let is_connected = socket::is_connected(&socket);
            self.poll.add(
                socket.as_raw_fd(),
                slot as u64,
                if is_connected { EpollInterest::READ } else { EpollInterest::BOTH },
            )?;
            let state = ConnectionState::Connecting(plan);
            self.slots[slot] = Some(LoadConnection { socket, number, state, channel: None, carry: Vec::new() });
            self.opening += 1;
            if is_connected && let Err(error) = self.begin(slot) {
                self.handle_disconnect(slot, &error);
            }
        }
        Ok(())
    }

    fn serve(&mut self, slot: usize, readable: bool, writable: bool) -> Result<(), LoadDriverError> {
        let result = match self.slots.get(slot).and_then(Option::as_ref).map(|connection| &connection.state) {
            None => Ok(()),
            Some(ConnectionState::Connecting(_)) => self.connected(slot),
            Some(ConnectionState::Transitioning) => Err(ClientConnectionError::Ended),
            Some(&ConnectionState::Publisher(member)) if writable => {
                self.flush(member)?;
                if readable { self.receive(slot) } else { Ok(()) }
            }
            Some(_) if readable => self.receive(slot),
            Some(_) => Ok(()),
        };
        if let Err(error) = result {
            self.handle_disconnect(slot, &error);
        }
        Ok(())
    }

    fn connected(&mut self, slot: usize) -> Result<(), ClientConnectionError> {
        let Some(connection) = &mut self.slots[slot] else { return Ok(()) };
        socket::connected(&connection.socket)?;
        self.poll.change(connection.socket.as_raw_fd(), slot as u64, EpollInterest::READ)?;
        self.begin(slot)
    }

    /// Starts the TLS or protocol handshake on an established TCP connection.
    fn begin(&mut self, slot: usize) -> Result<(), ClientConnectionError> {
        let Some(connection) = &mut self.slots[slot] else { return Ok(()) };
        let ConnectionState::Connecting(plan) =
            std::mem::replace(&mut connection.state, ConnectionState::Transitioning)
        else {
            return Ok(());
        };
        match &self.tls {
            None => {
                connection.state = ConnectionState::Opening { plan, step: 0 };
                self.receive_bytes(slot, 0)
            }
            Some(tls) => {
                connection.state = ConnectionState::TlsHandshake { plan, handshake: Box::new(TlsHandshake::new(tls)?) };
                self.advance_tls(slot, 0)
            }
        }
    }

    /// Advances the TLS handshake with the `count` bytes just read.
    fn advance_tls(&mut self, slot: usize, count: usize) -> Result<(), ClientConnectionError> {
        let Some(connection) = &mut self.slots[slot] else { return Ok(()) };
        let ConnectionState::TlsHandshake { handshake, .. } = &mut connection.state else { return Ok(()) };
        let mut send = Vec::new();
        handshake.take(self.buffer.joined(&[], count), &mut send)?;
        let done = handshake.is_done();
        send_now(&connection.socket, &send)?;
        if !done {
            return Ok(());
        }
        if let ConnectionState::TlsHandshake { plan, handshake } =
            std::mem::replace(&mut connection.state, ConnectionState::Transitioning)
        {
            connection.channel = Some(Box::new(handshake.finish()?));
            connection.state = ConnectionState::Opening { plan, step: 0 };
        }
        self.receive_bytes(slot, 0)
    }

    fn receive(&mut self, slot: usize) -> Result<(), ClientConnectionError> {
        let Some(connection) = &self.slots[slot] else { return Ok(()) };
        match self.buffer.receive(connection.socket.as_raw_fd()) {
            Ok(0) => Err(ClientConnectionError::Ended),
            Ok(count) => {
                self.now_ns = clock::now_ns();
                match connection.state {
                    ConnectionState::TlsHandshake { .. } => self.advance_tls(slot, count),
                    _ => self.receive_bytes(slot, count),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Parses the data received on the connection in `slot`: any incomplete message from the previous read, followed by
    /// the `count` bytes just read.
    fn receive_bytes(&mut self, slot: usize, count: usize) -> Result<(), ClientConnectionError> {
        let Some(connection) = &mut self.slots[slot] else { return Ok(()) };
        let bytes = match &mut connection.channel {
            None => self.buffer.joined(&connection.carry, count),
            Some(channel) => self.buffer.decrypted(channel, &connection.carry, count)?,
        };
        let mut used = 0;
        let mut done = None;
        while let ConnectionState::Opening { plan, step } = &mut connection.state {
            let next = match self.wire.opening(&plan.request, connection.number, *step, &bytes[used..])? {
                HandshakeStep::Wait => break,
                HandshakeStep::Next { used: more, send } => {
                    *step += 1;
                    used += more;
                    send_encrypted(&connection.socket, connection.channel.as_deref_mut(), &send)?;
                    continue;
                }
                HandshakeStep::Ready { used: more, opened } => {
                    used += more;
                    opened
                }
            };
            done = Some(plan.request.clone());
            self.opening -= 1;
            match plan.role {
                ConnectionRole::Subscribe(group) | ConnectionRole::Filter { group, .. } => {
                    self.groups[group].open += 1;
                    let predicate =
                        if let ConnectionRole::Filter { predicate, .. } = plan.role { Some(predicate) } else { None };
                    connection.state = ConnectionState::Subscriber(SubscriberState {
                        group,
                        next_offset: next.first_offset,
                        predicate,
                    });
                }
                ConnectionRole::Publish => {
                    let seq = exactly_once_seq(&plan.request, &next);
                    connection.state = ConnectionState::Publisher(self.publishing.join(
                        slot,
                        connection.number,
                        plan.request.stream(),
                        seq,
                    ));
                }
                ConnectionRole::ConnectOnly => {
                    self.connects += 1;
                    let plan = plan.clone();
                    if self.now_ns < self.connect_until_ns {
                        self.waiting.push_back(plan);
                    }
                    self.remove(slot);
                    return Ok(());
                }
            }
        }
        let (wire, now) = (&*self.wire, self.now_ns);
        let mut refill = None;
        match &mut connection.state {
            ConnectionState::Subscriber(reader) => {
                let group = &mut self.groups[reader.group];
                used += group.take(wire, reader, &bytes[used..], now, &self.stamps, &mut self.control_reply)?;
            }
            ConnectionState::Publisher(member) => {
                used += self.publishing.take(wire, *member, &bytes[used..], now, &mut self.control_reply)?;
                refill = Some(*member);
            }
            _ => {}
        }
        if !buffer::keep(&mut connection.carry, &bytes[used..]) {
            return Err(ClientConnectionError::TooLong(buffer::MAX_CARRY_BYTES));
        }
        if !self.control_reply.is_empty() {
            let control_reply = std::mem::take(&mut self.control_reply);
            send_encrypted(&connection.socket, connection.channel.as_deref_mut(), &control_reply)?;
        }
        if let (Some(member), None) = (refill, done)
            && self.publishing.refill(wire, member)
        {
            self.flush(member)?;
        }
        Ok(())
    }

    /// Writes a publisher's send buffer and registers for writability if data remains.
    fn flush(&mut self, member: usize) -> io::Result<()> {
        let slot = self.publishing.members[member].slot;
        let Some(connection) = &mut self.slots[slot] else { return Ok(()) };
        let publisher = &mut self.publishing.members[member];
        let encrypted = connection.channel.as_mut().map_or(Ok(()), |channel| publisher.out.encrypt(channel));
        let flushed = encrypted
            .map_err(ClientConnectionError::from)
            .and_then(|()| Ok(publisher.out.flush(&connection.socket)?));
        let all = match flushed {
            Ok(all) => all,
            Err(error) => {
                self.handle_disconnect(slot, &error);
                return Ok(());
            }
        };
        let interest = if all { EpollInterest::READ } else { EpollInterest::BOTH };
        if publisher.interest != interest {
            publisher.interest = interest;
            self.poll.change(connection.socket.as_raw_fd(), slot as u64, interest)?;
        }
        Ok(())
    }

    fn remove(&mut self, slot: usize) {
        if let Some(connection) = self.slots[slot].take() {
            socket::reset_on_close(&connection.socket);
            self.free.push(slot);
        }
    }

    fn handle_disconnect(&mut self, slot: usize, error: &ClientConnectionError) {
        let Some(connection) = &self.slots[slot] else { return };
        match &connection.state {
            ConnectionState::Connecting(_) | ConnectionState::TlsHandshake { .. } | ConnectionState::Opening { .. } => {
                self.opening -= 1;
                self.failures.push(error.to_string());
            }
            ConnectionState::Subscriber(reader) => {
                let group = &mut self.groups[reader.group];
                group.open -= 1;
                group.dropped += 1;
                group.first_drop.get_or_insert_with(|| error.to_string());
            }
            ConnectionState::Publisher(member) => {
                self.publishing.members[*member].open = false;
                self.publishing.dropped += 1;
                self.publishing.first_drop.get_or_insert_with(|| error.to_string());
            }
            ConnectionState::Transitioning => {}
        }
        self.remove(slot);
    }
}

fn send_now(socket: &OwnedFd, bytes: &[u8]) -> Result<(), ClientConnectionError> {
    if !bytes.is_empty() && socket::send(socket, bytes)? < bytes.len() {
        return Err(ClientConnectionError::Protocol("send buffer full while writing a control message".into()));
    }
    Ok(())
}

/// Like [`send_now`], but encrypts the bytes first if the connection uses TLS.
fn send_encrypted(
    socket: &OwnedFd,
    channel: Option<&mut TlsRecordLayer>,
    bytes: &[u8],
) -> Result<(), ClientConnectionError> {
    let Some(channel) = channel else { return send_now(socket, bytes) };
    let mut encrypted = Vec::new();
    channel.encrypt(bytes, &mut encrypted)?;
    send_now(socket, &encrypted)
}

fn exactly_once_seq(request: &ConnectRequest, opened: &HandshakeStartPosition) -> Option<u64> {
    match request {
        ConnectRequest::Publish { publisher: Some(_), .. } => Some(opened.last_seq + 1),
        _ => None,
    }
}
