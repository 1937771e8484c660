//! Aggregates over the frames of a keyed window.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BinaryArray, Float64Array, Int64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::exec_datafusion_err;
use datafusion::error::Result;
use serde::{Deserialize, Serialize};

use super::window_calls::{KeyedRows, WindowState};
use super::window_plan::{Frame, FrameAggregate};
use crate::sql::functions::{Moments, STATISTICS, SlidingQueue, Summary, narrow, sum_overflow, widen};

pub(super) fn frame_state(aggregate: FrameAggregate, frame: Frame, result: &DataType) -> Box<dyn WindowState> {
    let result = result.clone();
    match aggregate {
        FrameAggregate::Count => state(frame, |frames: &mut Frames<Count>, rows, arguments| {
            let counts = frames.slide(rows, arguments, |_| (), |count| count.0);
            Ok(Arc::new(Int64Array::from(counts)))
        }),
        FrameAggregate::ExactSum => state(frame, move |frames: &mut Frames<ExactSum>, rows, arguments| {
            let values = widen(&arguments[0])?;
            let mut has_overflowed = false;
            let sums = frames.slide(
                rows,
                arguments,
                |row| values[row],
                |sum| {
                    has_overflowed |=
                        sum.has_overflowed || (result == DataType::Int64 && i64::try_from(sum.sum).is_err());
                    sum.has_rows.then_some(sum.sum)
                },
            );
            if has_overflowed { Err(sum_overflow(&result)) } else { narrow(sums.into_iter(), &result) }
        }),
        FrameAggregate::Min | FrameAggregate::Max => {
            state(frame, move |frames: &mut Frames<Greatest>, rows, arguments| {
                let values = widen(&arguments[0])?;
                let sign = if aggregate == FrameAggregate::Min { -1 } else { 1 };
                let finish = |greatest: Greatest| (greatest.0 > i128::MIN).then(|| sign * greatest.0);
                narrow(frames.slide(rows, arguments, |row| sign * values[row], finish).into_iter(), &result)
            })
        }
        FrameAggregate::Statistic(index) => match STATISTICS[index] {
            (name @ ("sum" | "avg"), _) => state(frame, move |frames: &mut Frames<DoubleSum>, rows, arguments| {
                let values = arguments[0].as_primitive::<Float64Type>().values();
                let is_mean = name == "avg";
                let finish = |it: DoubleSum| (it.count > 0.0).then(|| if is_mean { it.sum / it.count } else { it.sum });
                Ok(Arc::new(Float64Array::from(frames.slide(rows, arguments, |row| values[row], finish))))
            }),
            (_, statistic) => state(frame, move |frames: &mut Frames<Moments>, rows, arguments| {
                let y = arguments[0].as_primitive::<Float64Type>().values();
                let x = arguments.get(1).map_or(y, |x| x.as_primitive::<Float64Type>().values());
                let results =
                    frames.slide(rows, arguments, |row| (y[row], x[row]), |moments| moments.evaluate(statistic));
                Ok(Arc::new(Float64Array::from(results)))
            }),
        },
    }
}

fn state<S: Summary>(
    frame: Frame,
    compute: impl Fn(&mut Frames<S>, &KeyedRows<'_>, &[ArrayRef]) -> Result<ArrayRef> + Send + Sync + 'static,
) -> Box<dyn WindowState> {
    Box::new(FrameState { frames: Frames { frame, keys: Vec::new(), held_rows: 0 }, compute })
}

struct FrameState<S: Summary, F> {
    frames: Frames<S>,
    compute: F,
}

impl<S: Summary, F> WindowState for FrameState<S, F>
where
    F: Fn(&mut Frames<S>, &KeyedRows<'_>, &[ArrayRef]) -> Result<ArrayRef> + Send + Sync,
{
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef> {
        (self.compute)(&mut self.frames, rows, arguments)
    }

    fn size_bytes(&self) -> usize {
        let row_bytes = size_of::<i64>() + size_of::<S>() + size_of::<S::Value>();
        self.frames.keys.capacity() * size_of::<KeyFrame<S>>() + 2 * self.frames.held_rows * row_bytes
    }

    fn save(&self) -> Result<ArrayRef> {
        let frames = self.frames.keys.iter().map(|frame| postcard::to_vec(frame).map(Some));
        Ok(Arc::new(frames.collect::<Result<BinaryArray, _>>().map_err(|error| exec_datafusion_err!("{error:?}"))?))
    }

    fn load(&mut self, saved: &ArrayRef) -> Result<()> {
        let frames = saved.as_binary::<i32>().iter().flatten().map(postcard::from_bytes_exact);
        self.frames.keys = frames.collect::<Result<_, _>>().map_err(|error| exec_datafusion_err!("{error:?}"))?;
        self.frames.held_rows = self.frames.keys.iter().map(|frame| frame.positions.len()).sum();
        Ok(())
    }
}

/// The current frame of each key.
struct Frames<S: Summary> {
    frame: Frame,
    keys: Vec<KeyFrame<S>>,
    held_rows: usize,
}

/// Views store this, and the summaries in it, so their fields are part of the storage format.
#[derive(Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct KeyFrame<S: Summary> {
    values: SlidingQueue<S>,
    /// The rank or the row number of each value.
    positions: VecDeque<i64>,
    /// The position of the key's last row.
    position: i64,
    /// In place of `values`, if the frame has no start.
    total: S,
}

impl<S: Summary> Frames<S> {
    /// Moves the frames over a batch, and returns the result of `finish` for the frame of each row. Rows with a null
    /// among `arguments` are in no frame.
    fn slide<T>(
        &mut self,
        rows: &KeyedRows<'_>,
        arguments: &[ArrayRef],
        value: impl Fn(usize) -> S::Value,
        mut finish: impl FnMut(S) -> T,
    ) -> Vec<T> {
        self.keys.resize_with(rows.key_count, KeyFrame::default);
        let nulls = arguments
            .iter()
            .fold(None, |nulls, array| NullBuffer::union(nulls.as_ref(), array.logical_nulls().as_ref()));
        let Frame { is_range, extent } = self.frame;
        let mut results = Vec::with_capacity(rows.keys.len());
        for peers in rows.ranks.chunk_by(|left, right| is_range && left == right) {
            let peers = results.len()..results.len() + peers.len();
            for row in peers.clone() {
                let frame = &mut self.keys[rows.keys[row]];
                frame.position = if is_range { rows.ranks[row] } else { frame.position + 1 };
                if nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
                    continue;
                }
                if extent.is_some() {
                    frame.values.push(value(row));
                    frame.positions.push_back(frame.position);
                    self.held_rows += 1;
                } else {
                    frame.total = frame.total.merge(S::of(value(row)));
                }
            }
            for key in &rows.keys[peers] {
                let frame = &mut self.keys[*key];
                let Some(extent) = extent else {
                    results.push(finish(frame.total));
                    continue;
                };
                let start = frame.position.saturating_sub(extent);
                while frame.positions.pop_front_if(|position| *position < start).is_some() {
                    frame.values.pop();
                    self.held_rows -= 1;
                }
                results.push(finish(frame.values.summary()));
            }
        }
        results
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Count(i64);

impl Summary for Count {
    type Value = ();

    fn of((): ()) -> Self {
        Self(1)
    }

    fn merge(self, later: Self) -> Self {
        Self(self.0 + later.0)
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct ExactSum {
    sum: i128,
    has_rows: bool,
    has_overflowed: bool,
}

impl Summary for ExactSum {
    type Value = i128;

    fn of(sum: i128) -> Self {
        Self { sum, has_rows: true, has_overflowed: false }
    }

    fn merge(self, later: Self) -> Self {
        let (sum, overflows) = self.sum.overflowing_add(later.sum);
        Self {
            sum,
            has_rows: self.has_rows | later.has_rows,
            has_overflowed: overflows | self.has_overflowed | later.has_overflowed,
        }
    }
}

/// No widened value is `i128::MIN`, so that stands for none.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Greatest(i128);

impl Default for Greatest {
    fn default() -> Self {
        Self(i128::MIN)
    }
}

impl Summary for Greatest {
    type Value = i128;

    fn of(value: i128) -> Self {
        Self(value)
    }

    fn merge(self, later: Self) -> Self {
        Self(self.0.max(later.0))
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct DoubleSum {
    count: f64,
    sum: f64,
}

impl Summary for DoubleSum {
    type Value = f64;

    fn of(sum: f64) -> Self {
        Self { count: 1.0, sum }
    }

    fn merge(self, later: Self) -> Self {
        Self { count: self.count + later.count, sum: self.sum + later.sum }
    }
}
