//! Executes an aggregation by key. With a time bin, it needs only the groups of the current bin, and finds them without hashing the bin.

use std::collections::VecDeque;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::{SortColumn, SortOptions, concat, lexsort_to_indices, take, take_arrays};
use datafusion::error::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use futures_util::TryStreamExt as _;

use super::aggregate_plan::AggregateSpec;
use super::fallback::{KeyedOperator, total_ranks};
use super::held_rows::detach;
use super::keys::KeyIds;
use super::operator::Execution;

/// Between two bins, the keys are forgotten if there are more than this many.
const MAX_KEPT_KEYS: usize = 1 << 16;

pub(super) struct KeyedAggregate {
    spec: AggregateSpec,
    input: Option<SendableRecordBatchStream>,
    keys: KeyIds,
    accumulators: Vec<Box<dyn GroupsAccumulator>>,
    /// For each key, the number of groups up to and including its newest one.
    slots: Vec<usize>,
    /// For each group, the first group of its bin, and its key.
    groups: Vec<(usize, usize)>,
    /// The values of each group key, in several parts, and their size.
    group_values: Vec<Vec<ArrayRef>>,
    group_bytes: usize,
    /// The rank of the current bin, and its first group.
    bin: Option<(i64, usize)>,
    ready: VecDeque<RecordBatch>,
    /// The last bin that has been ready, and the last that has been returned.
    ready_rank: Option<i64>,
    returned_rank: Option<i64>,
}

impl KeyedAggregate {
    pub(super) fn new(spec: &AggregateSpec, execution: &Execution) -> Result<Self> {
        let input = &execution.inputs[0];
        let mut exprs = &input.exprs[spec.group_count..];
        let mut accumulators = Vec::new();
        for (call, result) in spec.calls.iter().zip(&execution.schema.fields()[spec.group_count..]) {
            let builder = AggregateExprBuilder::new(call.function.clone(), exprs[..call.argument_count].to_vec());
            let builder =
                builder.schema(input.plan.schema()).alias(result.name()).with_ignore_nulls(call.ignores_nulls);
            let function = builder.build()?;
            accumulators.push(match function.groups_accumulator_supported() {
                true => function.create_groups_accumulator()?,
                false => Box::new(GroupsAccumulatorAdapter::new(move || function.create_accumulator())),
            });
            exprs = &exprs[call.argument_count + usize::from(call.has_filter)..];
        }
        Ok(Self {
            spec: spec.clone(),
            input: Some(execution.start(0)?),
            keys: KeyIds::default(),
            accumulators,
            slots: Vec::new(),
            groups: Vec::new(),
            group_values: vec![Vec::new(); spec.group_count],
            group_bytes: 0,
            bin: None,
            ready: VecDeque::new(),
            ready_rank: None,
            returned_rank: None,
        })
    }

    /// Adds a batch, and finishes the bins before its last one.
    fn push(&mut self, batch: &RecordBatch, execution: &Execution) -> Result<()> {
        let values = execution.inputs[0].evaluate(batch)?;
        let ranks = match self.spec.bin {
            Some(bin) => total_ranks(&values[bin], false)?,
            None => vec![0; batch.num_rows()].into(),
        };
        let Some(&last) = ranks.last() else { return Ok(()) };
        let split = ranks.partition_point(|rank| *rank < last);
        let slice = |start, end: usize| values.iter().map(|array| array.slice(start, end - start)).collect::<Vec<_>>();
        self.add(&slice(0, split), &ranks[..split])?;
        if self.bin.is_some_and(|(rank, _)| rank != last) {
            self.finish(execution)?;
        }
        self.add(&slice(split, ranks.len()), &ranks[split..])
    }

    fn add(&mut self, values: &[ArrayRef], ranks: &[i64]) -> Result<()> {
        let Some(&first_rank) = ranks.first() else { return Ok(()) };
        let keys: Vec<ArrayRef> = self.spec.other_keys().map(|key| values[key].clone()).collect();
        let mut numbers = self.keys.intern(&keys, ranks.len())?;
        self.slots.resize(self.keys.count(), 0);
        let (mut current_rank, mut first_group) = self.bin.unwrap_or((first_rank, 0));
        let mut first_rows = Vec::new();
        for (row, (number, rank)) in numbers.iter_mut().zip(ranks).enumerate() {
            if *rank != current_rank {
                (current_rank, first_group) = (*rank, self.groups.len());
            }
            let slot = &mut self.slots[*number];
            if *slot <= first_group {
                self.groups.push((first_group, *number));
                first_rows.push(row as u32);
                *slot = self.groups.len();
            }
            *number = *slot - 1;
        }
        self.bin = Some((current_rank, first_group));

        let (keys, mut arguments) = values.split_at(self.spec.group_count);
        if !first_rows.is_empty() {
            let first_rows = UInt32Array::from(first_rows);
            for (parts, key) in self.group_values.iter_mut().zip(keys) {
                let part = detach(take(key, &first_rows, None)?);
                self.group_bytes += part.get_array_memory_size();
                parts.push(part);
            }
        }
        for (accumulator, call) in self.accumulators.iter_mut().zip(&self.spec.calls) {
            let own = arguments.split_off(..call.argument_count).unwrap_or_default();
            let filter = if call.has_filter { arguments.split_off_first() } else { None };
            accumulator.update_batch(own, &numbers, filter.map(|filter| filter.as_boolean()), self.groups.len())?;
        }
        Ok(())
    }

    /// Moves all groups to the ready batches.
    fn finish(&mut self, execution: &Execution) -> Result<()> {
        let Some((rank, _)) = self.bin.take() else { return Ok(()) };
        let mut columns = Vec::new();
        for parts in &mut self.group_values {
            columns.push(concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>())?);
            parts.clear();
        }
        for accumulator in &mut self.accumulators {
            columns.push(accumulator.evaluate(EmitTo::All)?);
        }
        self.groups.iter().for_each(|(_, key)| self.slots[*key] = 0);
        if self.spec.sort_columns().len() > 1 {
            columns = take_arrays(&columns, &self.order_by_key(&columns)?, None)?;
        }
        let groups = execution.batch(columns, self.groups.len())?;
        let size = execution.context.session_config().batch_size();
        let starts = (0..groups.num_rows()).step_by(size);
        self.ready.extend(starts.map(|start| groups.slice(start, size.min(groups.num_rows() - start))));
        self.ready_rank = self.spec.bin.map(|_| rank);
        self.groups.clear();
        self.group_bytes = 0;
        if self.keys.count() > MAX_KEPT_KEYS {
            (self.keys, self.slots) = Default::default();
        }
        Ok(())
    }

    /// Returns the groups in the order of their bins and keys. Only one group of each key is compared by its values.
    /// The slots must be zero, and are so again afterwards.
    fn order_by_key(&mut self, columns: &[ArrayRef]) -> Result<UInt32Array> {
        let is_first = |group: &usize| std::mem::replace(&mut self.slots[self.groups[*group].1], 1) == 0;
        let distinct: UInt32Array = (0..self.groups.len()).filter(is_first).map(|group| group as u32).collect();
        let options = Some(SortOptions::new(false, false));
        let keys =
            self.spec.other_keys().map(|key| Ok(SortColumn { values: take(&columns[key], &distinct, None)?, options }));
        for (rank, index) in lexsort_to_indices(&keys.collect::<Result<Vec<_>>>()?, None)?.values().iter().enumerate() {
            self.slots[self.groups[distinct.value(*index as usize) as usize].1] = rank;
        }
        let sort_key =
            |(group, (_, key)): (usize, &(usize, usize))| (self.slots[*key] as u64) << u32::BITS | group as u64;
        let mut order: Vec<u64> = self.groups.iter().enumerate().map(sort_key).collect();
        for bin in self.groups.chunk_by(|left, right| left.0 == right.0) {
            order[bin[0].0..][..bin.len()].sort_unstable();
        }
        self.groups.iter().for_each(|(_, key)| self.slots[*key] = 0);
        Ok(UInt32Array::from_iter_values(order.into_iter().map(|key| key as u32)))
    }

    /// Includes the copies that [`Self::finish`] makes.
    fn size_bytes(&self) -> usize {
        let accumulators: usize = self.accumulators.iter().map(|accumulator| accumulator.size()).sum();
        let groups = self.groups.capacity() * size_of::<(usize, usize)>() + self.group_bytes;
        2 * (accumulators + groups) + self.keys.size_bytes() + self.slots.capacity() * size_of::<usize>()
    }
}

impl KeyedOperator for KeyedAggregate {
    async fn next_batch(&mut self, execution: &Execution) -> Result<Option<RecordBatch>> {
        while self.ready.is_empty()
            && let size_bytes = self.size_bytes()
            && let Some(input) = &mut self.input
        {
            execution.reservation.try_resize(size_bytes)?;
            match input.try_next().await? {
                Some(batch) => self.push(&batch, execution)?,
                None => {
                    self.input = None;
                    self.finish(execution)?;
                }
            }
        }
        self.returned_rank = self.ready_rank;
        Ok(self.ready.pop_front())
    }

    fn returned_rank(&self) -> Option<i64> {
        self.returned_rank
    }
}
