//! An as-of join in the order of acceptance. It keeps the last right row of each key.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::NullBuffer;
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use datafusion::common::internal_err;
use datafusion::error::Result;
use datafusion::logical_expr::Operator;
use datafusion::physical_plan::PhysicalExpr;
use streamcast_columnar::TIMESTAMP_COLUMN;

use super::bins::micros;
use super::columns::source_column;
use super::key_table::KeyTable;
use super::shape::refuse;
use super::steps::{batch_of, evaluate_all, physical_all, relaxed};
use crate::series::{SeriesKind, SeriesNode, null_distant_rows};

pub(super) struct Join {
    /// For each side: its stamp, its operand of the tolerance if there is one, and its keys.
    exprs: [Vec<Arc<dyn PhysicalExpr>>; 2],
    is_strict: bool,
    tolerance: Option<Operator>,
    /// The keys, the columns of the result and the operand of the tolerance.
    pub(super) latest: KeyTable,
    right_width: usize,
    schema: SchemaRef,
}

/// Whether a right row must be stamped before the left row. Fails unless the join compares the stamps.
pub(super) fn is_strict(node: &SeriesNode) -> Result<bool> {
    let mut times = node.inputs.iter().map(|input| source_column(&input.exprs[0], &input.plan));
    match &node.kind {
        SeriesKind::AsOfJoin(spec)
            if matches!(spec.condition, Operator::Gt | Operator::GtEq)
                && times.all(|time| time.as_deref() == Some(TIMESTAMP_COLUMN)) =>
        {
            Ok(spec.condition == Operator::Gt)
        }
        _ => refuse(
            "a view joins each row with the row that the broker had at that time, because a later one would change \
             earlier results; write MATCH_CONDITION (l.streamcast_ts >= r.streamcast_ts)",
        ),
    }
}

impl Join {
    pub(super) fn new(node: &SeriesNode) -> Result<Self> {
        let (SeriesKind::AsOfJoin(spec), [left, right]) = (&node.kind, &node.inputs[..]) else {
            return internal_err!("expected an as-of join");
        };
        Ok(Self {
            exprs: [physical_all(&left.exprs, left.plan.schema())?, physical_all(&right.exprs, right.plan.schema())?],
            is_strict: is_strict(node)?,
            tolerance: spec.tolerance,
            latest: KeyTable::new(left.exprs.len() - 1 - usize::from(spec.tolerance.is_some())),
            right_width: node.schema.fields().len() - left.plan.schema().fields().len(),
            schema: relaxed(&node.schema),
        })
    }

    /// Joins the `left` rows. No later right row may match any of them, and every earlier one must be a candidate.
    pub(super) fn push(&mut self, left: &RecordBatch, right: &RecordBatch) -> Result<RecordBatch> {
        let first_key = 1 + usize::from(self.tolerance.is_some());
        let (mut right, mut values) = (right.clone(), evaluate_all(&self.exprs[1], right)?);
        let keys = values[first_key..].iter();
        let nulls = keys.fold(None, |nulls, key| NullBuffer::union(nulls.as_ref(), key.logical_nulls().as_ref()));
        if let Some(nulls) = nulls.filter(|nulls| nulls.null_count() > 0) {
            right = filter_record_batch(&right, &BooleanArray::new(nulls.into_inner(), None))?;
            values = evaluate_all(&self.exprs[1], &right)?;
        }
        let left_values = evaluate_all(&self.exprs[0], left)?;
        let right_ids = self.latest.intern(&values[first_key..], right.num_rows())?;
        let left_ids = self.latest.intern(&left_values[first_key..], left.num_rows())?;
        let columns = [&values[first_key..], &right.columns()[..self.right_width], &values[1..first_key]].concat();
        let batch = self.latest.hold(&columns)?;

        let right_stamps = micros(&values[0])?;
        let mut right_rows = right_ids.into_iter().enumerate().peekable();
        let mut matches = Vec::with_capacity(left.num_rows());
        for (id, stamp) in left_ids.into_iter().zip(&micros(&left_values[0])?) {
            let newest = stamp - i64::from(self.is_strict);
            while let Some((row, id)) = right_rows.next_if(|(row, _)| right_stamps[*row] <= newest) {
                self.latest.assign(id, (batch, row));
            }
            matches.push(self.latest.position(id));
        }
        right_rows.for_each(|(row, id)| self.latest.assign(id, (batch, row)));

        let mut matched: Vec<ArrayRef> = self.latest.gather(&matches)?.split_off(values.len() - first_key);
        if let Some(tolerance) = self.tolerance {
            null_distant_rows(&mut matched, tolerance, left_values[1].clone())?;
        }
        batch_of(&self.schema, [left.columns(), &matched].concat(), left.num_rows())
    }
}
