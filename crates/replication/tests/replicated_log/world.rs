//! Virtual time, seeded randomness and an unreliable network.
//!
//! Futures are polled without wakers: a pending sleep records its deadline, and the scheduler polls again then.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use streamcast_replication::{Environment, LogSettings, ReplicationError};
use streamcast_table::OwnerFencingToken;

use crate::stores::SETTINGS;

/// Duration of a stalled request to the bucket, and the minimum time between two of them.
const STALL_MS: u64 = 3_000;
const STALL_INTERVAL_MS: u64 = 5_000;

/// The faults that concern only the bucket.
#[derive(Default)]
pub(crate) struct BucketFaults {
    /// Time that is added to each request.
    pub(crate) latency_ms: Range<u64>,
    /// Time from which the next request stalls, while requests do.
    pub(crate) next_stall_ms: Option<u64>,
    pub(crate) denies: bool,
}

/// The state of the servers.
#[derive(Default)]
pub(crate) struct Servers {
    pub(crate) objects: BTreeMap<String, Bytes>,
    pub(crate) etcd_slots: BTreeMap<u64, Bytes>,
    pub(crate) etcd_head: u64,
    /// A slot with a flipped bit on etcd's first member.
    pub(crate) damaged_etcd_slot: Option<u64>,
    /// Makes the bucket accept every conditional write.
    pub(crate) ignores_conditions: bool,
    /// Successive owners of a table, each with the epoch in which it was the leader.
    pub(crate) table_owners: Vec<(OwnerFencingToken, u64)>,
}

type Delivery = Box<dyn FnOnce(&mut Servers) + Send>;

pub(crate) struct WorldState {
    pub(crate) now_ms: u64,
    pub(crate) random: fastrand::Rng,
    pub(crate) servers: Servers,
    /// Share of requests that meet a fault, in thousandths.
    pub(crate) fault_rate: u64,
    pub(crate) bucket: BucketFaults,
    /// The settings with which groups are opened.
    pub(crate) settings: LogSettings,
    /// Requests in transit, by arrival time and sequence number.
    in_transit: BTreeMap<(u64, u64), Delivery>,
    requests_sent: u64,
    /// Earliest deadline of the future being polled.
    wake_ms: u64,
}

impl WorldState {
    fn send(&mut self, delay_ms: u64, delivery: Delivery) {
        self.requests_sent += 1;
        self.in_transit.insert((self.now_ms + delay_ms, self.requests_sent), delivery);
    }
}

#[derive(Clone)]
pub(crate) struct World(Arc<Mutex<WorldState>>);

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(WorldState {
            now_ms: 0,
            random: fastrand::Rng::with_seed(seed),
            servers: Servers::default(),
            fault_rate: 0,
            bucket: BucketFaults::default(),
            settings: SETTINGS,
            in_transit: BTreeMap::new(),
            requests_sent: 0,
            wake_ms: 0,
        })))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, WorldState> {
        self.0.lock().expect("no panic under the lock")
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.state().now_ms
    }

    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.state().random.u64(..bound)
    }

    pub(crate) fn sleep_ms(&self, duration_ms: u64) -> impl Future<Output = ()> + Send + use<> {
        let (world, deadline_ms) = (self.clone(), self.now_ms() + duration_ms);
        poll_fn(move |_| {
            let mut state = world.state();
            if state.now_ms >= deadline_ms {
                return Poll::Ready(());
            }
            state.wake_ms = state.wake_ms.min(deadline_ms);
            Poll::Pending
        })
    }

    /// Sends a request, which may be lost, late or duplicated, or lose its answer. It outlives a cancelled caller.
    pub(crate) async fn request<T: Send + 'static>(
        &self,
        execute: impl Fn(&mut Servers) -> T + Clone + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let answer = Arc::new(Mutex::new(None));
        let wait_ms = {
            let state = &mut *self.state();
            let (delay_ms, late_ms) = (state.random.u64(1..5), state.random.u64(20..1500));
            let fault = (state.random.u64(..1000) < state.fault_rate).then(|| state.random.u8(..5));
            let (copy, answer) = (execute.clone(), Arc::clone(&answer));
            let unanswered: Delivery = Box::new(move |servers| drop(copy(servers)));
            let answered: Delivery = Box::new(move |servers| *answer.lock().expect("answer") = Some(execute(servers)));
            match fault {
                None => state.send(delay_ms, answered),
                Some(0) => {}
                Some(1) => state.send(delay_ms, unanswered),
                Some(2) => state.send(late_ms, unanswered),
                Some(3) => state.send(delay_ms, answered),
                Some(_) => {
                    state.send(delay_ms, answered);
                    state.send(late_ms, unanswered);
                }
            }
            let is_slow = fault == Some(3) || (fault.is_some() && state.random.bool());
            delay_ms + state.random.u64(..if is_slow { 400 } else { 4 })
        };
        self.sleep_ms(wait_ms).await;
        let answer = answer.lock().expect("answer").take();
        answer.ok_or_else(|| ReplicationError::Unavailable { reason: "no answer".to_owned() })
    }

    /// Like [`Self::request`], with the faults of the bucket.
    pub(crate) async fn bucket_request<T: Send + 'static>(
        &self,
        execute: impl Fn(&mut Servers) -> T + Clone + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let delay_ms = {
            let WorldState { now_ms, random, bucket, .. } = &mut *self.state();
            if bucket.next_stall_ms.is_some_and(|at_ms| at_ms <= *now_ms) {
                bucket.next_stall_ms = Some(*now_ms + STALL_INTERVAL_MS);
                STALL_MS
            } else if bucket.latency_ms.is_empty() {
                0
            } else {
                random.u64(bucket.latency_ms.clone())
            }
        };
        self.sleep_ms(delay_ms).await;
        if self.state().bucket.denies {
            self.sleep_ms(1).await;
            return Err(ReplicationError::Unavailable { reason: "access denied".to_owned() });
        }
        self.request(execute).await
    }

    /// Advances the clock, and executes the requests that arrive until then.
    pub(crate) fn advance_to(&self, time_ms: u64) {
        let state = &mut *self.state();
        state.now_ms = state.now_ms.max(time_ms);
        while let Some(first) = state.in_transit.first_entry().filter(|first| first.key().0 <= time_ms) {
            first.remove()(&mut state.servers);
        }
    }

    /// Polls a future once. If it is pending, returns the time at which to poll it again.
    pub(crate) fn poll<F: Future + ?Sized>(&self, future: Pin<&mut F>) -> Result<F::Output, u64> {
        self.state().wake_ms = u64::MAX;
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Ok(output),
            Poll::Pending => Err(self.state().wake_ms),
        }
    }

    /// Runs a future for at most `limit_ms` of virtual time.
    pub(crate) fn run_for<T>(&self, limit_ms: u64, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, end_ms) = (pin!(future), self.now_ms() + limit_ms);
        loop {
            match self.poll(future.as_mut()) {
                Ok(output) => return Some(output),
                Err(wake_ms) if wake_ms > end_ms => return None,
                Err(wake_ms) => self.advance_to(wake_ms),
            }
        }
    }

    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.run_for(600_000, future).expect("completion within ten virtual minutes")
    }
}

impl Environment for World {
    fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms())
    }

    fn unix_ms(&self) -> u64 {
        self.now_ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.sleep_ms(duration.as_millis() as u64))
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.state().random.fill(bytes);
    }
}
