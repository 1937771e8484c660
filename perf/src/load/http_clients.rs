//! Background HTTP load: batch API readers, and clients that create and delete streams.
//!
//! The clients run on the load driver's thread and handle only a few events per iteration, so that they add little
//! delay to the measured subscribers.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use super::http_script::{HttpClientWorkload, HttpRequestDelay};
use crate::clock;
use crate::net::buffer::ReadBuffer;
use crate::net::poll::{Epoll, EpollInterest};
use crate::net::{http, socket};

/// Maximum epoll events handled per event loop iteration.
const EVENTS_PER_POLL: usize = 4;

/// Maximum bytes per socket read.
const READ_BYTES: usize = 64 << 10;

/// Maximum size of an HTTP response; leaves headroom above an 8 MiB page.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Counters of the work completed by the background HTTP clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HttpClientCounters {
    /// Number of long-poll responses received; `events` counts server-sent events.
    pub pages: u64,
    pub events: u64,
    /// Number of stream lifecycle requests that the server accepted; `rounds` counts complete cycles from creating a
    /// stream to deleting one.
    pub changes: u64,
    pub rounds: u64,
    pub received_bytes: u64,
}

/// A set of non-blocking HTTP clients that generate background load.
pub(crate) struct BackgroundHttpClients {
    poll: Epoll,
    buffer: ReadBuffer,
    clients: Vec<HttpClient>,
    /// Clients waiting to send their next request, as (wake-up time in nanoseconds, client index).
    delayed: BTreeSet<(u64, usize)>,
    pub counts: HttpClientCounters,
    /// Error message of the first client that failed.
    pub first_fault: Option<String>,
}

struct HttpClient {
    socket: OwnedFd,
    script: HttpClientWorkload,
    received: Vec<u8>,
    open: bool,
    /// Last byte received of a server-sent event stream; `None` until the response head has been parsed.
    stream_last_byte: Option<u8>,
}

impl BackgroundHttpClients {
    /// Starts a non-blocking connection for each script.
    ///
    /// # Errors
    ///
    /// Fails if a socket or the epoll instance cannot be created.
    pub(crate) fn start(
        address: SocketAddr,
        scripts: impl IntoIterator<Item = HttpClientWorkload>,
    ) -> io::Result<Self> {
        let poll = Epoll::new(EVENTS_PER_POLL)?;
        let mut clients = Vec::new();
        for script in scripts {
            let socket = socket::connect(address, clients.len() as u64)?;
            poll.add(socket.as_raw_fd(), clients.len() as u64, EpollInterest::BOTH)?;
            clients.push(HttpClient { socket, script, received: Vec::new(), open: false, stream_last_byte: None });
        }
        Ok(Self {
            poll,
            buffer: ReadBuffer::new(READ_BYTES),
            clients,
            delayed: BTreeSet::new(),
            counts: HttpClientCounters::default(),
            first_fault: None,
        })
    }

    /// Number of clients that have failed.
    #[must_use]
    pub(crate) fn failed(&self) -> usize {
        self.clients.iter().filter(|client| matches!(client.script, HttpClientWorkload::Failed)).count()
    }

    /// Sends the delayed requests that are due and handles up to `EVENTS_PER_POLL` socket events, without blocking.
    ///
    /// # Errors
    ///
    /// Fails if an epoll call fails.
    pub(crate) fn poll_once(&mut self) -> io::Result<()> {
        let now = clock::now_ns();
        while let Some(&(due, number)) = self.delayed.first()
            && due <= now
        {
            self.delayed.pop_first();
            self.send_request(number);
        }
        let ready = self.poll.wait(0)?;
        for at in 0..ready {
            let number = self.poll.event(at).token as usize;
            if !self.clients[number].open {
                self.connected(number)?;
            } else if let Err(why) = self.receive(number) {
                self.fail(number, why);
            }
        }
        Ok(())
    }

    fn connected(&mut self, number: usize) -> io::Result<()> {
        let client = &mut self.clients[number];
        client.open = true;
        self.poll.change(client.socket.as_raw_fd(), number as u64, EpollInterest::READ)?;
        match socket::connected(&self.clients[number].socket) {
            Ok(()) => self.send_request(number),
            Err(error) => self.fail(number, error.to_string()),
        }
        Ok(())
    }

    fn send_request(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let Some(request) = client.script.request() else { return };
        match socket::send(&client.socket, &request) {
            Ok(sent) if sent == request.len() => {}
            Ok(_) => self.fail(number, "send buffer full while writing a request".into()),
            Err(error) => self.fail(number, error.to_string()),
        }
    }

    fn receive(&mut self, number: usize) -> Result<(), String> {
        let client = &mut self.clients[number];
        let count = match self.buffer.receive(client.socket.as_raw_fd()) {
            Ok(0) => return Err("the server ended the connection".into()),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error.to_string()),
        };
        self.counts.received_bytes += count as u64;
        let bytes = self.buffer.joined(&[], count);
        if let Some(last) = &mut client.stream_last_byte {
            self.counts.events += count_events(bytes, last);
            return Ok(());
        }
        client.received.extend_from_slice(bytes);
        if client.received.len() > MAX_RESPONSE_BYTES {
            return Err(format!("response exceeds {MAX_RESPONSE_BYTES} bytes"));
        }
        if client.script.is_streaming() {
            let Some(head) = http::head(&client.received).map_err(|error| error.to_string())? else { return Ok(()) };
            if head.status != 200 {
                return Err(format!("event stream request returned status {}", head.status));
            }
            let mut last = 0;
            self.counts.events += count_events(&client.received[head.size..], &mut last);
            client.stream_last_byte = Some(last);
            client.received = Vec::new();
            return Ok(());
        }
        let Some(response) = http::response(&client.received).map_err(|error| error.to_string())? else {
            return Ok(());
        };
        let next = client.script.handle_response(&response, &mut self.counts)?;
        client.received.clear();
        match next {
            HttpRequestDelay::Now => self.send_request(number),
            HttpRequestDelay::After(wait_ns) => {
                self.delayed.insert((clock::now_ns() + wait_ns, number));
            }
        }
        Ok(())
    }

    fn fail(&mut self, number: usize, why: String) {
        let client = &mut self.clients[number];
        self.first_fault.get_or_insert_with(|| format!("{}: {why}", client.script));
        client.script = HttpClientWorkload::Failed;
        // Stop polling the failed client. An error here is harmless, so it is ignored.
        let _ = self.poll.change(client.socket.as_raw_fd(), number as u64, EpollInterest::NONE);
    }
}

impl Drop for BackgroundHttpClients {
    fn drop(&mut self) {
        for client in &self.clients {
            socket::reset_on_close(&client.socket);
        }
    }
}

/// Counts the server-sent event terminators (blank lines) in `bytes`. `last` carries the previous read's final byte.
fn count_events(bytes: &[u8], last: &mut u8) -> u64 {
    let mut found = 0;
    for at in memchr::memchr_iter(b'\n', bytes) {
        let before = if at == 0 { *last } else { bytes[at - 1] };
        found += u64::from(before == b'\n');
    }
    *last = bytes.last().copied().unwrap_or(*last);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_counted_across_read_boundaries() {
        let text = b"id: 1\ndata: {}\n\n\r\n1f\r\nid: 2\ndata: {}\n\n: still here\n\n";
        for cut in 0..text.len() {
            let mut last = 0;
            assert_eq!(count_events(&text[..cut], &mut last) + count_events(&text[cut..], &mut last), 3, "{cut}");
        }
    }
}
