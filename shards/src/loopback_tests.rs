//! Sockets for the tests of this crate.

use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::engine::Engine;

/// A connection over loopback: the end that was accepted, and the one that has connected.
pub(crate) fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (listener.accept().unwrap().0, client)
}

/// Gives the sockets what they take, with all the time that is needed.
pub(crate) fn flush(engine: &mut Engine<()>) {
    engine.flush(Instant::now() + Duration::from_secs(60), None).unwrap();
}
