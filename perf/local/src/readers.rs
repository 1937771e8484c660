//! The rate of one reader, and the broker's cost with many.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_client::{ConnectionOptions, PublisherConnection, StreamAddress, SubscriberConnection};
use tokio::task::JoinSet;

use crate::latency::WARMUP;
use crate::server::Server;
use crate::{ROW, Result};

const BATCH_ROWS: u64 = 100;

/// Batches that fill two thirds of a ring.
const BURST_BATCHES: u64 = 350;
const BURSTS: u64 = 30;

/// Interval between the batches of a steady load, which 100 readers on one core keep up with.
const BATCH_INTERVAL: Duration = Duration::from_millis(4);

async fn publish_batch(publisher: &mut PublisherConnection) -> Result<()> {
    publisher.send(format!("[{}]", vec![ROW; BATCH_ROWS as usize].join(",")));
    publisher.reply().await?;
    Ok(())
}

/// Returns the rows per second at which a reader takes a burst from its ring. No publisher is that fast.
pub(crate) async fn read_rate(address: &StreamAddress) -> Result<f64> {
    let options = ConnectionOptions::default();
    let mut reader = SubscriberConnection::open(address, &options, None, None).await?;
    let mut publisher = PublisherConnection::open(address, &options, None).await?;
    let _nothing = tokio::time::timeout(WARMUP, reader.next()).await;
    let mut reading = Duration::ZERO;
    for _ in 0..BURSTS {
        for _ in 0..BURST_BATCHES {
            publish_batch(&mut publisher).await?;
        }
        let started = Instant::now();
        for _ in 0..BURST_BATCHES * BATCH_ROWS {
            if reader.next().await?.json().len() != ROW.len() {
                return Err("received another row".into());
            }
        }
        reading += started.elapsed();
    }
    Ok((BURSTS * BURST_BATCHES * BATCH_ROWS) as f64 / reading.as_secs_f64())
}

/// Returns the broker's CPU time per published row, in nanoseconds, with `count` readers.
pub(crate) async fn broker_cpu(broker: &Server, address: &StreamAddress, count: u64, time: Duration) -> Result<f64> {
    let (options, received, mut readers) = (ConnectionOptions::default(), Arc::new(AtomicU64::new(0)), JoinSet::new());
    for _ in 0..count {
        let (mut reader, received) =
            (SubscriberConnection::open(address, &options, None, None).await?, Arc::clone(&received));
        readers.spawn(async move {
            while reader.next().await.is_ok() {
                received.fetch_add(1, Relaxed);
            }
        });
    }
    let mut publisher = PublisherConnection::open(address, &options, None).await?;
    tokio::time::sleep(WARMUP).await;
    let (before, started, mut rows) = (broker.cpu_time()?, Instant::now(), 0);
    let mut ticks = tokio::time::interval(BATCH_INTERVAL);
    while started.elapsed() < time {
        ticks.tick().await;
        publish_batch(&mut publisher).await?;
        rows += BATCH_ROWS;
    }
    while received.load(Relaxed) < rows * count {
        if readers.try_join_next().is_some() {
            return Err("a reader has lost its subscription".into());
        }
        tokio::task::yield_now().await;
    }
    let cpu_time = broker.cpu_time()?.saturating_sub(before);
    readers.shutdown().await;
    Ok(cpu_time.as_nanos() as f64 / rows as f64)
}
