//! Helpers shared by the send benchmarks: socket pairs, a draining reader and the thread CPU clock.

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use streamcast_sys::{allowed_cores, pin_current_thread};

/// CPU time of the calling thread, user and system, in nanoseconds.
pub(crate) fn thread_cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid, writable `timespec`.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns `count` loopback connections as (writers with `TCP_NODELAY`, non-blocking readers).
pub(crate) fn socket_pairs(count: usize) -> (Vec<TcpStream>, Vec<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a loopback port");
    let address = listener.local_addr().expect("an address");
    (0..count)
        .map(|_| {
            let reader = TcpStream::connect(address).expect("a connection");
            let (writer, _) = listener.accept().expect("an accepted connection");
            writer.set_nodelay(true).expect("TCP_NODELAY");
            reader.set_nonblocking(true).expect("non-blocking mode");
            (writer, reader)
        })
        .unzip()
}

/// Reads and discards data from all sockets until `stop` is set.
pub(crate) fn drain(mut readers: Vec<TcpStream>, core: usize, stop: &AtomicBool) {
    pin_current_thread(core);
    let mut buffer = vec![0; 256 * 1024];
    while !stop.load(Ordering::Relaxed) {
        for reader in &mut readers {
            let _ = reader.read(&mut buffer);
        }
    }
}

/// Parses the arguments `[SOCKETS [ROUNDS]]`, pins the calling thread as the sender and prints the setup.
///
/// Returns `(sockets, rounds, sender core, reader core)`. The two cores differ if more than one is available.
pub(crate) fn init_bench(default_rounds: usize) -> (usize, usize, usize, usize) {
    let numbers: Vec<usize> = std::env::args().skip(1).filter_map(|text| text.parse().ok()).collect();
    let (sockets, rounds) =
        (numbers.first().copied().unwrap_or(200), numbers.get(1).copied().unwrap_or(default_rounds));
    let allowed = allowed_cores();
    let (sending, reading) = (allowed[0], *allowed.last().expect("a core"));
    pin_current_thread(sending);
    println!(
        "{sockets} sockets, {rounds} rounds, sender on core {sending}, readers on core {reading}; CPU ns per send"
    );
    (sockets, rounds, sending, reading)
}
