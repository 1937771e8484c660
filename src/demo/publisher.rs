//! Publishes generated rows at their scheduled times, with pipelining and reconnects.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use streamcast_client::{ClientError, ConnectionOptions, PublishReply, PublisherConnection, StreamAddress};
use streamcast_sys::Backoff;

/// Maximum number of publish frames that a demo publisher leaves unacknowledged.
const MAX_IN_FLIGHT_FRAMES: usize = 16;
/// Maximum number of rows that a demo publisher sends in one WebSocket frame.
const MAX_FRAME_ROWS: usize = 1_000;
/// Lag, in microseconds, beyond which overdue rows are skipped because the broker cannot keep up.
const MAX_LATE_US: i64 = 1_000_000;
/// Minimum time that a demo publisher sleeps between frames; rows scheduled within that time are sent in one frame.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(4);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// A generator of rows for one demo stream; each row has a time at which it is to be published.
pub(crate) trait DemoRowGenerator: Send {
    /// Time at which the generator's next row is to be published, in Unix microseconds.
    fn due_us(&self) -> i64;
    /// Appends the next row to `out` as a JSON object and advances.
    fn write_row(&mut self, out: &mut String);
    /// Skips the rows scheduled before `now_us`.
    fn skip_to(&mut self, now_us: i64);
}

/// A clock that starts at the wall-clock time and then advances monotonically.
#[derive(Clone, Copy)]
pub(crate) struct DemoClock {
    wall_us: i64,
    began: Instant,
}

impl DemoClock {
    /// Starts the clock at the current time.
    pub(crate) fn start() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { wall_us: i64::try_from(since.as_micros()).unwrap_or(i64::MAX), began: Instant::now() }
    }

    /// The current time in Unix microseconds.
    pub(crate) fn now_us(self) -> i64 {
        self.wall_us.saturating_add(i64::try_from(self.began.elapsed().as_micros()).unwrap_or(i64::MAX))
    }
}

/// Publishes the rows that `source` generates to a demo stream forever, reconnecting with exponential backoff.
pub(crate) async fn publish(address: StreamAddress, mut source: impl DemoRowGenerator, clock: DemoClock) {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        match PublisherConnection::open(&address, &ConnectionOptions::default(), None).await {
            Ok(publisher) => {
                backoff.reset();
                let error = publish_until_closed(publisher, &mut source, clock).await;
                tracing::debug!(%error, stream = address.stream(), "demo publisher disconnected");
            }
            Err(error) => tracing::debug!(%error, stream = address.stream(), "demo publisher cannot connect"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Publishes generated rows over one WebSocket connection until it fails, and returns the error.
async fn publish_until_closed(
    mut publisher: PublisherConnection,
    source: &mut impl DemoRowGenerator,
    clock: DemoClock,
) -> ClientError {
    let mut in_flight = 0;
    loop {
        let now_us = clock.now_us();
        if now_us.saturating_sub(source.due_us()) > MAX_LATE_US {
            source.skip_to(now_us);
        }
        while in_flight < MAX_IN_FLIGHT_FRAMES
            && let Some(frame) = next_frame(source, now_us)
        {
            publisher.send(frame);
            in_flight += 1;
        }
        let due_in = Duration::from_micros(u64::try_from(source.due_us() - now_us).unwrap_or(0));
        tokio::select! {
            reply = publisher.reply() => match reply {
                Ok(reply) => {
                    in_flight = in_flight.saturating_sub(1);
                    if !matches!(reply, PublishReply::Ok { .. }) {
                        tracing::warn!(?reply, "the broker rejected demo rows");
                    }
                }
                Err(error) => return error,
            },
            () = tokio::time::sleep(due_in.max(MIN_POLL_INTERVAL)), if in_flight < MAX_IN_FLIGHT_FRAMES => {}
        }
    }
}

/// Builds a frame from the rows that are due: a JSON array, or a bare object for a single row.
fn next_frame(source: &mut impl DemoRowGenerator, now_us: i64) -> Option<String> {
    if source.due_us() > now_us {
        return None;
    }
    let mut frame = String::from("[");
    let mut rows = 0;
    while rows < MAX_FRAME_ROWS && source.due_us() <= now_us {
        if rows > 0 {
            frame.push(',');
        }
        source.write_row(&mut frame);
        rows += 1;
    }
    if rows == 1 {
        frame.remove(0);
    } else {
        frame.push(']');
    }
    Some(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Yields one numbered row every 10 µs.
    struct CountingSource(i64);

    impl DemoRowGenerator for CountingSource {
        fn due_us(&self) -> i64 {
            self.0 * 10
        }

        fn write_row(&mut self, out: &mut String) {
            out.push_str(&format!("{{\"n\":{}}}", self.0));
            self.0 += 1;
        }

        fn skip_to(&mut self, now_us: i64) {
            self.0 = now_us / 10;
        }
    }

    #[test]
    fn due_rows_are_batched_into_bounded_frames() {
        let mut source = CountingSource(1);
        assert_eq!(next_frame(&mut source, 9), None);
        assert_eq!(next_frame(&mut source, 10).as_deref(), Some(r#"{"n":1}"#));
        assert_eq!(next_frame(&mut source, 39).as_deref(), Some(r#"[{"n":2},{"n":3}]"#));
        let large = next_frame(&mut source, 1_000_000).expect("rows");
        let rows: Vec<serde_json::Value> = serde_json::from_str(&large).expect("json");
        assert_eq!(rows.len(), MAX_FRAME_ROWS);
        assert_eq!(source.0, 4 + MAX_FRAME_ROWS as i64, "the next frame goes on where this one ended");
    }
}
