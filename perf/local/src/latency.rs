//! The time from a publish call to the row's arrival at a reader, with one row in flight.

use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use streamcast_client::{ConnectionOptions, PublisherConnection, StreamAddress, SubscriberConnection};

use crate::{ROW, Result, STREAM};

/// Pause between two rows, in which the reader waits as it would in use.
const PAUSE: Duration = Duration::from_micros(100);

/// Time before the first sample, in which a subscriber gets its ring.
pub(crate) const WARMUP: Duration = Duration::from_millis(1200);

struct Samples {
    nanos: Histogram<u64>,
    from: Instant,
    until: Instant,
}

impl Samples {
    fn new(time: Duration) -> Result<Self> {
        let from = Instant::now() + WARMUP;
        Ok(Self { nanos: Histogram::new(3)?, from, until: from + time })
    }

    /// Spins through the pause, and returns the time of the next publish, if there is one.
    fn next(&self) -> Option<Instant> {
        let due = Instant::now() + PAUSE;
        std::iter::repeat_with(Instant::now).find(|now| *now >= due).filter(|now| *now < self.until)
    }

    fn record(&mut self, sent: Instant) -> Result<()> {
        let nanos = sent.elapsed().as_nanos() as u64;
        Ok(if sent >= self.from { self.nanos.record(nanos) } else { Ok(()) }?)
    }

    fn figures(&self) -> Value {
        let [p50, p99] = [0.5, 0.99].map(|quantile| self.nanos.value_at_quantile(quantile) as f64 / 1e3);
        json!({"p50": p50, "p99": p99})
    }
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await
}

pub(crate) async fn broker(address: &StreamAddress, time: Duration) -> Result<Value> {
    let options = ConnectionOptions::default();
    let mut reader = SubscriberConnection::open(address, &options, None, None).await?;
    let mut publisher = PublisherConnection::open(address, &options, None).await?;
    let mut samples = Samples::new(time)?;
    while let Some(sent) = samples.next() {
        publisher.send(ROW.to_owned());
        // The first poll writes the frame.
        let mut reply = pin!(publisher.reply());
        let early = poll_once(reply.as_mut()).await;
        let row = reader.next().await?;
        samples.record(sent)?;
        if row.json() != ROW {
            return Err(format!("received {}", row.json()).into());
        }
        if early.is_pending() {
            reply.await?;
        }
        // A reader waits for the next row before it is published.
        if poll_once(pin!(reader.next())).await.is_ready() {
            return Err("received a row twice".into());
        }
        tokio::task::yield_now().await;
    }
    Ok(samples.figures())
}

/// The reader spins on a non-blocking socket.
pub(crate) fn redis(socket: &Path, time: Duration) -> Result<Value> {
    let (mut reader, mut publisher, mut buffer) =
        (UnixStream::connect(socket)?, UnixStream::connect(socket)?, [0; 512]);
    reader.write_all(format!("SUBSCRIBE {STREAM}\r\n").as_bytes())?;
    let _confirmed_bytes = reader.read(&mut buffer)?;
    reader.set_nonblocking(true)?;
    let command = format!("*3\r\n$7\r\nPUBLISH\r\n${}\r\n{STREAM}\r\n${}\r\n{ROW}\r\n", STREAM.len(), ROW.len());
    let mut samples = Samples::new(time)?;
    while let Some(sent) = samples.next() {
        publisher.write_all(command.as_bytes())?;
        let count = loop {
            match reader.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                count => break count?,
            }
        };
        samples.record(sent)?;
        if !buffer[..count].trim_ascii_end().ends_with(ROW.as_bytes()) {
            return Err("Redis sent another message".into());
        }
        publisher.read_exact(&mut buffer[..b":1\r\n".len()])?;
    }
    Ok(samples.figures())
}
