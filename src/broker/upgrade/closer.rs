//! Closes the connections that an upgrade cannot continue, one after another, so that their clients do not all
//! reconnect at once.
//!
//! The previous program has encrypted their last bytes, so only those have to be written.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::SockRef;
use streamcast_session::{ExportedConnection, ExportedState};
use streamcast_shards::{ConnectionLimit, CountedHttpSocket, DetachedConnection};

/// Default time between two connections, and the default limit for all of them.
const DEFAULT_INTERVAL: Duration = Duration::from_millis(2);
const MAX_DEFAULT_SPREAD: Duration = Duration::from_secs(10);

/// Time that a client gets to read its close frame and disconnect.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without input after which the socket is half-closed. A proxy may reset a client that is still sending.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// Interval at which the sockets are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Input that is discarded per socket and poll.
const READ_BYTES: usize = 256 << 10;

struct ClosingConnection {
    transport: DetachedConnection,
    due: Instant,
    /// Time of the last input or output; `None` once the socket is half-closed.
    active_at: Option<Instant>,
    _counted: CountedHttpSocket,
}

impl ClosingConnection {
    /// Writes what the socket accepts and discards input, which would turn the close into a reset. Returns `false` once
    /// the connection has ended.
    fn poll(&mut self, now: Instant, buffer: &mut [MaybeUninit<u8>]) -> bool {
        let (socket, output) = (SockRef::from(&self.transport.socket), &mut self.transport.output);
        if !output.is_empty() {
            let sent = socket.send_with_flags(output, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
            output.drain(..sent.unwrap_or(0));
            self.active_at = Some(now);
        }
        match socket.recv_with_flags(buffer, libc::MSG_DONTWAIT) {
            Ok(1..) => self.active_at = self.active_at.and(Some(now)),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => return false,
        }
        if self.active_at.take_if(|at| now >= *at + QUIET_TIME).is_some() {
            // A failure shows in the next read.
            let _ = socket.shutdown(std::net::Shutdown::Write);
        }
        now < self.due + CLOSE_TIMEOUT
    }
}

/// The thread that closes the connections. Dropping it sends the remaining close frames at once.
#[derive(Default)]
pub(crate) struct ConnectionCloser(Option<(mpsc::Sender<()>, JoinHandle<Vec<ClosingConnection>>)>);

impl ConnectionCloser {
    /// Sends each connection its output, at even intervals within `spread`. They count against `limit` until then.
    pub(crate) fn start(
        connections: Vec<DetachedConnection>,
        spread: Option<Duration>,
        limit: &Arc<ConnectionLimit>,
    ) -> Self {
        let (count, now) = (connections.len() as u32, Instant::now());
        if count == 0 {
            return Self::default();
        }
        let interval = spread.map_or(DEFAULT_INTERVAL.min(MAX_DEFAULT_SPREAD / count), |spread| spread / count);
        let schedule = |(index, transport): (u32, DetachedConnection)| {
            let due = now + interval * index;
            ClosingConnection { transport, due, active_at: Some(due), _counted: limit.count_http_socket() }
        };
        let mut open: Vec<_> = (0_u32..).zip(connections).map(schedule).collect();
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::Builder::new().name("upgrade-close".to_owned()).spawn(move || {
            let mut buffer = Box::<[u8]>::new_uninit_slice(READ_BYTES);
            loop {
                let now = Instant::now();
                open.retain_mut(|connection| now < connection.due || connection.poll(now, &mut buffer));
                if open.is_empty() || stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return open;
                }
            }
        });
        let thread = thread.inspect_err(|error| tracing::warn!(%error, "dropping connections without a close frame"));
        Self(thread.ok().map(|thread| (stop, thread)))
    }

    fn stop(&mut self) -> Vec<ClosingConnection> {
        let Some((stop, thread)) = self.0.take() else { return Vec::new() };
        drop(stop);
        thread.join().unwrap_or_default()
    }

    /// Returns the connections that have not ended, for the next upgrade.
    pub(crate) fn take_remaining(&mut self) -> impl Iterator<Item = ExportedConnection> + use<> {
        self.stop().into_iter().map(|it| ExportedConnection { transport: it.transport, state: ExportedState::Closing })
    }
}

impl Drop for ConnectionCloser {
    fn drop(&mut self) {
        for mut connection in self.stop() {
            connection.poll(Instant::now(), &mut [MaybeUninit::uninit(); 4096]);
        }
    }
}
