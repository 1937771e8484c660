//! Compares four ways to send the same bytes to many sockets: one `send()` each, glommio stream writes, batched
//! io_uring `SEND` entries, and `sendfile()` from a memfd.
//!
//! Prints the sender thread's CPU time (user and system) per send. Each round sends once to every socket. Readers run
//! on another core if there is one.
//!
//! Run with `cargo bench -p streamcast-shards --bench send [-- SOCKETS ROUNDS]`.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and joins its threads"
)]

use std::net::TcpStream;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_lite::AsyncWriteExt;
use glommio::{LocalExecutorBuilder, Placement};
use sockets::{drain, init_bench, socket_pairs, thread_cpu_ns};
use spread::{PERCENTILE_HEADERS, format_percentiles};
use streamcast_shards::{BatchedSocketSender, MAX_BATCH_SENDS, SendfileBuffer};

#[path = "common/sockets.rs"]
mod sockets;
#[path = "common/spread.rs"]
mod spread;

const METHODS: [&str; 4] = ["send()", "executor", "batched", "sendfile()"];

const PAYLOADS: [(&str, usize); 7] = [
    ("1 frame", 120),
    ("8 frames", 960),
    ("35 frames", 4200),
    ("100 frames", 12_000),
    ("140 frames", 16_800),
    ("250 frames", 30_000),
    ("500 frames", 60_000),
];

fn plain(writers: &[TcpStream], bytes: &[u8]) {
    for writer in writers {
        // SAFETY: pointer and length come from a live slice.
        while unsafe {
            libc::send(writer.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
        } < 0
        {
            std::thread::yield_now();
        }
    }
}

fn batched(sender: &mut BatchedSocketSender, writers: &[TcpStream], bytes: &[u8]) {
    for batch in writers.chunks(MAX_BATCH_SENDS) {
        for (index, writer) in batch.iter().enumerate() {
            // SAFETY: `bytes` outlives the `submit` call below.
            unsafe { sender.push(writer.as_raw_fd(), bytes, index as u64) };
        }
        sender.submit(|_, _| {}).expect("a submission");
    }
}

fn via_sendfile(sendfile_buffer: &mut SendfileBuffer, writers: &[TcpStream], source: u64, bytes: &[u8]) {
    for writer in writers {
        sendfile_buffer.send(writer.as_raw_fd(), (source, 0), bytes, || true).expect("sendfile is available");
    }
}

fn executor_writes(writers: Vec<TcpStream>, rounds: usize, core: usize) -> [Vec<f64>; PAYLOADS.len()] {
    let executor = LocalExecutorBuilder::new(Placement::Fixed(core)).io_memory(64 << 10).make().expect("an executor");
    executor.run(async move {
        let mut streams: Vec<glommio::net::TcpStream> = writers
            .into_iter()
            .map(|writer| {
                // SAFETY: `into_raw_fd` transfers sole ownership of the descriptor.
                unsafe { std::os::fd::FromRawFd::from_raw_fd(writer.into_raw_fd()) }
            })
            .collect();
        let mut results = PAYLOADS.map(|_| Vec::with_capacity(rounds));
        for (result, (_, length)) in results.iter_mut().zip(PAYLOADS) {
            let bytes = vec![b'x'; length];
            for _ in 0..rounds {
                let before = thread_cpu_ns();
                for stream in &mut streams {
                    stream.write_all(&bytes).await.expect("a write");
                }
                result.push((thread_cpu_ns() - before) as f64 / streams.len() as f64);
            }
        }
        results
    })
}

fn main() {
    let (sockets, rounds, sending, reading) = init_bench(200);
    let stop = Arc::new(AtomicBool::new(false));
    let mut columns = Vec::new();
    for method in 0..METHODS.len() {
        let (writers, readers) = socket_pairs(sockets);
        let (stop_readers, core) = (Arc::clone(&stop), reading);
        let thread = std::thread::spawn(move || drain(readers, core, &stop_readers));
        let results = match method {
            1 => executor_writes(writers, rounds, sending),
            _ => {
                let (mut sender, mut sendfile_buffer, mut source) =
                    (BatchedSocketSender::new().expect("a ring"), SendfileBuffer::default(), 0);
                PAYLOADS.map(|(_, length)| {
                    let bytes = vec![b'x'; length];
                    let mut took = Vec::with_capacity(rounds);
                    for _ in 0..rounds {
                        source += 1;
                        let before = thread_cpu_ns();
                        match method {
                            0 => plain(&writers, &bytes),
                            2 => batched(&mut sender, &writers, &bytes),
                            _ => via_sendfile(&mut sendfile_buffer, &writers, source, &bytes),
                        }
                        took.push((thread_cpu_ns() - before) as f64 / sockets as f64);
                    }
                    took
                })
            }
        };
        columns.push(results);
        stop.store(true, Ordering::Relaxed);
        thread.join().expect("the readers");
        stop.store(false, Ordering::Relaxed);
    }
    println!("{:<12} {:<12}{PERCENTILE_HEADERS}", "payload", "method");
    for (row, (name, _)) in PAYLOADS.iter().enumerate() {
        for (method, column) in METHODS.iter().zip(&columns) {
            println!("{name:<12} {method:<12}{}", format_percentiles(column[row].clone()));
        }
    }
}
