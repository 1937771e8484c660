//! `sum` of integers, decimals and durations, which fails on overflow. DataFusion's wraps.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use arrow::array::{Array as _, ArrayRef, ArrowNativeTypeOp as _, AsArray as _, BooleanArray, PrimitiveArray};
use arrow::datatypes::{ArrowPrimitiveType, DataType};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{ScalarValue, exec_datafusion_err};
use datafusion::error::{DataFusionError, Result};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion_functions_aggregate_common::aggregate::groups_accumulator::prim_op::PrimitiveGroupsAccumulator;

pub(crate) fn sum_overflow(data_type: &DataType) -> DataFusionError {
    let advice = if data_type.is_integer() { "DECIMAL(38,0) or DOUBLE" } else { "DOUBLE" };
    exec_datafusion_err!("overflow: a sum exceeds {data_type}; cast its argument to {advice}")
}

/// The sum of one group or window frame. Its states have the layout of DataFusion's.
#[derive(Debug)]
pub(super) struct CheckedSum<T: ArrowPrimitiveType> {
    data_type: DataType,
    sum: T::Native,
    count: usize,
    /// For `sum(DISTINCT …)`, how often each value has occurred.
    occurrences: Option<HashMap<T::Native, usize>>,
}

impl<T: ArrowPrimitiveType<Native: Hash + Eq> + std::fmt::Debug> CheckedSum<T> {
    pub(super) fn boxed(data_type: &DataType, is_distinct: bool) -> Box<dyn Accumulator> {
        let occurrences = is_distinct.then(HashMap::new);
        Box::new(Self { data_type: data_type.clone(), sum: T::Native::ZERO, count: 0, occurrences })
    }
}

impl<T: ArrowPrimitiveType<Native: Hash + Eq> + std::fmt::Debug> Accumulator for CheckedSum<T> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let values = values[0].as_primitive::<T>();
        self.count += values.len() - values.null_count();
        let mut values = values.iter().flatten();
        let add = |sum: T::Native, value| sum.add_checked(value).ok();
        let sum = match &mut self.occurrences {
            None => values.try_fold(self.sum, add),
            Some(occurrences) => {
                let is_new = |value: &T::Native| *occurrences.entry(*value).and_modify(|it| *it += 1).or_insert(1) == 1;
                values.filter(is_new).try_fold(self.sum, add)
            }
        };
        self.sum = sum.ok_or_else(|| sum_overflow(&self.data_type))?;
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in values[0].as_primitive::<T>().iter().flatten() {
            self.count -= 1;
            if let Some(Entry::Occupied(mut entry)) = self.occurrences.as_mut().map(|all| all.entry(value)) {
                *entry.get_mut() -= 1;
                if *entry.get() > 0 {
                    continue;
                }
                entry.remove();
            }
            self.sum = self.sum.sub_checked(value).map_err(|_| sum_overflow(&self.data_type))?;
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::new_primitive::<T>((self.count > 0).then_some(self.sum), &self.data_type)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let Some(occurrences) = &self.occurrences else { return Ok(vec![self.evaluate()?]) };
        let values = PrimitiveArray::<T>::from_iter_values(occurrences.keys().copied());
        let values = Arc::new(values.with_data_type(self.data_type.clone()));
        Ok(vec![SingleRowListArrayBuilder::new(values).build_list_scalar()])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        match states[0].as_list_opt::<i32>() {
            Some(lists) => lists.iter().flatten().try_for_each(|values| self.update_batch(&[values])),
            None => self.update_batch(states),
        }
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.occurrences.as_ref().map_or(0, HashMap::capacity) * size_of::<(T::Native, usize)>()
    }
}

/// The sums of many groups.
pub(super) struct CheckedSums {
    inner: Box<dyn GroupsAccumulator>,
    data_type: DataType,
    has_overflowed: Arc<AtomicBool>,
}

impl CheckedSums {
    pub(super) fn boxed<T: ArrowPrimitiveType + Send>(data_type: &DataType) -> Box<dyn GroupsAccumulator> {
        let has_overflowed = Arc::new(AtomicBool::new(false));
        let flag = has_overflowed.clone();
        let add = move |sum: &mut T::Native, value| match sum.add_checked(value) {
            Ok(total) => *sum = total,
            Err(_) => flag.store(true, Relaxed),
        };
        let inner = Box::new(PrimitiveGroupsAccumulator::<T, _>::new(data_type, add));
        Box::new(Self { inner, data_type: data_type.clone(), has_overflowed })
    }

    fn check(&self) -> Result<()> {
        if self.has_overflowed.load(Relaxed) { Err(sum_overflow(&self.data_type)) } else { Ok(()) }
    }
}

impl GroupsAccumulator for CheckedSums {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        group_count: usize,
    ) -> Result<()> {
        self.inner.update_batch(values, groups, filter, group_count)?;
        self.check()
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], group_count: usize) -> Result<()> {
        self.inner.merge_batch(states, groups, group_count)?;
        self.check()
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.inner.evaluate(emit_to)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner.state(emit_to)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.inner.convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}
