//! How background work leaves a core that it shares with a shard or the writer.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::shared_core::SharedCoreSignals;

/// How long a piece of background work may become before others are let in between.
const GIVES_WAY_AFTER: Duration = Duration::from_micros(50);

/// The same while rows go out to many. Naps are long then, and much of a shorter piece goes into waking and filling the caches.
const BESIDE_ROWS_GIVES_WAY_AFTER: Duration = Duration::from_micros(100);

/// The same where no row has come for [`STILL_AFTER`]: naps are a third of the time otherwise, and nobody gains by them.
const STILL_GIVES_WAY_AFTER: Duration = Duration::from_micros(250);
const STILL_AFTER: Duration = Duration::from_secs(1);

/// How long a thread that gives way is off the core, at least: nobody waits for its return.
const NAP: Duration = Duration::from_micros(20);

/// The longest that a brisk thread is off a core that others want: it still gets up to a third of it.
const LONGEST_BRISK_NAP: Duration = Duration::from_micros(100);

/// How many times as long as it has worked a thread is off its core while rows go out to many from there: it gets a twentieth
/// of it then, however much is left. All of the many wait for what is done before their turn.
const RESTS_BESIDE_ROWS: u32 = 19;

/// The same when it has had to wait for the core: a sixtieth. The fuller the core, the oftener that is, and the longer it takes
/// the rows to make up for a piece.
const RESTS_WHEN_LATE: u32 = 59;

/// What such a thread may work besides for each byte that is stored. That is some times what it takes to read one back, so that
/// a replay gains on a stream which grows by more than a twentieth of a core can read.
const EARNED_NS_PER_BYTE: u64 = 20;

/// The most of that which is kept for later.
const MOST_EARNED: Duration = Duration::from_millis(5);

/// The longest piece of work that is made up for by a longer nap.
const LONGEST_PIECE: Duration = Duration::from_micros(500);

/// So long after some rows others are expected.
const ROWS_GO_ON_FOR: Duration = Duration::from_millis(20);

/// The longest that a patient thread is off such a core: it still gets up to a tenth of it.
const LONGEST_PATIENT_NAP: Duration = Duration::from_micros(500);

/// A thread that gets its core back so much later than it wanted shares it with somebody who wants it.
const LATE: Duration = Duration::from_micros(80);

/// How a thread that [stands back](crate::cores::stand_back) gives way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Priority {
    /// It leaves a part of the core to others while they want it: for work that somebody waits for.
    #[default]
    Normal,
    /// It leaves most of the core to others while they want it: for work that can be done later.
    Low,
    /// Not at all: for work of which so much is left that others have to wait for it.
    Unthrottled,
}

thread_local! {
    /// When the calling thread last gave way, if it is one that does.
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The shard that the thread minds.
    static MINDED: RefCell<Option<Minded>> = const { RefCell::new(None) };
    static MANNER: Cell<Priority> = const { Cell::new(Priority::Normal) };
    /// How long the thread naps the next time.
    static NEXT_NAP: Cell<Duration> = const { Cell::new(NAP) };
    /// How long the thread had worked when it last gave way.
    static WORKED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// How often the thread had been interrupted when it was last asked.
    static INTERRUPTIONS: Cell<libc::c_long> = const { Cell::new(0) };
}

/// From now on the calling thread gives way, whatever its weight is.
pub fn enable_throttle() {
    // So that a nap is as short as was asked for.
    // SAFETY: the call touches no memory.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
    SINCE.set(Some(Instant::now()));
}

/// The calling thread need not give way: it shares its core with nobody who is in a hurry.
pub fn disable_throttle() {
    SINCE.set(None);
}

/// From now on the calling thread, if it gives way, leaves its core for longer while the shard of `core` sends rows to many.
pub fn mind(core: Arc<SharedCoreSignals>) {
    MINDED.set(Some(Minded::new(core)));
}

/// A shard whose rows have precedence.
struct Minded {
    core: Arc<SharedCoreSignals>,
    sent: Count,
    stored: Count,
    /// Work that needs no nap.
    earned: Duration,
    /// Whether the thread came back late from its last nap.
    was_late: bool,
}

/// What somebody else counts, as it was last seen, and when it was last seen to have grown.
#[derive(Default)]
struct Count {
    seen: u64,
    grown_at: Option<Instant>,
}

impl Count {
    /// Returns by how much it has grown.
    fn see(&mut self, count: u64, now: Instant) -> u64 {
        let growth = count.wrapping_sub(std::mem::replace(&mut self.seen, count));
        if growth > 0 {
            self.grown_at = Some(now);
        }
        growth
    }

    fn grew_within(&self, time: Duration, now: Instant) -> bool {
        self.grown_at.is_some_and(|at| now.saturating_duration_since(at) < time)
    }
}

impl Minded {
    fn new(core: Arc<SharedCoreSignals>) -> Self {
        Self { core, sent: Count::default(), stored: Count::default(), earned: Duration::ZERO, was_late: false }
    }

    /// Looks at what has happened; returns how long a piece of work may become now.
    fn look(&mut self, now: Instant) -> Duration {
        self.sent.see(self.core.batches(), now);
        let earned_ns = self.stored.see(self.core.stored_bytes(), now).saturating_mul(EARNED_NS_PER_BYTE);
        self.earned = (self.earned + Duration::from_nanos(earned_ns)).min(MOST_EARNED);
        if self.sent.grew_within(ROWS_GO_ON_FOR, now) {
            BESIDE_ROWS_GIVES_WAY_AFTER
        } else if self.sent.grew_within(STILL_AFTER, now) || self.stored.grew_within(STILL_AFTER, now) {
            GIVES_WAY_AFTER
        } else {
            STILL_GIVES_WAY_AFTER
        }
    }

    /// The nap that the shard's rows are owed for a `piece` of work.
    fn owed(&mut self, piece: Duration, now: Instant) -> Duration {
        if !self.sent.grew_within(ROWS_GO_ON_FOR, now) {
            return Duration::ZERO;
        }
        let free = piece.min(self.earned);
        self.earned -= free;
        (piece - free) * if self.was_late { RESTS_WHEN_LATE } else { RESTS_BESIDE_ROWS }
    }
}

/// Does `work` in a manner.
pub fn with_priority<T>(manner: Priority, work: impl FnOnce() -> T) -> T {
    struct Before(Priority);
    impl Drop for Before {
        fn drop(&mut self) {
            MANNER.set(self.0);
        }
    }
    let _before = Before(MANNER.replace(manner));
    work()
}

/// To be called between small pieces of work: a thread that [stands back](crate::cores::stand_back) and has had the core
/// for a while leaves it to whoever waits. The kernel ends a time slice at its clock's next tick only, which is up to 10 ms
/// away. Other threads just go on.
///
/// It naps, because yielding is not enough: a thread that was given more than its share before is not eligible for as long
/// as anybody else could run. The kernel's own thread that ends a sync of the disk, which works for some microseconds at a
/// time, so waited for 5.6 ms (twice its time slice), again and again.
pub fn throttle() {
    let Some(since) = SINCE.get() else { return };
    let begun = Instant::now();
    let (longest, next_nap): (_, fn(_, _, _) -> _) = match MANNER.get() {
        Priority::Unthrottled => return,
        Priority::Normal => (LONGEST_BRISK_NAP, next_brisk_nap),
        Priority::Low => (LONGEST_PATIENT_NAP, next_patient_nap),
    };
    let after = MINDED.with_borrow_mut(|minded| minded.as_mut().map_or(GIVES_WAY_AFTER, |minded| minded.look(begun)));
    if begun.saturating_duration_since(since) < after {
        return;
    }
    // Not by the clock on the wall, which went on while others had the core.
    let worked = processor_time();
    let piece = worked.saturating_sub(WORKED.replace(worked)).min(LONGEST_PIECE);
    let owed = MINDED.with_borrow_mut(|minded| minded.as_mut().map(|minded| minded.owed(piece, begun)));
    let usual = NEXT_NAP.get().min(longest);
    let nap = nap_after(piece, usual, MANNER.get()).max(owed.unwrap_or_default());
    std::thread::sleep(nap);
    let now = Instant::now();
    // Whoever gets the core back late shares it with somebody who wants it.
    let late = now - begun > nap + LATE;
    NEXT_NAP.set(next_nap(usual, late, longest));
    MINDED.with_borrow_mut(|minded| minded.iter_mut().for_each(|minded| minded.was_late = late));
    SINCE.set(Some(now));
}

/// The nap after a `piece` of work where the `usual` one is due. Pieces end where the work allows, which on a slow processor is
/// long after they should; a patient thread does not get more of the core by that.
fn nap_after(piece: Duration, usual: Duration, manner: Priority) -> Duration {
    if manner == Priority::Low { usual.mul_f64(piece.div_duration_f64(GIVES_WAY_AFTER).max(1.0)) } else { usual }
}

/// The nap after one of `nap` from which the thread came back `late`, or not.
fn next_brisk_nap(nap: Duration, late: bool, longest: Duration) -> Duration {
    if late { (2 * nap).min(longest) } else { (nap / 2).max(NAP) }
}

/// The same for a patient thread. It also stays away from those who leave it much of the core but come back often: their
/// data are still in the caches then, and the disk is theirs. One interruption in six pieces of work is often.
fn next_patient_nap(nap: Duration, late: bool, longest: Duration) -> Duration {
    let interruptions = interruptions();
    let interrupted = INTERRUPTIONS.replace(interruptions) != interruptions;
    if late || interrupted { (2 * nap).min(longest) } else { (nap - nap / 8).max(NAP) }
}

/// How long the calling thread has had a core.
fn processor_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call fills in the structure, or leaves it as it is.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// How often the kernel has taken the core from the calling thread to give it to another.
fn interruptions() -> libc::c_long {
    // SAFETY: all zeros are a value of this structure of numbers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the call fills in the structure, or leaves it as it is.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nivcsw
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::{BackgroundClass, lower_thread_priority};

    /// Gives way after long work, on a thread of its own; returns whether it left the core.
    fn leaves(prepare: impl FnOnce() + Send + 'static, manner: Priority) -> bool {
        std::thread::spawn(move || {
            prepare();
            let before = SINCE.get();
            let begun = Instant::now();
            while begun.elapsed() < GIVES_WAY_AFTER {}
            with_priority(manner, throttle);
            assert_eq!(MANNER.get(), Priority::Normal, "the manner ends with the work");
            SINCE.get() != before
        })
        .join()
        .expect("no panic")
    }

    #[test]
    fn who_stands_back_gives_way_now_and_then_and_nobody_else() {
        let stands_back = || lower_thread_priority(BackgroundClass::Maintenance);
        assert!(leaves(stands_back, Priority::Normal));
        assert!(leaves(stands_back, Priority::Low));
        assert!(!leaves(stands_back, Priority::Unthrottled));
        assert!(!leaves(|| {}, Priority::Normal));
        let keeps = move || {
            stands_back();
            disable_throttle();
        };
        assert!(!leaves(keeps, Priority::Low));
    }

    #[test]
    fn short_work_is_not_interrupted() {
        let begun = Instant::now();
        SINCE.set(Some(begun));
        with_priority(Priority::Low, throttle);
        assert!(SINCE.get() == Some(begun) || begun.elapsed() >= GIVES_WAY_AFTER);
    }

    #[test]
    fn a_thread_stays_away_longer_while_others_want_the_core_and_comes_back_soon_after() {
        let brisk: fn(_, _, _) -> _ = next_brisk_nap;
        for (longest, next_nap) in [(LONGEST_BRISK_NAP, brisk), (LONGEST_PATIENT_NAP, next_patient_nap)] {
            let late = |nap| next_nap(nap, true, longest);
            let mut nap = NAP;
            let mut naps = vec![nap];
            while nap != late(nap) {
                nap = late(nap);
                naps.push(nap);
            }
            assert!(naps.is_sorted() && naps.len() < 10 && nap == longest, "{naps:?}");
            // The kernel interrupts a test now and then, too.
            let soon = (0..1000).any(|_| {
                nap = next_nap(nap, false, longest);
                nap == NAP
            });
            assert!(soon, "{nap:?}");
        }
    }

    #[test]
    fn who_minds_a_shard_gets_a_twentieth_while_its_rows_go_out_to_many() {
        let (core, begun) = (Arc::new(SharedCoreSignals::default()), Instant::now());
        let mut minded = Minded::new(Arc::clone(&core));
        let mut after =
            |piece_us, now| (minded.look(now), minded.owed(Duration::from_micros(piece_us), now).as_micros());
        assert_eq!(after(100, begun), (STILL_GIVES_WAY_AFTER, 0), "nothing was sent so far");
        core.yield_to_writer();
        assert_eq!(after(100, begun), (BESIDE_ROWS_GIVES_WAY_AFTER, 1_900));
        assert_eq!(after(300, begun + ROWS_GO_ON_FOR / 2), (BESIDE_ROWS_GIVES_WAY_AFTER, 5_700), "more may come");
        assert_eq!(after(100, begun + ROWS_GO_ON_FOR), (GIVES_WAY_AFTER, 0));
        assert_eq!(after(100, begun + STILL_AFTER), (STILL_GIVES_WAY_AFTER, 0));
        core.commit_pending(1);
        assert_eq!(after(100, begun + STILL_AFTER), (GIVES_WAY_AFTER, 0), "rows for few");
    }

    #[test]
    fn who_has_had_to_wait_for_the_core_gets_a_sixtieth_until_it_has_not() {
        let (core, now) = (Arc::new(SharedCoreSignals::default()), Instant::now());
        let mut minded = Minded::new(Arc::clone(&core));
        let mut nap_us = |was_late| {
            minded.was_late = was_late;
            minded.look(now);
            minded.owed(Duration::from_micros(100), now).as_micros()
        };
        assert_eq!(nap_us(true), 0, "nothing was sent so far");
        core.yield_to_writer();
        assert_eq!([true, false].map(nap_us), [5_900, 1_900]);
    }

    #[test]
    fn what_is_stored_earns_a_replay_time_which_cannot_be_hoarded() {
        let (core, now) = (Arc::new(SharedCoreSignals::default()), Instant::now());
        let mut minded = Minded::new(Arc::clone(&core));
        core.yield_to_writer();
        for (bytes, pieces) in [(100, 0), (100_000, 20), (u64::MAX / 2, 50)] {
            core.commit_pending(bytes);
            minded.look(now);
            let free = (0..1_000).take_while(|_| minded.owed(Duration::from_micros(100), now).is_zero());
            assert_eq!(free.count(), pieces, "{bytes} bytes");
        }
    }

    #[test]
    fn a_patient_thread_makes_up_for_long_pieces() {
        assert_eq!(nap_after(4 * GIVES_WAY_AFTER, NAP, Priority::Low), 4 * NAP);
        assert_eq!(nap_after(Duration::ZERO, NAP, Priority::Low), NAP);
        assert_eq!(nap_after(4 * GIVES_WAY_AFTER, NAP, Priority::Normal), NAP);
    }

    #[test]
    fn the_manner_ends_with_a_panic_too() {
        let panics = std::panic::AssertUnwindSafe(|| with_priority(Priority::Unthrottled, || panic!("on purpose")));
        assert!(std::panic::catch_unwind(panics).is_err());
        assert_eq!(MANNER.get(), Priority::Normal);
    }
}
