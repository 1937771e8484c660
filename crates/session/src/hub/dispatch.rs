//! Copies a batch of rows to a stream's filtered feeds, within the shard's budgets for memory and CPU time.
//!
//! The time is measured for all feeds together, and attributed to them by an estimate of their work. Its unit is the
//! cost of copying one byte.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_proto::{CompiledFilter, EncodedFrameBatch, RowFieldIndex, row_of_frame};
use streamcast_sys::thread_cpu_time;

use super::{FilteredFeed, LaggingSubscriberLists, StreamFanoutHub};
use crate::app::PubSubShardEngine;
use crate::conflation::mark_superseded;
use crate::feed_budget::FilteredFeedBudget;

/// Estimated work of a hash lookup, and the least work of testing or copying a row.
const STEP_WORK: u64 = 64;

/// Work after which the clock is read: a few thousand rows for one feed, or one row for as many feeds.
const CLOCK_CHECK_WORK: u64 = 1 << 19;

/// Limit on the ratio of charged time to CPU time, so that a pause of the process sheds no feed.
const MAX_SLOWDOWN: u32 = 16;

/// Feeds are not shed while they cause at most this many times the work of one feed that selects every row.
const ALWAYS_SERVED_FEEDS: u64 = 16;

/// Arrow encoding counts as this many copies of a row.
const ARROW_WORK_FACTOR: u64 = 4;

/// Superseded rows are marked in advance for this many conflation keys, if at least as many feeds share each.
const SHARED_CONFLATION_KEYS: usize = 4;

/// Backlog that a feed may have even if the shard is out of backlog memory.
const MIN_SHARE_BYTES: isize = 16 << 10;

/// Capacity that the scratch buffers of a stream's filtered feeds keep between batches, together.
const MAX_SCRATCH_BYTES: usize = 64 << 10;

/// Reason why a feed skips the rest of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OverrunCause {
    Memory,
    CpuTime,
}

/// Resources that one filtered feed uses for the batch of rows being appended.
#[derive(Default)]
pub(super) struct FilteredFeedUsage {
    /// Net growth of the feed's memory in bytes. A conflated row that supersedes another adds nothing once the
    /// conflation buffer is compacted.
    bytes: isize,
    work: u64,
    has_match: bool,
    overrun: Option<OverrunCause>,
}

/// Charges elapsed time to a budget. Time for which the thread was preempted counts, because other feeds wait for it
/// too, but only up to [`MAX_SLOWDOWN`] times the CPU time.
struct WorkTimer {
    budget: Rc<FilteredFeedBudget>,
    /// The monotonic and the thread's CPU clock at the last charge.
    charged_until: (Instant, Duration),
}

impl WorkTimer {
    fn start(budget: &Rc<FilteredFeedBudget>) -> Self {
        let now = Instant::now();
        budget.charge(Duration::ZERO, now);
        Self { budget: Rc::clone(budget), charged_until: (now, thread_cpu_time()) }
    }

    fn charge(&mut self) {
        let (now, cpu_time) = (Instant::now(), thread_cpu_time());
        let (before, cpu_time_before) = std::mem::replace(&mut self.charged_until, (now, cpu_time));
        self.budget.charge((now - before).min(cpu_time.saturating_sub(cpu_time_before) * MAX_SLOWDOWN), now);
    }
}

impl FilteredFeed {
    /// Whether the filter can be removed from the dispatch index and reinserted without delaying the shard.
    fn has_small_filter(&self) -> bool {
        self.predicate.key().len() <= 1024
    }
}

/// Estimates the work of testing one row against `predicate`. Long lists of values are hashed.
pub(super) fn filter_work(predicate: &CompiledFilter) -> u64 {
    if predicate.is_decided_by_index() { 0 } else { STEP_WORK + predicate.key().len().min(4096) as u64 }
}

impl StreamFanoutHub {
    /// Appends a batch of encoded rows to every feed of the stream, the unfiltered one first. The caller advances the
    /// frontier.
    pub(crate) fn append(
        &mut self,
        engine: &mut PubSubShardEngine,
        block: &EncodedFrameBatch,
        index: &mut RowFieldIndex,
    ) -> LaggingSubscriberLists {
        let mut outcome = LaggingSubscriberLists::default();
        if let Some(feed) = self.feed {
            self.stream.shared.metrics.peak_lag_frames.fetch_max(engine.lag_frames(feed) as i64, Relaxed);
            outcome.lagging = engine.append(feed, &block.frames, &block.ends);
        }
        if !self.by_key.is_empty() {
            let mut timer = WorkTimer::start(&self.budget);
            self.select_rows(engine, block, index, &mut timer);
            self.append_selected(engine, block.frames.len(), &mut timer, &mut outcome);
            timer.charge();
        }
        outcome
    }

    /// Copies the matching rows to the scratch or conflation buffer of each feed.
    ///
    /// Once the copies reach half of the shard's backlog limit, feeds above their equal share skip the rest of the
    /// batch. If many small backlogs have kept the shard above that limit, they count too.
    fn select_rows(
        &mut self,
        engine: &PubSubShardEngine,
        block: &EncodedFrameBatch,
        index: &mut RowFieldIndex,
        timer: &mut WorkTimer,
    ) {
        let stream = std::sync::Arc::clone(&self.stream);
        let schema = stream.schema.as_ref();
        let limit_bytes = engine.max_shard_backlog_bytes();
        let is_over_limit = engine.backlog_bytes() > limit_bytes.saturating_add(limit_bytes / 4);
        let half_bytes = (limit_bytes / 2) as isize;
        let (mut budget_bytes, share_bytes) = match is_over_limit {
            true => (0, MIN_SHARE_BYTES.max(half_bytes / engine.connections().max(1) as isize)),
            false => (half_bytes, half_bytes / self.by_key.len() as isize),
        };
        let mut shared_keys = 0..SHARED_CONFLATION_KEYS;
        for (key, superseded) in &self.superseded {
            let mut rows = superseded.borrow_mut();
            rows.clear();
            if Rc::strong_count(superseded) > SHARED_CONFLATION_KEYS && shared_keys.next().is_some() {
                mark_superseded(block, schema, key, index, &mut rows);
            }
        }
        let (mut work, mut checked_work, mut free_work, mut lookup_work) = (0, 0, 0, 0);
        for number in 0..block.count() {
            let Self { filtered, dispatch, touched, projector, .. } = self;
            let frame = block.frame(number);
            let row = row_of_frame(frame);
            index.scan(schema, row);
            dispatch.candidates(row, index, |slot_index| {
                let Some(Some(filtered)) = filtered.get_mut(slot_index as usize) else { return };
                let usage = filtered.usage.get_or_insert_with(|| {
                    touched.push(slot_index);
                    let backlog_bytes = if is_over_limit { engine.retained_bytes(filtered.feed) } else { 0 };
                    FilteredFeedUsage { bytes: backlog_bytes as isize, ..FilteredFeedUsage::default() }
                });
                if usage.overrun.is_some() {
                    return;
                }
                let mut row_work = filtered.test_work.max(STEP_WORK);
                if filtered.superseded.as_ref().is_some_and(|rows| rows.borrow().get(number) == Some(&true)) {
                    row_work = STEP_WORK / 8;
                } else if filtered.test_work == 0 || filtered.predicate.matches_indexed(row, index) {
                    let frame = match if filtered.is_verbatim { None } else { filtered.output.projection() } {
                        Some(projection) => projector.project(projection, frame, index),
                        None => frame,
                    };
                    if budget_bytes <= 0 && usage.bytes + frame.len() as isize > share_bytes {
                        usage.overrun = Some(OverrunCause::Memory);
                        return;
                    }
                    let grown_bytes = if let Some(conflation_buffer) = &mut filtered.conflation_buffer {
                        let before = conflation_buffer.memory_bytes();
                        conflation_buffer.insert(frame, row, index);
                        conflation_buffer.memory_bytes() as isize - before as isize
                    } else {
                        filtered.bytes.extend_from_slice(frame);
                        filtered.ends.push(filtered.bytes.len() as u32);
                        frame.len() as isize
                    };
                    usage.has_match = true;
                    usage.bytes += grown_bytes;
                    budget_bytes -= grown_bytes;
                    let copies =
                        if !filtered.is_verbatim && filtered.output.is_arrow() { ARROW_WORK_FACTOR } else { 1 };
                    row_work += copies * (STEP_WORK + frame.len() as u64);
                }
                usage.work += row_work;
                filtered.owners.charge(row_work);
                work += row_work;
            });
            lookup_work += STEP_WORK * dispatch.column_count() as u64;
            free_work += ALWAYS_SERVED_FEEDS * (2 * STEP_WORK + frame.len() as u64);
            let (total_work, is_last) = (work + lookup_work, number + 1 == block.count());
            if total_work > free_work && (is_last || total_work - checked_work >= CLOCK_CHECK_WORK) {
                self.unexamined_work += total_work - std::mem::replace(&mut checked_work, total_work);
                timer.charge();
                // Examining the feeds must not cost more than serving them did.
                if self.budget.is_exhausted(stream.durable())
                    && self.unexamined_work >= STEP_WORK * self.filtered.len() as u64
                {
                    self.shed_costly_feeds(free_work, lookup_work);
                }
            }
        }
        self.projector.shrink();
    }

    /// Makes feeds skip the rest of the batch, until the work of the others so far is at most `free_work`. Principals
    /// with less work and cheaper feeds are kept first, and principals below their fair share always. Each feed bears
    /// an equal part of `lookup_work`, the cost of the dispatch index.
    fn shed_costly_feeds(&mut self, free_work: u64, lookup_work: u64) {
        self.unexamined_work = 0;
        let lookup_work = lookup_work.div_ceil(self.by_key.len() as u64);
        let mut feeds: Vec<(u32, &mut FilteredFeed)> =
            (0..).zip(&mut self.filtered).filter_map(|(slot_index, slot)| Some((slot_index, slot.as_mut()?))).collect();
        feeds.retain(|(_, feed)| feed.usage.as_ref().is_none_or(|usage| usage.overrun.is_none()));
        feeds.iter().for_each(|(_, feed)| feed.owners.charge(lookup_work));
        let work_of = |feed: &FilteredFeed| lookup_work + feed.usage.as_ref().map_or(0, |usage| usage.work);
        feeds.sort_unstable_by_key(|(_, feed)| (feed.owners.least_work(), work_of(feed)));
        let (fair_share, mut kept_work) = (self.budget.fair_share(), 0);
        for (slot_index, feed) in feeds {
            kept_work += work_of(feed);
            if kept_work <= free_work || feed.owners.least_work() < fair_share {
                continue;
            }
            if feed.has_small_filter() {
                self.dispatch.remove(slot_index, &feed.predicate);
            }
            let usage = feed.usage.get_or_insert_with(|| {
                self.touched.push(slot_index);
                FilteredFeedUsage::default()
            });
            usage.overrun = Some(OverrunCause::CpuTime);
        }
    }

    /// Appends the rows that [`Self::select_rows`] has copied from a batch of `block_bytes`.
    fn append_selected(
        &mut self,
        engine: &mut PubSubShardEngine,
        block_bytes: usize,
        timer: &mut WorkTimer,
        outcome: &mut LaggingSubscriberLists,
    ) {
        let (mut lag_frames, mut arrow_work, mut fair_share) = (0, 0, None);
        let (conflated_bytes, scratch_bytes) =
            (self.budget.conflation_share_bytes(), MAX_SCRATCH_BYTES / self.by_key.len());
        for slot_index in self.touched.drain(..) {
            let Some(Some(filtered)) = self.filtered.get_mut(slot_index as usize) else { continue };
            let Some(mut usage) = filtered.usage.take().filter(|usage| usage.has_match || usage.overrun.is_some())
            else {
                continue;
            };
            if usage.overrun == Some(OverrunCause::CpuTime) && filtered.has_small_filter() {
                self.dispatch.insert(slot_index, &filtered.predicate);
            }
            // Most of the work of an Arrow feed is still to come.
            if usage.overrun.is_none() && !filtered.is_verbatim && filtered.output.is_arrow() {
                arrow_work += ARROW_WORK_FACTOR * filtered.bytes.len() as u64;
                if arrow_work > CLOCK_CHECK_WORK.max(ALWAYS_SERVED_FEEDS * block_bytes as u64) {
                    timer.charge();
                    let is_shed = self.budget.is_exhausted(self.stream.durable())
                        && filtered.owners.least_work() >= *fair_share.get_or_insert_with(|| self.budget.fair_share());
                    usage.overrun = is_shed.then_some(OverrunCause::CpuTime);
                }
            }
            lag_frames = lag_frames.max(engine.lag_frames(filtered.feed));
            if let Some(cause) = usage.overrun {
                // The feed skipped rows, so its subscribers must be removed from it. Append its buffered conflated rows
                // first, because each subscriber's resume offset is computed from the feed's contents.
                filtered.send_conflated(engine, Instant::now());
                let mut subscribers = engine.overrun(filtered.feed);
                outcome.costly += if cause == OverrunCause::CpuTime { subscribers.len() } else { 0 };
                outcome.overrun.append(&mut subscribers);
            } else if filtered.conflation_buffer.is_some() {
                let timers = (&mut self.timers, slot_index);
                outcome.lagging.append(&mut filtered.send_or_schedule(engine, timers, (&self.budget, conflated_bytes)));
            } else {
                outcome.lagging.append(&mut filtered.append(engine, &filtered.bytes, &filtered.ends));
            }
            filtered.bytes.clear();
            filtered.ends.clear();
            filtered.bytes.shrink_to(scratch_bytes.max(1024));
            filtered.ends.shrink_to(scratch_bytes.max(1024) / 16);
        }
        self.stream.shared.metrics.peak_lag_frames.fetch_max(lag_frames as i64, Relaxed);
    }
}
