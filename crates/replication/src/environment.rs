//! The protocol's only sources of time and randomness.

use std::time::{Duration, Instant, SystemTime};

use futures_util::future::BoxFuture;
use ring::rand::{SecureRandom as _, SystemRandom};

/// Clocks and randomness, replaceable for deterministic simulation.
pub trait Environment: Send + Sync {
    /// Monotonic time since an arbitrary instant.
    fn now(&self) -> Duration;
    /// Wall-clock time in Unix milliseconds.
    fn unix_ms(&self) -> u64;
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Fills `bytes` with random data that is fit for keys and nonces.
    fn fill_random(&self, bytes: &mut [u8]);
}

/// The operating system's clocks and random numbers, with Tokio's timers.
pub(crate) struct SystemEnvironment(Instant);

impl SystemEnvironment {
    pub(crate) fn new() -> Self {
        Self(Instant::now())
    }
}

impl Environment for SystemEnvironment {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        // panics: getrandom(2) does not fail on a kernel that has io_uring.
        SystemRandom::new().fill(bytes).expect("getrandom");
    }
}

pub(crate) fn random_bytes<const N: usize>(environment: &dyn Environment) -> [u8; N] {
    let mut bytes = [0; N];
    environment.fill_random(&mut bytes);
    bytes
}
