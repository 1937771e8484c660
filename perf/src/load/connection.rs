//! State that the load generator keeps for each client connection: handshake progress, role and send buffer.

use std::io;
use std::os::fd::OwnedFd;

use crate::net::socket;
use crate::net::tls::{TlsError, TlsHandshake, TlsRecordLayer};
use crate::wire::ConnectRequest;

/// A client connection that the load generator has yet to open: its handshake request and its role, such as subscriber
/// or publisher.
#[derive(Debug, Clone)]
pub(crate) struct PendingConnection {
    pub request: ConnectRequest,
    pub role: ConnectionRole,
}

/// How the load generator uses a connection after its handshake: as a subscriber, as a publisher, or only to measure
/// the connection rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionRole {
    /// A subscriber connection. Holds the index of the subscriber group whose statistics it contributes to.
    Subscribe(usize),
    /// A subscriber connection with a row filter. Holds the index of its subscriber group and the index of its filter
    /// in that group.
    Filter { group: usize, predicate: usize },
    /// A publisher in the driver's publisher pool.
    Publish,
    /// A connection that is closed right after its handshake and replaced by a new one, to measure the connection rate.
    ConnectOnly,
}

/// Lifecycle state of a connection, from TCP connect to subscriber or publisher.
pub(super) enum ConnectionState {
    Connecting(PendingConnection),
    TlsHandshake {
        plan: PendingConnection,
        handshake: Box<TlsHandshake>,
    },
    Opening {
        plan: PendingConnection,
        step: u32,
    },
    Subscriber(SubscriberState),
    Publisher(usize),
    /// Temporary placeholder while the connection's previous state is moved out during a state transition.
    Transitioning,
}

/// Per-connection state of a subscriber.
#[derive(Debug, Clone, Copy)]
pub(super) struct SubscriberState {
    pub group: usize,
    /// Expected offset of the next message (a lower bound for filtered subscribers), if known.
    pub next_offset: Option<u64>,
    /// Index of this subscriber's row filter in its subscriber group's list of filters; `None` if unfiltered.
    pub predicate: Option<usize>,
}

pub(super) struct LoadConnection {
    pub socket: OwnedFd,
    pub number: u64,
    pub state: ConnectionState,
    /// TLS record layer, if the connection is encrypted.
    pub channel: Option<Box<TlsRecordLayer>>,
    /// Incomplete message left over from the previous read.
    pub carry: Vec<u8>,
}

impl LoadConnection {
    /// Whether this connection is a subscriber in `group`.
    pub(crate) fn is_in(&self, group: usize) -> bool {
        matches!(&self.state, ConnectionState::Subscriber(reader) if reader.group == group)
    }
}

/// Outgoing bytes that the socket has not accepted yet.
#[derive(Debug, Default)]
pub(super) struct SendBuffer {
    pub bytes: Vec<u8>,
    sent: usize,
    /// Number of leading bytes in the send buffer that are already TLS-encrypted; the rest is plaintext.
    encrypted: usize,
}

impl SendBuffer {
    /// TLS-encrypts the plaintext that was appended to the send buffer since the previous call.
    pub(crate) fn encrypt(&mut self, channel: &mut TlsRecordLayer) -> Result<(), TlsError> {
        let plain = self.bytes.split_off(self.encrypted);
        channel.encrypt(&plain, &mut self.bytes)?;
        self.encrypted = self.bytes.len();
        Ok(())
    }

    /// Writes as much as the socket accepts. Returns `true` if the buffer is now empty.
    pub(crate) fn flush(&mut self, to: &OwnedFd) -> io::Result<bool> {
        while self.sent < self.bytes.len() {
            match socket::send(to, &self.bytes[self.sent..])? {
                0 => {
                    self.compact();
                    return Ok(false);
                }
                count => self.sent += count,
            }
        }
        self.bytes.clear();
        self.sent = 0;
        self.encrypted = 0;
        Ok(true)
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.bytes.len() - self.sent
    }

    fn compact(&mut self) {
        if self.sent > self.bytes.len() / 2 {
            self.bytes.drain(..self.sent);
            self.encrypted = self.encrypted.saturating_sub(self.sent);
            self.sent = 0;
        }
    }
}
