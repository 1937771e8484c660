//! Executes gap filling. It holds the groups that have rows, and produces every bucket of every key from them.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, Float64Array, Int64Array, RecordBatch, RecordBatchOptions, UInt32Array,
};
use arrow::compute::{cast, concat_batches, take};
use arrow::datatypes::{DataType, Float64Type, IntervalMonthDayNano, Schema, TimeUnit};
use chrono::{DateTime, Months};
use datafusion::common::{ScalarValue, exec_datafusion_err, exec_err};
use datafusion::error::Result;
use datafusion::logical_expr::Operator;
use futures_util::TryStreamExt as _;

use super::gap_fill::{FillMethod, GapFillSpec};
use super::keys::KeyIds;
use super::operator::{BatchSource, Execution};
use crate::sandbox::expanded_bytes;
use crate::scan::ranks;
use crate::sql::functions::{bucket_of, nanos_per};

pub(super) struct GapFiller {
    spec: GapFillSpec,
    execution: Execution,
    groups: Option<Groups>,
}

/// The input, and the position of the output in it.
struct Groups {
    rows: RecordBatch,
    buckets: Int64Array,
    /// The rows that have a bucket, by key and then by bucket.
    order: Vec<u32>,
    /// The part of `order` of each key that has not been finished, last first.
    keys: Vec<Range<usize>>,
    fills: Vec<FilledValues>,
    grid: Grid,
    /// The next bucket of the current key, and the first position in `order` that is not before it.
    bucket: i64,
    position: usize,
}

/// The buckets of the output, in the unit of their type.
struct Grid {
    first: i64,
    last: i64,
    width: IntervalMonthDayNano,
    nanos_per_unit: i128,
}

struct FilledValues {
    method: FillMethod,
    values: ArrayRef,
    /// For each position in `order`, the nearest position with a value: at or before it, and at or after it.
    before: Vec<Option<u32>>,
    after: Vec<Option<u32>>,
}

/// An output row.
struct Slot {
    bucket: i64,
    /// The positions in `order` of its key, and the first of them that is not before the bucket.
    key: Range<usize>,
    position: usize,
    /// The input row of this key and bucket.
    row: Option<u32>,
}

impl GapFiller {
    pub(super) fn new(spec: GapFillSpec, execution: Execution) -> Self {
        Self { spec, execution, groups: None }
    }

    async fn collect(&mut self) -> Result<RecordBatch> {
        let mut input = self.execution.start(0)?;
        let mut batches = Vec::new();
        while let Some(batch) = input.try_next().await? {
            let bytes: usize = batch.columns().iter().map(|column| expanded_bytes(column)).sum();
            self.execution.reservation.try_grow(2 * bytes + batch.num_rows() * 32 * (1 + self.spec.fills.len()))?;
            batches.push(batch);
        }
        Ok(concat_batches(&input.schema(), &batches)?)
    }

    fn arrange(&self, rows: RecordBatch) -> Result<Groups> {
        let buckets = ranks(rows.column(self.spec.bucket), false)?;
        let mut key_columns = rows.columns()[..self.spec.group_count].to_vec();
        key_columns.remove(self.spec.bucket);
        let ids = KeyIds::default().intern(&key_columns, rows.num_rows())?;
        let mut order: Vec<u32> = (0..rows.num_rows() as u32).filter(|row| buckets.is_valid(*row as usize)).collect();
        order.sort_unstable_by_key(|row| (ids[*row as usize], buckets.value(*row as usize)));
        let mut keys = Vec::new();
        for rows in order.chunk_by(|left, right| ids[*left as usize] == ids[*right as usize]) {
            let start = keys.last().map_or(0, |key: &Range<usize>| key.end);
            keys.push(start..start + rows.len());
        }
        if key_columns.is_empty() && keys.is_empty() {
            keys.push(0..0);
        }
        keys.reverse();

        let values = &self.execution.inputs[0].exprs[1 + self.spec.bounds.len()..];
        let mut fills = Vec::new();
        for ((method, _), value) in self.spec.fills.iter().zip(values) {
            fills.push(FilledValues::new(*method, value.evaluate(&rows)?.into_array(rows.num_rows())?, &order));
        }
        let grid = self.grid(&rows, &buckets)?;
        if grid.first > grid.last {
            keys.clear();
        }
        Ok(Groups { rows, buckets, order, keys, fills, bucket: grid.first, grid, position: 0 })
    }

    /// Returns the buckets within the bounds. Where there is no bound, they reach as far as the rows of any key.
    fn grid(&self, rows: &RecordBatch, buckets: &Int64Array) -> Result<Grid> {
        let one_row = RecordBatchOptions::new().with_row_count(Some(1));
        let no_columns = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &one_row)?;
        let constant = |index: usize| {
            let value = self.execution.inputs[0].exprs[index].evaluate(&no_columns)?.into_array(1)?;
            ScalarValue::try_from_array(&value, 0)
        };
        let (ScalarValue::IntervalMonthDayNano(Some(width)), DataType::Timestamp(unit, _)) =
            (constant(0)?, rows.column(self.spec.bucket).data_type())
        else {
            return exec_err!("the width of a bucket must not be null");
        };
        let mut start = None;
        let mut end = None;
        for (index, comparison) in self.spec.bounds.iter().enumerate() {
            let bound = constant(1 + index)?;
            let DataType::Timestamp(bound_unit, _) = bound.data_type() else { continue };
            let ScalarValue::Int64(Some(time)) = bound.cast_to(&DataType::Int64)? else { continue };
            let nanos = i128::from(time) * nanos_per(bound_unit);
            match comparison {
                Operator::Gt | Operator::GtEq => start = start.max(Some(nanos)),
                _ => end = end.into_iter().chain([nanos - i128::from(*comparison == Operator::Lt)]).min(),
            }
        }
        let bucket = |nanos: Option<i128>| nanos.map(|nanos| bucket_of(nanos, width, *unit)).transpose();
        Ok(Grid {
            first: bucket(start)?.or(arrow::compute::min(buckets)).unwrap_or(i64::MAX),
            last: bucket(end)?.or(arrow::compute::max(buckets)).unwrap_or(i64::MIN),
            width,
            nanos_per_unit: nanos_per(*unit),
        })
    }

    fn output(&self, groups: &Groups, slots: &[Slot]) -> Result<RecordBatch> {
        let rows: UInt32Array = slots.iter().map(|slot| slot.row).collect();
        let key_rows: UInt32Array = slots.iter().map(|slot| groups.order.get(slot.key.start).copied()).collect();
        let mut columns = Vec::new();
        for (index, column) in groups.rows.columns().iter().enumerate() {
            columns.push(if index == self.spec.bucket {
                cast(&Int64Array::from_iter_values(slots.iter().map(|slot| slot.bucket)), column.data_type())?
            } else {
                take(column, if index < self.spec.group_count { &key_rows } else { &rows }, None)?
            });
        }
        for fill in &groups.fills {
            columns.push(fill.fill(groups, slots)?);
        }
        self.execution.batch(columns, slots.len())
    }
}

impl BatchSource for GapFiller {
    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        let mut groups = match self.groups.take() {
            Some(groups) => groups,
            None => {
                let rows = self.collect().await?;
                self.arrange(rows)?
            }
        };
        let mut slots = Vec::new();
        while slots.len() < self.execution.context.session_config().batch_size()
            && let Some(slot) = groups.next_slot()?
        {
            slots.push(slot);
        }
        let output = (!slots.is_empty()).then(|| self.output(&groups, &slots));
        self.groups = Some(groups);
        output.transpose()
    }
}

impl Groups {
    fn bucket_at(&self, position: usize) -> i64 {
        self.buckets.value(self.order[position] as usize)
    }

    fn next_slot(&mut self) -> Result<Option<Slot>> {
        let Some(key) = self.keys.last().cloned() else { return Ok(None) };
        while self.position < key.end && self.bucket_at(self.position) < self.bucket {
            self.position += 1;
        }
        let has_row = self.position < key.end && self.bucket_at(self.position) == self.bucket;
        let row = has_row.then(|| self.order[self.position]);
        let slot = Slot { bucket: self.bucket, key, position: self.position, row };
        if self.bucket < self.grid.last {
            self.bucket =
                self.grid.after(self.bucket).ok_or_else(|| exec_datafusion_err!("a bucket is out of range"))?;
        } else {
            self.keys.pop();
            self.bucket = self.grid.first;
            self.position = slot.key.end;
        }
        Ok(Some(slot))
    }
}

impl Grid {
    fn after(&self, bucket: i64) -> Option<i64> {
        let per_second = (nanos_per(TimeUnit::Second) / self.nanos_per_unit) as i64;
        if self.width.months > 0 {
            let start = DateTime::from_timestamp(bucket / per_second, 0)?;
            return start
                .checked_add_months(Months::new(self.width.months as u32))?
                .timestamp()
                .checked_mul(per_second);
        }
        let days = i64::from(self.width.days).checked_mul(86_400 * per_second)?;
        bucket.checked_add(days)?.checked_add(self.width.nanoseconds / self.nanos_per_unit as i64)
    }
}

impl FilledValues {
    fn new(method: FillMethod, values: ArrayRef, order: &[u32]) -> Self {
        let nulls = values.logical_nulls();
        let nearest = |last: &mut Option<u32>, position: usize| {
            if nulls.as_ref().is_none_or(|nulls| nulls.is_valid(order[position] as usize)) {
                *last = Some(position as u32);
            }
            Some(*last)
        };
        let before = (0..order.len()).scan(None, nearest).collect();
        let mut after: Vec<_> = (0..order.len()).rev().scan(None, nearest).collect();
        after.reverse();
        Self { method, values, before, after }
    }

    fn fill(&self, groups: &Groups, slots: &[Slot]) -> Result<ArrayRef> {
        let within = |slot: &Slot, found: &Option<u32>| found.map(|it| it as usize).filter(|it| slot.key.contains(it));
        let before = |slot: &Slot| {
            let position = if slot.row.is_some() { slot.position } else { slot.position.checked_sub(1)? };
            within(slot, &self.before[position])
        };
        if self.method == FillMethod::Previous {
            let rows: UInt32Array =
                slots.iter().map(|slot| before(slot).map(|position| groups.order[position])).collect();
            return Ok(take(&self.values, &rows, None)?);
        }
        let values = self.values.as_primitive::<Float64Type>();
        let point = |position: usize| (groups.bucket_at(position), values.value(groups.order[position] as usize));
        let interpolate = |slot: &Slot| {
            let (start, first) = point(before(slot)?);
            if start == slot.bucket {
                return Some(first);
            }
            let (end, last) = point(within(slot, self.after.get(slot.position)?)?);
            Some(first + (last - first) * (slot.bucket.abs_diff(start) as f64 / end.abs_diff(start) as f64))
        };
        Ok(Arc::new(slots.iter().map(interpolate).collect::<Float64Array>()))
    }
}
