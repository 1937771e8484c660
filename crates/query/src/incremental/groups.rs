//! Aggregates by key. A batch costs time for the groups that it touches, whatever the number of the others.
//!
//! The partial results of all groups are rows of a [`KeyTable`]. Accumulators exist only for the length of a call.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::take_arrays;
use arrow::datatypes::SchemaRef;
use datafusion::error::Result;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Aggregate, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::{AggregateFunctionExpr, LoweredAggregateBuilder};
use datafusion::physical_plan::PhysicalExpr;

use super::key_table::KeyTable;
use super::shape::refuse;
use super::steps::{batch_of, evaluate, evaluate_all, physical_all, relaxed};

struct Call {
    function: Arc<AggregateFunctionExpr>,
    /// The arguments, and then the keys of the call's `ORDER BY`.
    arguments: Vec<Arc<dyn PhysicalExpr>>,
    filter: Option<Arc<dyn PhysicalExpr>>,
    /// Number of columns of a partial result.
    width: usize,
}

impl Call {
    /// Returns an accumulator in which the group `groups[i]` has the partial result in row `i` of `partial`.
    fn resume(&self, partial: &[ArrayRef], groups: &[usize], count: usize) -> Result<Box<dyn GroupsAccumulator>> {
        let function = self.function.clone();
        let mut accumulator = match function.groups_accumulator_supported() {
            true => function.create_groups_accumulator()?,
            false => Box::new(GroupsAccumulatorAdapter::new(move || function.create_accumulator())),
        };
        if !groups.is_empty() {
            accumulator.merge_batch(partial, groups, count)?;
        }
        Ok(accumulator)
    }
}

pub(super) struct Groups {
    keys: Vec<Arc<dyn PhysicalExpr>>,
    calls: Vec<Call>,
    schema: SchemaRef,
    pub(super) table: KeyTable,
    /// For each group, one more than its position among those of the current batch, or else 0.
    positions: Vec<usize>,
}

impl Groups {
    pub(super) fn new(aggregate: &Aggregate) -> Result<Self> {
        let input = aggregate.input.schema();
        let (props, context) = (ExecutionProps::new(), PhysicalPlanningContext::default());
        let mut calls = Vec::new();
        for expr in &aggregate.aggr_expr {
            let call = LoweredAggregateBuilder::new(expr, input, input.as_arrow(), &props, &context).build()?;
            let function = call.aggregate;
            if function.order_sensitivity().hard_requires() {
                return refuse(format!("{} needs its rows sorted; use array_agg with an index", function.fun().name()));
            }
            let order = function.order_bys().iter().map(|key| key.expr.clone());
            let arguments = function.expressions().into_iter().chain(order).collect();
            let width = function.state_fields()?.len();
            calls.push(Call { function, arguments, filter: call.filter, width });
        }
        let keys = physical_all(&aggregate.group_expr, input)?;
        let (table, schema) = (KeyTable::new(keys.len()), relaxed(&aggregate.schema));
        Ok(Self { keys, calls, schema, table, positions: Vec::new() })
    }

    pub(super) fn keys_of(&self, batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
        evaluate_all(&self.keys, batch)
    }

    /// Adds the rows of `batch`, whose keys are `keys`, and returns the groups that they belong to. Without keys, the
    /// only group exists after any call.
    pub(super) fn update(&mut self, batch: &RecordBatch, keys: &[ArrayRef]) -> Result<Vec<usize>> {
        let (mut touched, mut first_rows) = (Vec::new(), Vec::new());
        if batch.num_rows() == 0 {
            if !keys.is_empty() || self.table.contains(0) {
                return Ok(touched);
            }
            touched.push(0);
        }
        let mut groups = self.table.intern(keys, batch.num_rows())?;
        self.positions.resize(self.table.capacity(), 0);
        for (row, group) in (0_u32..).zip(&mut groups) {
            let position = &mut self.positions[*group];
            if *position == 0 {
                touched.push(*group);
                first_rows.push(row);
                *position = touched.len();
            }
            *group = *position - 1;
        }
        touched.iter().for_each(|id| self.positions[*id] = 0);

        let known = touched.iter().enumerate().filter(|(_, id)| self.table.contains(**id));
        let (resumed, resumed_ids): (Vec<usize>, Vec<usize>) = known.map(|(position, id)| (position, *id)).unzip();
        let stored = if resumed.is_empty() { Vec::new() } else { self.table.get(&resumed_ids)? };
        let mut partial = stored.get(keys.len()..).unwrap_or_default();
        let mut columns = take_arrays(keys, &UInt32Array::from(first_rows), None)?;
        for call in &self.calls {
            let own = partial.split_off(..call.width).unwrap_or_default();
            let mut accumulator = call.resume(own, &resumed, touched.len())?;
            let filter = call.filter.as_ref().map(|filter| evaluate(filter, batch)).transpose()?;
            let filter = filter.as_ref().map(|filter| filter.as_boolean());
            // An argument could fail on the rows that the filter removes.
            let arguments = call.arguments.iter().map(|argument| match filter {
                Some(filter) => argument.evaluate_selection(batch, filter)?.into_array(batch.num_rows()),
                None => evaluate(argument, batch),
            });
            accumulator.update_batch(&arguments.collect::<Result<Vec<_>>>()?, &groups, filter, touched.len())?;
            columns.extend(accumulator.state(EmitTo::All)?);
        }
        self.table.put(&touched, &columns)?;
        Ok(touched)
    }

    /// Returns the keys and the results of the groups `ids`.
    pub(super) fn evaluate(&self, ids: &[usize]) -> Result<RecordBatch> {
        if ids.is_empty() {
            return Ok(RecordBatch::new_empty(self.schema.clone()));
        }
        let stored = self.table.get(ids)?;
        let (keys, mut partial) = stored.split_at(self.keys.len());
        let groups: Vec<usize> = (0..ids.len()).collect();
        let mut columns = keys.to_vec();
        for call in &self.calls {
            let own = partial.split_off(..call.width).unwrap_or_default();
            columns.push(call.resume(own, &groups, ids.len())?.evaluate(EmitTo::All)?);
        }
        batch_of(&self.schema, columns, ids.len())
    }

    /// Removes all groups but `kept`, and returns the new numbers of those.
    pub(super) fn retain(&mut self, kept: &[usize]) -> Result<Vec<usize>> {
        let columns = if kept.is_empty() { Vec::new() } else { self.table.get(kept)? };
        self.table.load(&columns, kept.len())
    }
}
