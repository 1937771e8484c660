//! Sockets for the tests of this crate.

use std::net::{TcpListener, TcpStream};

/// A connection over loopback: the end that was accepted, and the one that has connected.
pub(crate) fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (listener.accept().unwrap().0, client)
}
