//! How to hand the same bytes to many sockets: one `send()` each, the executor's stream writes, a batch of
//! SEND entries on a ring of one's own, or `sendfile()` from a file in memory. Prints CPU time (user and system) of the
//! sending thread a send: mean, p50, p99, p99.9 and max over the rounds, in each of which every socket gets one.
//!
//! `cargo bench -p streamcast-shards --bench send [-- SOCKETS ROUNDS]`. The readers run on another core where
//! there is one. The finding is in docs/architecture.md.

use std::net::TcpStream;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_lite::AsyncWriteExt;
use glommio::{LocalExecutorBuilder, Placement};
use sockets::{begin, cpu_ns, drain, pairs};
use spread::{HEADS, spread};
use streamcast_shards::mirror::Mirror;
use streamcast_shards::{BATCH_SENDS, Sender};

#[path = "common/sockets.rs"]
mod sockets;
#[path = "common/spread.rs"]
mod spread;

const WAYS: [&str; 4] = ["send()", "executor", "batched", "sendfile()"];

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
        // SAFETY: the slice is valid for the call.
        while unsafe {
            libc::send(writer.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
        } < 0
        {
            std::thread::yield_now();
        }
    }
}

fn batched(sender: &mut Sender, writers: &[TcpStream], bytes: &[u8]) {
    for batch in writers.chunks(BATCH_SENDS) {
        for (index, writer) in batch.iter().enumerate() {
            // SAFETY: `bytes` outlives the submission below.
            unsafe { sender.push(writer.as_raw_fd(), bytes, index as u64) };
        }
        sender.submit(|_, _| {}).expect("a submission");
    }
}

fn mirrored(mirror: &mut Mirror, writers: &[TcpStream], source: u64, bytes: &[u8]) {
    for writer in writers {
        mirror.send(writer.as_raw_fd(), (source, 0), bytes, || true).expect("a file in memory");
    }
}

fn executor_writes(writers: Vec<TcpStream>, rounds: usize, core: usize) -> [Vec<f64>; PAYLOADS.len()] {
    let executor = LocalExecutorBuilder::new(Placement::Fixed(core)).io_memory(64 << 10).make().expect("an executor");
    executor.run(async move {
        let mut streams: Vec<glommio::net::TcpStream> = writers
            .into_iter()
            .map(|writer| {
                // SAFETY: the descriptor was just given up by its only owner.
                unsafe { std::os::fd::FromRawFd::from_raw_fd(writer.into_raw_fd()) }
            })
            .collect();
        let mut results = PAYLOADS.map(|_| Vec::with_capacity(rounds));
        for (result, (_, length)) in results.iter_mut().zip(PAYLOADS) {
            let bytes = vec![b'x'; length];
            for _ in 0..rounds {
                let before = cpu_ns();
                for stream in &mut streams {
                    stream.write_all(&bytes).await.expect("a write");
                }
                result.push((cpu_ns() - before) as f64 / streams.len() as f64);
            }
        }
        results
    })
}

fn main() {
    let (sockets, rounds, sending, reading) = begin(200);
    let stop = Arc::new(AtomicBool::new(false));
    let mut columns = Vec::new();
    for way in 0..WAYS.len() {
        let (writers, readers) = pairs(sockets);
        let (stop_readers, core) = (Arc::clone(&stop), reading);
        let thread = std::thread::spawn(move || drain(readers, core, &stop_readers));
        let results = match way {
            1 => executor_writes(writers, rounds, sending),
            _ => {
                let (mut sender, mut mirror, mut source) = (Sender::new().expect("a ring"), Mirror::default(), 0);
                PAYLOADS.map(|(_, length)| {
                    let bytes = vec![b'x'; length];
                    let mut took = Vec::with_capacity(rounds);
                    for _ in 0..rounds {
                        source += 1;
                        let before = cpu_ns();
                        match way {
                            0 => plain(&writers, &bytes),
                            2 => batched(&mut sender, &writers, &bytes),
                            _ => mirrored(&mut mirror, &writers, source, &bytes),
                        }
                        took.push((cpu_ns() - before) as f64 / sockets as f64);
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
    println!("{:<12} {:<12}{HEADS}", "payload", "way");
    for (row, (name, _)) in PAYLOADS.iter().enumerate() {
        for (way, column) in WAYS.iter().zip(&columns) {
            println!("{name:<12} {way:<12}{}", spread(column[row].clone()));
        }
    }
}
