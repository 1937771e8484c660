//! The tasks of a stream: one for each kind of work, each on its own clock, started again when it fails.

use std::future::Future;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt as _;
use streamcast_sys::telemetry::Reminder;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::error::MoverError;
use super::purge::Waiting;
use super::shared::Shared;
use super::stream::Moved;
use super::{clean, compact, evict, gather, holes, publish, purge, remains, seal};
use crate::boxed::boxed;

/// Waits after a first, second, … failure in a row.
const BACKOFF: [Duration; 5] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
];

/// How many times states of the table are looked through while one of them is kept.
const EXPIRIES_PER_RETENTION: u32 = 12;

/// How often states of the table are looked through, at the most and at the least.
const EXPIRE_EVERY: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(300);

/// How often what a purge waits for is looked at, at the least.
const PURGE_LOOK_EVERY: Duration = Duration::from_secs(60);

/// How often files that nothing refers to are looked for.
const SWEEP_EVERY: Duration = Duration::from_secs(4 * 3600);

/// The task that seals.
pub(super) const SEALING: &str = "sealing";

/// The task that is told when there is something to do.
const PURGING: &str = "purging";

/// While a purge waits for files to be deleted, those that nothing refers to are looked for once in so many of its looks.
const PURGE_LOOKS_PER_SWEEP: u32 = 10;

/// How often is looked for rows that are kept no longer, at the most and at the least; in between twelve times while one is
/// kept.
const RETAIN_EVERY: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(3600);

/// Starts the tasks of a stream; they end when `stop` becomes true.
pub(super) fn start(shared: &Arc<Shared>, stream: &Arc<Moved>, stop: &watch::Receiver<bool>) -> Vec<JoinHandle<()>> {
    let every = &stream.settings;
    let mut slots = Slots::new(every.flush_every);
    let mut flushes = false;
    let sealing = run_when(shared, stream, stop, SEALING, every.seal_every, move |shared, stream, again| {
        flushes = slots.begun() || (flushes && again);
        (stream.has_unsealed() && (flushes || seal::is_enough(&stream))).then_some(async move {
            if flushes {
                seal::seal_all(&shared, &stream, i64::MAX, false).await.map(drop)
            } else {
                seal::seal_full(&shared, &stream).await
            }
        })
    });
    let publishing = run(shared, stream, stop, "publishing", every.publish_every, |shared, stream, _| async move {
        let gathered = gather::gather(&shared, &stream).await;
        // Where files cannot be gathered they are published as they are.
        publish::publish(&shared, &stream).await?;
        gathered.map(|_| ())
    });
    let merging = run(shared, stream, stop, "merging", every.compact_every, |shared, stream, _| async move {
        let mut more = true;
        while more && !stream.stopped.load(Relaxed) {
            more = compact::compact(&shared, &stream).await?;
        }
        Ok(())
    });
    let expire_every = expire_every(stream);
    let mut expired = None;
    let mut swept = None;
    let mut retained = None;
    let ending = stop.clone();
    let cleaning = run(shared, stream, stop, "cleaning", every.clean_every, move |shared, stream, again| {
        let expire = is_due(&mut expired, expire_every) || again;
        let sweep = is_due(&mut swept, SWEEP_EVERY) || stream.sweep_due.load(Relaxed) || again;
        if sweep && clean::is_resting(&stream) {
            // It is left out now, and stays due.
            swept = None;
        }
        let asked = stream.retain_due.swap(false, Relaxed);
        // Retention that fails has a pace of its own.
        let was_left_out = again && !stream.counters.lake.is_failing(clean::CUTTING);
        let retain = is_due(&mut retained, retain_every(&stream)) || asked || was_left_out;
        let ending = ending.clone();
        async move {
            shared.evict_journal(&stream, stream.view(&shared.catalog)?.sealed_end);
            clean::empty_trash(&shared).await?;
            shared.tidy();
            if retain {
                clean::retain(&shared, &stream).await;
            }
            tokio::select! {
                evicted = boxed(evict::evict_by_policy(&shared, &stream)) => evicted.map(drop)?,
                // It asks the bucket, and can as well be done another time.
                () = ended(&stream, ending) => return Ok(()),
            }
            if expire {
                clean::expire(&shared, &stream).await?;
            }
            if sweep {
                clean::sweep_all(&shared, &stream, false).await?;
            }
            Ok(())
        }
    });
    vec![sealing, publishing, merging, cleaning, start_purging(shared, stream, stop)]
}

/// Starts the task of a stream that purges files of erased rows, and deletes what nobody needs of what is over: it also runs
/// where no rows move.
pub(super) fn start_purging(shared: &Arc<Shared>, stream: &Arc<Moved>, stop: &watch::Receiver<bool>) -> JoinHandle<()> {
    let every = &stream.settings;
    let look_every = (every.snapshot_retention / 4).clamp(Duration::from_secs(1), PURGE_LOOK_EVERY);
    let over_every = expire_every(stream);
    let mut over = None;
    let mut looked = None;
    let mut swept = Some(Instant::now());
    run(shared, stream, stop, PURGING, every.clean_every, move |shared, stream, again| {
        let look = is_due(&mut looked, look_every) || again;
        let sweep = is_due(&mut swept, look_every * PURGE_LOOKS_PER_SWEEP) || stream.sweep_due.load(Relaxed) || again;
        let over = is_due(&mut over, over_every);
        async move {
            if !stream.settings.maintain {
                // No other task does, and it is here that the journal grows.
                shared.tidy();
                publish::look_at_lag(&shared, &stream)?;
            }
            // Erased rows are purged from a disk, and room is made on it, whatever becomes of the copy there.
            let completed = match holes::complete_documents(&shared, &stream).await {
                Err(error) if !stream.is_local() => return Err(error),
                Ok(()) if look => holes::follow_on_disk(&shared, &stream).await,
                outcome => outcome,
            };
            if look && shared.read(|reader| Ok(reader.last_unpurged(stream.id)?))?.is_some() {
                // Until it is purged, nothing else in the bucket tells of the erasure.
                stream.holes_due.ask();
            }
            holes::publish_holes(&shared, &stream).await?;
            if over {
                clean::delete_cut_off(&shared, &stream).await;
                remains::clear(&shared, &stream).await;
            }
            let waiting = match (sweep, look) {
                (true, _) => Waiting::Sweep,
                (false, true) => Waiting::Look,
                (false, false) => Waiting::Leave,
            };
            purge::purge(&shared, &stream, waiting).await?;
            completed
        }
    })
}

/// Waits until the tasks of a stream are to end.
async fn ended(stream: &Moved, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        () = stream.has_left() => {}
        () = stop.wait_for(|stop| *stop).map(drop) => {}
    }
}

fn expire_every(stream: &Moved) -> Duration {
    let every = stream.settings.snapshot_retention / EXPIRIES_PER_RETENTION;
    every.clamp(*EXPIRE_EVERY.start(), *EXPIRE_EVERY.end())
}

fn retain_every(stream: &Moved) -> Duration {
    match u64::try_from(stream.retained_us.load(Relaxed)) {
        _ if stream.counters.lake.is_failing(clean::CUTTING) => *RETAIN_EVERY.start(),
        Ok(kept_us) if kept_us > 0 => {
            Duration::from_micros(kept_us / 12).clamp(*RETAIN_EVERY.start(), *RETAIN_EVERY.end())
        }
        _ => *RETAIN_EVERY.end(),
    }
}

fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let due = last.is_none_or(|last| last.elapsed() >= every);
    if due {
        *last = Some(Instant::now());
    }
    due
}

/// The times at which everything has to be sealed: whole multiples of the interval on the wall clock. The one that the
/// process started in counts as done.
#[derive(Debug, Clone, Copy)]
struct Slots {
    every: Option<Duration>,
    done: u128,
}

impl Slots {
    fn new(every: Option<Duration>) -> Self {
        let mut slots = Self { every: every.filter(|every| !every.is_zero()), done: 0 };
        slots.done = slots.now().unwrap_or(0);
        slots
    }

    fn now(&self) -> Option<u128> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Some(since.as_micros() / self.every?.as_micros().max(1))
    }

    /// Whether one began since the last call.
    fn begun(&mut self) -> bool {
        let now = self.now().filter(|now| *now != self.done);
        self.done = now.unwrap_or(self.done);
        now.is_some()
    }
}

/// Runs `pass` every so often until `stop` or until the stream has gone, with waits after failures. A pass that panics
/// has failed. The next one is told, and does all that was due once more: otherwise it would leave out what fails, and say
/// that everything works.
fn run<F, P>(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    stop: &watch::Receiver<bool>,
    what: &'static str,
    every: Duration,
    mut pass: P,
) -> JoinHandle<()>
where
    F: Future<Output = Result<(), MoverError>> + Send + 'static,
    P: FnMut(Arc<Shared>, Arc<Moved>, bool) -> F + Send + 'static,
{
    run_when(shared, stream, stop, what, every, move |shared, stream, again| Some(pass(shared, stream, again)))
}

/// As [`run`], where most turns find nothing to do and need no pass.
fn run_when<F, P>(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    stop: &watch::Receiver<bool>,
    what: &'static str,
    every: Duration,
    mut pass: P,
) -> JoinHandle<()>
where
    F: Future<Output = Result<(), MoverError>> + Send + 'static,
    P: FnMut(Arc<Shared>, Arc<Moved>, bool) -> Option<F> + Send + 'static,
{
    let (shared, stream, mut stop) = (Arc::clone(shared), Arc::clone(stream), stop.clone());
    tokio::spawn(async move {
        // A pass may panic. If this does, there is no next one.
        let _vital = shared.telemetry.get().map(|telemetry| telemetry.vitals.of("a task of the lake"));
        let mut failing = Failing::default();
        let mut began: Option<Instant> = None;
        let mut wait = every;
        // Made before the look, so that a stream that goes in between is not slept through.
        let (mut left, mut stopped) = (pin!(stream.left.notified()), pin!(stop.wait_for(|stop| *stop).map(drop)));
        // Ended with this task, if that does not want to wait for it.
        let mut passing = JoinSet::new();
        while !stream.stopped.load(SeqCst) {
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                // Not again within the usual time: each pass takes all erasures that there are.
                () = stream.erased.notified(), if what == PURGING && began.is_none_or(|at| at.elapsed() >= every) => {}
                () = &mut left => return,
                () = &mut stopped => return,
            }
            began = Some(Instant::now());
            if let Some(pass) = pass(Arc::clone(&shared), Arc::clone(&stream), failing.times > 0) {
                passing.spawn(boxed(pass));
            }
            let outcome = match passing.join_next().await {
                Some(Ok(outcome)) => outcome,
                Some(Err(error)) => Err(MoverError::Broken(error.to_string())),
                None => Ok(()),
            };
            wait = match outcome {
                Ok(()) => {
                    failing.went_well(&stream, what);
                    every
                }
                Err(error) => failing.failed(&stream, what, &error).max(every.min(BACKOFF[0])),
            };
        }
    })
}

/// Failures in a row of one task.
#[derive(Default)]
struct Failing {
    times: usize,
    reminder: Reminder,
}

impl Failing {
    fn failed(&mut self, stream: &Moved, what: &'static str, error: &MoverError) -> Duration {
        stream.counters.lake.failed(what, error.to_string());
        // The rows of one that is deleted go while it is still worked on.
        if !stream.counters.is_leaving.load(Relaxed) && self.reminder.is_due(Instant::now()) {
            tracing::warn!(stream = stream.name, %error, times = self.times + 1, "{what} failed and is tried again");
        }
        self.times += 1;
        BACKOFF[(self.times - 1).min(BACKOFF.len() - 1)]
    }

    fn went_well(&mut self, stream: &Moved, what: &'static str) {
        if self.times > 0 {
            tracing::info!(stream = stream.name, times = self.times, "{what} works again");
            stream.counters.lake.went_well(what);
            *self = Self::default();
        }
    }
}
