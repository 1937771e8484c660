//! Executes an as-of join. It keeps the last right row of each key, and returns the left rows in their order.

use std::cmp::Ordering;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, RecordBatch, make_comparator, new_null_array};
use arrow::buffer::NullBuffer;
use arrow::compute::{SortOptions, filter_record_batch, nullif};
use datafusion::error::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr_common::datum::apply_cmp;
use futures_util::TryStreamExt as _;

use super::as_of::AsOfSpec;
use super::held_rows::{DEFAULT_ROW, HeldRows, RowPosition};
use super::keys::KeyIds;
use super::operator::{BatchSource, Execution};
use crate::scan::{is_time, ranks};

/// The memory that a join with few keys needs. It is reserved first, since the sorts of its inputs may take all the rest.
const INITIAL_BYTES: usize = 6 << 20;

/// The unmerged part of one input's current batch.
struct Cursor {
    batch: RecordBatch,
    /// The values of the input's expressions.
    values: Vec<ArrayRef>,
    keys: Vec<usize>,
    row: usize,
    /// The number of rows that have a time. The others come last.
    end: usize,
}

pub(super) struct AsOfMerge {
    spec: AsOfSpec,
    execution: Execution,
    left_input: SendableRecordBatchStream,
    /// `None` after its last batch.
    right_input: Option<SendableRecordBatchStream>,
    left: Option<Cursor>,
    /// The cursor, and the index of its batch in `latest`.
    right: Option<(Cursor, usize)>,
    keys: KeyIds,
    /// A slot for each key. The last column is the right operand of the tolerance, if there is one.
    latest: HeldRows,
    /// The right input may have further columns, which only break its ties.
    right_width: usize,
}

impl AsOfMerge {
    pub(super) fn new(spec: AsOfSpec, execution: Execution) -> Result<Self> {
        let left_width = execution.inputs[0].plan.schema().fields().len();
        let right_fields = &execution.schema.fields()[left_width..];
        let mut nulls: Vec<ArrayRef> = right_fields.iter().map(|field| new_null_array(field.data_type(), 1)).collect();
        if spec.tolerance.is_some() {
            let right = &execution.inputs[1];
            nulls.push(new_null_array(&right.exprs[1].data_type(&right.plan.schema())?, 1));
        }
        execution.reservation.try_grow(INITIAL_BYTES).ok();
        Ok(Self {
            left_input: execution.start(0)?,
            right_input: Some(execution.start(1)?),
            left: None,
            right: None,
            keys: KeyIds::default(),
            latest: HeldRows::new(nulls),
            right_width: right_fields.len(),
            spec,
            execution,
        })
    }

    fn first_key(&self) -> usize {
        1 + usize::from(self.spec.tolerance.is_some())
    }

    fn cursor(&mut self, batch: RecordBatch, values: Vec<ArrayRef>) -> Result<Cursor> {
        let keys = self.keys.intern(&values[self.first_key()..], batch.num_rows())?;
        self.latest.slots.resize(self.keys.count(), DEFAULT_ROW);
        let reservation = &self.execution.reservation;
        let needed = self.keys.size_bytes() + 2 * self.latest.size_bytes();
        reservation.try_grow(needed.saturating_sub(reservation.size()))?;
        let end = batch.num_rows() - values[0].logical_null_count();
        Ok(Cursor { batch, values, keys, row: 0, end })
    }

    /// Loads the next right batch, without the rows that match nothing because they lack a time or a key.
    async fn load_right(&mut self) -> Result<()> {
        self.right = None;
        let Some(input) = &mut self.right_input else { return Ok(()) };
        let Some(mut batch) = input.try_next().await? else {
            self.right_input = None;
            return Ok(());
        };
        let mut values = self.execution.inputs[1].evaluate(&batch)?;
        let needed = values[..1].iter().chain(&values[self.first_key()..]);
        let nulls = needed.fold(None, |nulls, array| NullBuffer::union(nulls.as_ref(), array.logical_nulls().as_ref()));
        if let Some(nulls) = nulls.filter(|nulls| nulls.null_count() > 0) {
            batch = filter_record_batch(&batch, &BooleanArray::new(nulls.into_inner(), None))?;
            values = self.execution.inputs[1].evaluate(&batch)?;
        }
        let columns = [&batch.columns()[..self.right_width], &values[1..self.first_key()]].concat();
        let index = self.latest.push(&columns);
        self.right = Some((self.cursor(batch, values)?, index));
        Ok(())
    }

    /// Matches rows of `left` until it or the right batch ends.
    fn merge(&mut self, left: &mut Cursor, matches: &mut Vec<RowPosition>) -> Result<()> {
        let Some((right, batch)) = &mut self.right else {
            matches.extend(left.keys[left.row..left.end].iter().map(|key| self.latest.slots[*key]));
            left.row = left.end;
            return Ok(());
        };
        let is_descending = matches!(self.spec.condition, Operator::Lt | Operator::LtEq);
        let is_strict = matches!(self.spec.condition, Operator::Lt | Operator::Gt);
        let (left_times, right_times) = (left.values[0].clone(), right.values[0].clone());
        let mut merge = Merge { left, right, batch: *batch, latest: &mut self.latest.slots, matches };
        if is_time(left_times.data_type()) {
            let (_, left_ranks, _) = ranks(&left_times, is_descending)?.into_parts();
            let (_, right_ranks, _) = ranks(&right_times, is_descending)?.into_parts();
            match is_strict {
                true => merge.run(|left, right| right_ranks[right] < left_ranks[left]),
                false => merge.run(|left, right| right_ranks[right] <= left_ranks[left]),
            }
        } else {
            let compare = make_comparator(&left_times, &right_times, SortOptions::new(is_descending, false))?;
            let least = if is_strict { Ordering::Greater } else { Ordering::Equal };
            merge.run(|left, right| compare(left, right) >= least);
        }
        Ok(())
    }

    /// Joins the left rows from `start` on with their `matches`.
    fn output(&self, left: &Cursor, start: usize, matches: &[RowPosition]) -> Result<RecordBatch> {
        let mut right = self.latest.gather(matches)?;
        if let Some(tolerance) = self.spec.tolerance {
            null_distant_rows(&mut right, tolerance, left.values[1].slice(start, matches.len()))?;
        }
        let columns = left.batch.columns().iter().map(|column| column.slice(start, matches.len()));
        self.execution.batch(columns.chain(right).collect(), matches.len())
    }
}

/// Removes the last of the `right` columns, and makes the others null where `bounds` and that column fail `tolerance`.
pub(crate) fn null_distant_rows(right: &mut Vec<ArrayRef>, tolerance: Operator, bounds: ArrayRef) -> Result<()> {
    let Some(times) = right.pop() else { return Ok(()) };
    let rows = bounds.len();
    let is_near =
        apply_cmp(tolerance, &ColumnarValue::Array(bounds), &ColumnarValue::Array(times))?.into_array(rows)?;
    let is_near = is_near.as_boolean();
    let is_near = is_near.nulls().map_or_else(|| is_near.values().clone(), |nulls| nulls.inner() & is_near.values());
    let is_far = BooleanArray::new(!&is_near, None);
    *right = right.iter().map(|column| nullif(column, &is_far)).collect::<Result<_, _>>()?;
    Ok(())
}

impl BatchSource for AsOfMerge {
    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        let mut left = match self.left.take() {
            Some(left) => left,
            None => {
                let Some(batch) = self.left_input.try_next().await? else { return Ok(None) };
                let values = self.execution.inputs[0].evaluate(&batch)?;
                self.cursor(batch, values)?
            }
        };
        let start = left.row;
        let mut matches = Vec::with_capacity(left.batch.num_rows() - start);
        while left.row < left.end {
            if self.right_input.is_some() && self.right.as_ref().is_none_or(|(right, _)| right.row == right.end) {
                if self.latest.needs_compaction() {
                    // The matches refer to the batches that a compaction frees.
                    if !matches.is_empty() {
                        let output = self.output(&left, start, &matches);
                        self.left = Some(left);
                        return output.map(Some);
                    }
                    self.latest.compact()?;
                }
                self.load_right().await?;
            }
            self.merge(&mut left, &mut matches)?;
        }
        matches.resize(left.batch.num_rows() - start, DEFAULT_ROW);
        self.output(&left, start, &matches).map(Some)
    }
}

struct Merge<'a> {
    left: &'a mut Cursor,
    right: &'a mut Cursor,
    batch: usize,
    latest: &'a mut [RowPosition],
    matches: &'a mut Vec<RowPosition>,
}

impl Merge<'_> {
    /// `is_candidate` takes a left and a right row, and returns whether their times satisfy the condition.
    fn run(&mut self, is_candidate: impl Fn(usize, usize) -> bool) {
        let mut left = self.left.row;
        let mut right = self.right.row;
        while left < self.left.end && right < self.right.end {
            if is_candidate(left, right) {
                self.latest[self.right.keys[right]] = (self.batch, right);
                right += 1;
            } else {
                self.matches.push(self.latest[self.left.keys[left]]);
                left += 1;
            }
        }
        self.left.row = left;
        self.right.row = right;
    }
}
