//! Reads the sources of a view in the order of acceptance, a batch at a time.

use std::ops::Range;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use streamcast_query::{RowPage, SourceRows, SourceStream, StreamSnapshot};
use streamcast_sys::throttle;
use tokio::sync::OwnedSemaphorePermit;

use crate::holes::{Holes, restrict};
use crate::interruption::{Interruption, Result};
use crate::progress::{PerSource, saves_state};
use crate::runner::Runner;
use crate::task::is_stopped;

/// Up to this many rows and bytes are read straight from the journal. More go through a snapshot.
const MAX_TAIL_ROWS: u64 = 1 << 16;
const MAX_TAIL_BYTES: usize = 8 << 20;

/// Rows that are decoded between two calls of [`throttle`].
const PAGE_ROWS: usize = 2048;

struct Side {
    /// `None` after the last batch.
    batches: Option<SourceStream>,
    /// The rest of the current batch; never empty.
    rows: Option<SourceRows>,
    holes: Holes,
    end: i64,
}

/// The next rows of each source.
pub(crate) type Chunk = Vec<Option<SourceRows>>;

pub(crate) struct Reader {
    sides: Vec<Side>,
    /// The offsets below which all rows have been returned.
    pub(crate) positions: PerSource<i64>,
    /// Added to the stamps of the second source before they are compared with those of the first.
    shift: i64,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Reader {
    /// Returns up to `max_rows` rows of each source. Of rows with equal stamps, those of the second source come first.
    pub(crate) async fn next(&mut self, max_rows: usize) -> Result<Option<Chunk>> {
        for side in &mut self.sides {
            while let Some(batches) = side.batches.as_mut().filter(|_| side.rows.is_none()) {
                match batches.try_next().await? {
                    Some(rows) => side.rows = Some(rows).filter(|rows| !rows.offsets().is_empty()),
                    None => side.batches = None,
                }
            }
        }
        let stamps = |side: usize| {
            let stamps = self.sides.get(side).and_then(|side| side.rows.as_ref()).map_or(&[][..], SourceRows::stamps);
            &stamps[..stamps.len().min(max_rows)]
        };
        let (left, right) = (stamps(0), stamps(1));
        let counts = match (left.last(), right.last().map(|stamp| stamp + self.shift)) {
            (None, None) => {
                self.finish();
                return Ok(None);
            }
            (Some(last_left), Some(last_right)) if last_right <= *last_left => {
                let earlier = left.partition_point(|stamp| *stamp < last_right);
                [earlier, if max_rows == 1 { 1 - earlier } else { right.len() }]
            }
            (Some(last_left), Some(_)) => [left.len(), right.partition_point(|stamp| stamp + self.shift <= *last_left)],
            _ => [left.len(), right.len()],
        };
        let taken = self.sides.iter_mut().zip(counts).zip(&mut self.positions).map(|((side, count), position)| {
            let rows = side.rows.as_mut().filter(|_| count > 0)?.take_first(count);
            side.rows.take_if(|rest| rest.offsets().is_empty());
            *position = rows.offsets()[count - 1] + 1;
            Some(rows)
        });
        Ok(Some(taken.collect()))
    }

    /// Moves the positions to the ends.
    pub(crate) fn finish(&mut self) {
        self.sides.iter().zip(&mut self.positions).for_each(|(side, position)| *position = side.end);
    }

    /// Number of holes in each source between `from` and the positions.
    pub(crate) fn holes_since(&self, from: PerSource<i64>) -> PerSource<u64> {
        [0, 1].map(|side| self.sides.get(side).map_or(0, |it| it.holes.count(&(from[side]..self.positions[side]))))
    }
}

impl Runner<'_> {
    /// Takes a snapshot of the source `side`, and brings the segments up to date with its erasures and its expiry.
    pub(crate) async fn snapshot(&mut self, side: usize) -> Result<(StreamSnapshot, Holes)> {
        let name = &self.definition.sources[side].name;
        let snapshot = self.task.context.source.snapshot(name).await?;
        self.check_sources()?;
        let (progress, Range { start: floor, end }) = (&mut self.progress, snapshot.offsets.clone());
        let lost = |what| Err(Interruption::Failed(format!("the source {name:?} {what}; rebuild the view")));
        if progress.positions[side] > end {
            return lost("ends before the rows that the view has read");
        }
        progress.expire(side, floor);
        if progress.last.start[side] < floor {
            let is_unread = progress.last.start[side] == progress.positions[side];
            if !is_unread && saves_state(self.definition.kind) {
                return lost("has expired rows that the view needs");
            }
            progress.positions[side] = progress.positions[side].max(floor);
            if is_unread {
                progress.last.start[side] = floor;
            } else {
                progress.begin_segment(None, progress.view_end);
                progress.expire(side, floor);
            }
        }
        let holes = Holes::of(&snapshot);
        progress.verify(side, &holes, end);
        Ok((snapshot, holes))
    }

    pub(crate) async fn view_snapshot(&mut self) -> Result<StreamSnapshot> {
        Ok(self.task.context.source.snapshot(&self.task.view.served.name).await?)
    }

    /// Fails if a source has left service. It may then have another schema, or be another stream of the same name.
    pub(crate) fn check_sources(&self) -> Result<()> {
        match self.task.context.service.waiters().is_stopping() || self.sources.iter().any(|it| is_stopped(it)) {
            true => Err(Interruption::Retry("a source is out of service".to_owned())),
            false => Ok(()),
        }
    }

    /// Waits for a turn if `rows` are many.
    pub(crate) async fn scan_permit(&mut self, rows: u64) -> Option<OwnedSemaphorePermit> {
        let turn = self.task.context.long_scans.clone().acquire_owned();
        if rows > MAX_TAIL_ROWS { turn.await.ok() } else { None }
    }

    /// Takes a snapshot of each source. This may change the segments.
    pub(crate) async fn snapshots(&mut self) -> Result<Vec<(StreamSnapshot, Holes)>> {
        let mut snapshots = Vec::new();
        for side in 0..self.sources.len() {
            snapshots.push(self.snapshot(side).await?);
        }
        Ok(snapshots)
    }

    /// Reads the consecutive or separate `parts` of `snapshots`.
    pub(crate) async fn read_stored(
        &mut self,
        snapshots: Vec<(StreamSnapshot, Holes)>,
        parts: &[PerSource<Range<i64>>],
    ) -> Result<Reader> {
        let permit = self.scan_permit(parts.iter().flatten().map(|it| it.end.abs_diff(it.start)).sum()).await;
        let mut sides = Vec::new();
        for (side, (snapshot, holes)) in snapshots.into_iter().enumerate() {
            let ranges: Vec<Range<i64>> = parts.iter().map(|part| part[side].clone()).collect();
            let batches = Some(self.plan.scan(side, restrict(snapshot, &ranges)).await?);
            sides.push(Side { batches, rows: None, holes, end: ranges.last().map_or(0, |range| range.end) });
        }
        let positions = [0, 1].map(|side| parts.first().map_or(0, |part| part[side].start));
        Ok(Reader { sides, positions, shift: self.plan.is_strict_join().into(), _permit: permit })
    }

    /// Reads from the positions up to `ends`, if the journal has all those rows and they are few. That also shows that
    /// there has been no erasure, because each erasure takes an offset.
    pub(crate) fn read_tail(&self, ends: PerSource<i64>) -> Result<Option<Reader>> {
        let positions = self.progress.positions;
        let mut sides = Vec::new();
        for (side, source) in self.sources.iter().enumerate() {
            let (mut next, end) = (positions[side], ends[side]);
            let (mut pages, mut bytes) = (Vec::<RowPage>::new(), 0);
            if (1..=MAX_TAIL_ROWS).contains(&end.abs_diff(next)) {
                let (id, from) = (source.journal_id, next);
                let keep = |offset, ts_us, json: &[u8]| {
                    bytes += json.len();
                    if offset != next || bytes > MAX_TAIL_BYTES {
                        return false;
                    }
                    if pages.last().is_none_or(|page| page.row_count() == PAGE_ROWS) {
                        pages.push(RowPage::default());
                    }
                    pages.last_mut().into_iter().for_each(|page| page.push(offset, ts_us, json));
                    next += 1;
                    true
                };
                self.task.context.read_journal(|journal| journal.rows(id, from, end, keep))?;
            }
            if next != end {
                return Ok(None);
            }
            let plan = self.plan.clone();
            let batches = stream::iter(pages).map(move |page| {
                throttle();
                plan.decode(side, &page)
            });
            sides.push(Side { batches: Some(batches.boxed()), rows: None, holes: Holes::default(), end });
        }
        self.check_sources()?;
        Ok(Some(Reader { sides, positions, shift: self.plan.is_strict_join().into(), _permit: None }))
    }
}
