//! Helpers shared by this crate's unit tests.

use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::engine::ShardEngine;

/// Returns a loopback TCP connection as (accepted end, connecting end).
pub(crate) fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (listener.accept().unwrap().0, client)
}

/// Flushes the engine with a deadline long enough never to interrupt it.
pub(crate) fn flush(engine: &mut ShardEngine<()>) {
    engine.flush(Instant::now() + Duration::from_secs(60), None).unwrap();
}
