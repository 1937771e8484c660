//! Blocking readiness probe for a starting server.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, StreamOwned};

use crate::net::tls;
use crate::wire::{ClientConnectionError, ConnectRequest, HandshakeStep, WireProtocol};

/// Opens a connection with `request` and closes it when the protocol handshake completes.
///
/// # Errors
///
/// Fails if the connection or handshake fails, or the server sends nothing for `timeout`.
pub(crate) fn greet(
    wire: &dyn WireProtocol,
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
    request: &ConnectRequest,
    timeout: Duration,
) -> Result<(), ClientConnectionError> {
    let mut socket = TcpStream::connect_timeout(&address, timeout)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    match tls {
        None => greet_over(wire, &mut socket, request),
        Some(tls) => greet_over(wire, &mut StreamOwned::new(tls::connection(tls)?, socket), request),
    }
}

fn greet_over(
    wire: &dyn WireProtocol,
    socket: &mut (impl Read + Write),
    request: &ConnectRequest,
) -> Result<(), ClientConnectionError> {
    let mut received = Vec::new();
    let mut step = 0;
    loop {
        match wire.opening(request, 0, step, &received)? {
            HandshakeStep::Ready { .. } => return Ok(()),
            HandshakeStep::Next { used, send } => {
                received.drain(..used);
                socket.write_all(&send)?;
                step += 1;
            }
            HandshakeStep::Wait => {
                let mut chunk = [0; 8192];
                match socket.read(&mut chunk)? {
                    0 => return Err(ClientConnectionError::Ended),
                    count => received.extend_from_slice(&chunk[..count]),
                }
            }
        }
    }
}
