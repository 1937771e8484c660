//! The durable progress of a view (docs/internals/views.md).
//!
//! The rows that a view has read are divided into segments, each of which can be computed again by itself. The names of
//! the fields are part of the storage format.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use streamcast_journal::RetentionStops;
use streamcast_proto::{FIRST_OFFSET, ViewDefinition, ViewKind};
use streamcast_streams::DurableStream;
use streamcast_sys::{ViewActivity, ViewStatus};

use crate::holes::Holes;
use crate::window_set::WindowSet;

/// One value for each source. A view with one source leaves the second at its default.
pub(crate) type PerSource<T> = [T; 2];

/// Number of ranges in the windows of one segment, and in the other sets of windows.
pub(crate) const SEGMENT_RANGES: usize = 4;
pub(crate) const VIEW_RANGES: usize = 32;

/// Identifies the entries that hold the operators' state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub(crate) id: u64,
    pub(crate) bytes: usize,
}

/// Consecutive source rows, which end where the next segment starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) id: u64,
    pub(crate) start: PerSource<i64>,
    /// Stamps of the last rows before the segment.
    pub(crate) stamps: PerSource<i64>,
    /// The state before the segment; `None` for the initial one.
    pub(crate) state: Option<SavedState>,
    /// Number of the segment's offsets that were holes when it was last verified. A change reveals an erasure.
    pub(crate) holes: PerSource<u64>,
    /// The view's end offset when the segment began.
    pub(crate) output_start: i64,
    /// The view's offsets that hold the results of the segment's rows, ascending. Empty for an aggregation.
    pub(crate) output: Vec<Range<i64>>,
    /// The windows that the rows belong to.
    pub(crate) windows: WindowSet,
    /// Whether the segment's results must be computed again.
    pub(crate) is_stale: bool,
}

impl Segment {
    pub(crate) fn add_output(&mut self, ranges: impl IntoIterator<Item = Range<i64>>) {
        self.output.extend(ranges.into_iter().filter(|range| !range.is_empty()));
        self.output.sort_unstable_by_key(|range| range.start);
        self.output.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            kept.end = if touches { kept.end.max(next.end) } else { kept.end };
            touches
        });
    }

    fn absorb(&mut self, next: Self) {
        self.holes = [0, 1].map(|side| self.holes[side] + next.holes[side]);
        self.add_output(next.output);
        self.windows.add(next.windows.ranges().iter().copied(), SEGMENT_RANGES);
        self.is_stale |= next.is_stale;
    }
}

/// The progress of a view with windows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowProgress {
    /// The windows before this one are closed.
    pub(crate) closed_until: i64,
    /// From the first to the last open window that has rows.
    pub(crate) open: WindowSet,
    /// Windows that got rows far ahead of the clock. Their results come from revisions, like those of closed windows.
    pub(crate) ahead: WindowSet,
    /// Windows whose stored results may be wrong.
    pub(crate) dirty: WindowSet,
    /// Windows whose results are final, because some of their rows have expired.
    pub(crate) expired: WindowSet,
    pub(crate) late_rows: u64,
    pub(crate) ignored_rows: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The build of the definition to which this belongs.
    pub(crate) build: u32,
    /// The view's end offset. If the stream has another, it was restored.
    pub(crate) view_end: i64,
    /// The offsets below which the sources are processed.
    pub(crate) positions: PerSource<i64>,
    /// Stamps of the last processed rows.
    pub(crate) stamps: PerSource<i64>,
    /// The offsets below which the sources' erasures are known.
    pub(crate) verified_ends: PerSource<i64>,
    /// The earlier segments, each of which is stored by itself.
    #[serde(skip)]
    pub(crate) earlier: Vec<Segment>,
    pub(crate) last: Segment,
    /// The next id of a segment or a saved state.
    pub(crate) next_id: u64,
    /// Offsets of the view whose rows must be erased before anything else.
    pub(crate) discard: Range<i64>,
    /// Whether an aggregation without windows must replace all its rows.
    pub(crate) needs_refresh: bool,
    /// The offsets at which such an aggregation last appended the row of every key; `None` before the first time.
    pub(crate) complete: Option<Range<i64>>,
    pub(crate) windows: WindowProgress,
}

impl Progress {
    /// The progress before the first source row, of a view whose stream ends at `view_end`.
    pub(crate) fn new(view: &ViewDefinition, view_end: i64) -> Self {
        let stamps = [i64::MIN; 2];
        let none = WindowSet::default;
        Self {
            build: view.build,
            view_end,
            positions: [0; 2],
            stamps,
            verified_ends: [0; 2],
            earlier: Vec::new(),
            last: Segment {
                id: 0,
                start: [0; 2],
                stamps,
                state: None,
                holes: [0; 2],
                output_start: view_end,
                output: Vec::new(),
                windows: none(),
                is_stale: false,
            },
            next_id: 1,
            discard: FIRST_OFFSET..view_end,
            needs_refresh: view.kind == ViewKind::Aggregates,
            complete: None,
            windows: WindowProgress {
                // The window of null times is always closed.
                closed_until: i64::MIN + 1,
                open: none(),
                ahead: none(),
                dirty: none(),
                expired: none(),
                late_rows: 0,
                ignored_rows: 0,
            },
        }
    }

    pub(crate) fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Segment> + Clone {
        self.earlier.iter().chain([&self.last])
    }

    pub(crate) fn segments_mut(&mut self) -> impl Iterator<Item = &mut Segment> {
        self.earlier.iter_mut().chain([&mut self.last])
    }

    pub(crate) fn segment(&mut self, index: usize) -> &mut Segment {
        self.earlier.get_mut(index).unwrap_or(&mut self.last)
    }

    /// The offsets of each segment in each source.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PerSource<Range<i64>>> {
        let ends = self.segments().skip(1).map(|segment| segment.start).chain([self.positions]);
        self.segments().zip(ends).map(|(segment, end)| [0, 1].map(|side| segment.start[side]..end[side]))
    }

    /// Number of source offsets in the last segment.
    pub(crate) fn last_rows(&self) -> u64 {
        self.positions.iter().zip(self.last.start).map(|(position, start)| position.abs_diff(start)).sum()
    }

    /// Marks the segments that have other holes in the source `side` than before.
    pub(crate) fn verify(&mut self, side: usize, holes: &Holes, end: i64) {
        let counts: Vec<u64> = self.offsets().map(|offsets| holes.count(&offsets[side])).collect();
        for (segment, count) in self.segments_mut().zip(counts) {
            segment.is_stale |= std::mem::replace(&mut segment.holes[side], count) != count;
        }
        self.verified_ends[side] = end;
    }

    /// Forgets the earlier segments that have rows below `floor` in the source `side`. Their results are final.
    pub(crate) fn expire(&mut self, side: usize, floor: i64) {
        let count = self.earlier.partition_point(|segment| segment.start[side] < floor);
        for segment in self.earlier.drain(..count) {
            self.windows.expired.add(segment.windows.ranges().iter().copied(), VIEW_RANGES);
        }
    }

    /// Begins a segment at the present positions, before which the operators have `state`.
    pub(crate) fn begin_segment(&mut self, state: Option<SavedState>, output_start: i64) {
        let next = Segment {
            id: self.new_id(),
            start: self.positions,
            stamps: self.stamps,
            state,
            holes: [0; 2],
            output_start,
            output: Vec::new(),
            windows: WindowSet::default(),
            is_stale: false,
        };
        self.earlier.push(std::mem::replace(&mut self.last, next));
    }

    /// Merges earlier segments until at most `max_count` remain. Older ones become larger, so a revision takes time in
    /// proportion to its age, while the oldest of 48 has less than a tenth of the rows.
    pub(crate) fn thin(&mut self, max_count: usize) {
        while self.earlier.len() > max_count.max(1) {
            let age =
                |start: PerSource<i64>| (self.positions[0] - start[0]) as f64 + (self.positions[1] - start[1]) as f64;
            let roots: Vec<f64> = self.segments().map(|segment| age(segment.start).powf(0.25)).collect();
            let costs = roots.array_windows().map(|[start, _, end]| start - end).zip(0..);
            let Some((_, index)) = costs.min_by(|left, right| left.0.total_cmp(&right.0)) else { return };
            let next = self.earlier.remove(index + 1);
            self.earlier[index].absorb(next);
        }
    }

    /// Merges the segments from `index` on into the last one.
    pub(crate) fn merge_from(&mut self, index: usize) {
        for earlier in self.earlier.split_off(index).into_iter().rev() {
            let next = std::mem::replace(&mut self.last, earlier);
            self.last.absorb(next);
        }
    }

    /// The retention floors that leave every segment whole, and keep those that the view has yet to read again.
    pub(crate) fn retention_stops(&self, definition: &ViewDefinition, view_id: &str) -> Vec<RetentionStops> {
        let WindowProgress { open, dirty, .. } = &self.windows;
        let is_needed = |it: &Segment| it.is_stale || it.windows.overlaps(open) || it.windows.overlaps(dirty);
        let passed = self.segments().take(self.segments().take_while(|segment| !is_needed(segment)).count() + 1);
        let sources = definition.sources.iter().enumerate().map(|(side, source)| RetentionStops {
            stream_id: source.stream_id.clone(),
            floors: passed.clone().map(|segment| segment.start[side]).collect(),
            verified_end: self.verified_ends[side],
        });
        let own_floors = match tracks_output(definition.kind) {
            true => Some(self.segments().map(|segment| segment.output_start).collect()),
            false => self.complete.as_ref().map(|complete| vec![complete.start]),
        };
        let own =
            own_floors.map(|floors| RetentionStops { stream_id: view_id.to_owned(), floors, verified_end: i64::MAX });
        sources.chain(own).collect()
    }

    pub(crate) fn status(&self, activity: ViewActivity, sources: &[Arc<DurableStream>]) -> ViewStatus {
        let position = |(source, position): (&Arc<DurableStream>, i64)| {
            (source.served.shared.clone(), position.max(source.served.first_offset))
        };
        ViewStatus {
            activity,
            sources: sources.iter().zip(self.positions).map(position).collect(),
            late_rows: self.windows.late_rows,
            ignored_rows: self.windows.ignored_rows,
            has_open_windows: !self.windows.open.is_empty(),
            ..ViewStatus::default()
        }
    }
}

/// Whether each result row of a view belongs to one segment.
pub(crate) fn tracks_output(kind: ViewKind) -> bool {
    matches!(kind, ViewKind::Rows | ViewKind::Running | ViewKind::Join)
}

/// Whether a segment needs a saved state to be computed again.
pub(crate) fn saves_state(kind: ViewKind) -> bool {
    matches!(kind, ViewKind::Running | ViewKind::Join | ViewKind::Aggregates)
}
