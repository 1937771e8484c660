//! Keeps one stream from filling the data root's disk, and maintains the disk reserve.
//!
//! A thread samples the free space. Below the low watermark it charges the loss of space to the streams in proportion to
//! the bytes they commit, and refuses a stream's rows once its charge reaches half of the remaining headroom. This is the
//! dynamic threshold scheme of shared-buffer switches: fast writers stop early and slow ones continue. Without headroom,
//! every stream is refused. The writer only reads one flag per append.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamcast_config::DiskConfig;
use streamcast_sys::{DiskSpace, ProcessState, SharedStreamState, grow_disk_reserve, should_log_blocker};

/// Fastest loss of free space that the sampling interval is chosen for, in bytes per second.
const MAX_FILL_BYTES_PER_S: f64 = 2e9;
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Free space that does not count as headroom, because a full file system can still report a few free blocks.
const UNUSABLE_BYTES: u64 = 1 << 20;

/// Handle to the thread that guards the disk. Dropping it stops the thread.
pub(crate) struct DiskGuard {
    _stop: mpsc::Sender<()>,
}

impl DiskGuard {
    /// Takes the first sample of the data root `root`, then starts the thread, which first calls `init_thread`.
    pub(crate) fn start(
        root: PathBuf,
        config: DiskConfig,
        process: Arc<ProcessState>,
        init_thread: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<Self> {
        let mut monitor = DiskMonitor { root, config, process, charges: SpaceCharges::default() };
        let mut interval = monitor.sample();
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new().name("sc-disk".to_owned()).spawn(move || {
            let _panic_guard = monitor.process.panic_monitor.guard("the disk guard");
            init_thread();
            while stopped.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
                interval = monitor.sample();
            }
        })?;
        Ok(Self { _stop: stop })
    }
}

struct DiskMonitor {
    root: PathBuf,
    config: DiskConfig,
    process: Arc<ProcessState>,
    charges: SpaceCharges,
}

impl DiskMonitor {
    /// Measures the disk, refills the reserve and updates each stream's refusal. Returns the time to the next sample.
    fn sample(&mut self) -> Duration {
        // A missing data root is reported by the watchdog.
        let Some(space) = DiskSpace::measure(&self.root).ok().filter(|space| space.total_bytes > 0) else {
            return MAX_INTERVAL;
        };
        let mut streams = self.process.streams();
        streams.retain(|stream| stream.durable);
        let largest_bytes = streams.iter().map(|stream| stream.lake.file_bytes.load(Relaxed)).max().unwrap_or(0);
        let reserve_bytes = self.config.reserve_bytes(space.total_bytes, largest_bytes);
        // Space that is missing from the reserve is not headroom, so rows cannot use a released reserve.
        let headroom = space.free_bytes.saturating_sub(reserve_bytes.saturating_sub(space.reserve_bytes));
        // Refill only if an operation would not release the reserve again.
        let refills = space.reserve_bytes < reserve_bytes && headroom >= reserve_bytes;
        let is_refilled = refills && self.refill(reserve_bytes);
        let disk = &self.process.disk;
        disk.free_bytes.store(if is_refilled { headroom } else { space.free_bytes }, Relaxed);
        disk.reserve_bytes.store(if is_refilled { reserve_bytes } else { space.reserve_bytes }, Relaxed);

        let (headroom, low_bytes) = (headroom.saturating_sub(UNUSABLE_BYTES), self.config.low_bytes(space.total_bytes));
        disk.headroom_bytes.store(if headroom < low_bytes { headroom } else { u64::MAX }, Relaxed);
        disk.is_refusing.store(self.charges.update(&streams, headroom, low_bytes), Relaxed);
        Duration::from_secs_f64(headroom as f64 / MAX_FILL_BYTES_PER_S).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    fn refill(&self, bytes: u64) -> bool {
        let grown = grow_disk_reserve(&self.root, bytes);
        if let Err(error) = &grown
            && should_log_blocker("reserve", "")
        {
            tracing::warn!(%error, "cannot allocate the disk reserve; deletion may fail if the disk fills");
        }
        grown.is_ok()
    }
}

/// Each stream's share of the space lost since the disk became low.
#[derive(Default)]
struct SpaceCharges {
    /// Highest headroom since the disk became low, at most the watermark.
    peak_bytes: u64,
    /// The account of each served stream, by its generation.
    accounts: HashMap<u64, SpaceAccount>,
}

#[derive(Clone, Copy)]
struct SpaceAccount {
    /// The stream's `frame_bytes_total` at the last sample.
    committed_bytes: u64,
    charge_bytes: f64,
}

impl SpaceCharges {
    /// Charges the streams for their commits since the last call and updates their refusal. Returns whether any stream
    /// is refused.
    fn update(&mut self, streams: &[Arc<SharedStreamState>], headroom: u64, low_bytes: u64) -> bool {
        self.peak_bytes = self.peak_bytes.max(headroom).min(low_bytes);
        let account = |stream: &Arc<SharedStreamState>| {
            let committed_bytes = stream.frame_bytes_total.load(Relaxed);
            let before = self.accounts.get(&stream.generation);
            let (charged_to, charge) = before.map_or((0, 0.0), |it| (it.committed_bytes, it.charge_bytes));
            SpaceAccount { committed_bytes, charge_bytes: charge + committed_bytes.saturating_sub(charged_to) as f64 }
        };
        let accounts: Vec<SpaceAccount> = streams.iter().map(account).collect();
        // Scale the charges down to the actual loss, which compression, uploads and deletions keep below the committed
        // bytes. A stream that no longer grows on disk is therefore not refused.
        let lost = self.peak_bytes.saturating_sub(headroom) as f64;
        let charged: f64 = accounts.iter().map(|account| account.charge_bytes).sum();
        let scale = if charged > lost { lost / charged } else { 1.0 };
        self.accounts.clear();
        let mut is_refusing = false;
        for (stream, mut account) in streams.iter().zip(accounts) {
            account.charge_bytes *= scale;
            self.accounts.insert(stream.generation, account);
            let was_refused = stream.status.get().is_refused_for_space;
            // Hysteresis: a refused stream resumes at half the charge that stopped it.
            let allowance = headroom as f64 / if was_refused { 4.0 } else { 2.0 };
            let is_refused = headroom < low_bytes && account.charge_bytes >= allowance;
            if is_refused != was_refused {
                stream.status.update(|status| status.is_refused_for_space = is_refused);
                log_change(&stream.name, is_refused, headroom);
            }
            is_refusing |= is_refused;
        }
        is_refusing
    }
}

fn log_change(stream: &str, is_refused: bool, headroom_bytes: u64) {
    if is_refused {
        let help = "Free up space on the data root's disk: set a retention limit, or delete a stream.";
        tracing::warn!(stream, headroom_bytes, help, "disk is low on space; refusing the stream's rows");
    } else {
        tracing::info!(stream, headroom_bytes, "disk has space again; accepting the stream's rows");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: u64 = 1_200;

    struct Fixture {
        charges: SpaceCharges,
        streams: [Arc<SharedStreamState>; 2],
    }

    impl Fixture {
        fn new() -> Self {
            let streams = ["fast", "slow"].map(|name| Arc::new(SharedStreamState::new(name, true, Some(1))));
            let mut fixture = Self { charges: SpaceCharges::default(), streams };
            assert_eq!(fixture.sample([1_000_000, 1_000_000], LOW), [false, false]);
            fixture
        }

        /// Commits `bytes` to the streams, samples `headroom`, and returns which streams are refused.
        fn sample(&mut self, bytes: [u64; 2], headroom: u64) -> [bool; 2] {
            for (stream, bytes) in self.streams.iter().zip(bytes) {
                stream.frame_bytes_total.fetch_add(bytes, Relaxed);
            }
            let is_refusing = self.charges.update(&self.streams, headroom, LOW);
            let refused = self.streams.each_ref().map(|stream| stream.status.get().is_refused_for_space);
            assert_eq!(is_refusing, refused.contains(&true));
            refused
        }
    }

    #[test]
    fn fast_stream_is_refused_first_and_resumes_when_space_is_freed() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.sample([300, 1], 900), [false, false]);
        assert_eq!(fixture.sample([200, 1], 700), [true, false]);
        assert_eq!(fixture.sample([0, 1], 850), [true, false]);
        assert_eq!(fixture.sample([0, 1], 1_000), [false, false]);
    }

    #[test]
    fn commits_that_use_no_space_are_not_charged() {
        let mut fixture = Fixture::new();
        for _ in 0..100 {
            assert_eq!(fixture.sample([10_000, 10], 1_100), [false, false]);
        }
    }

    #[test]
    fn space_taken_by_another_process_refuses_all_streams_only_at_the_end() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.sample([10, 0], 100), [false, false]);
        assert_eq!(fixture.sample([0, 0], 0), [true, true]);
        assert_eq!(fixture.sample([0, 0], 100), [false, false]);
    }
}
