//! `first_value` and `last_value` of numbers and times, by one or two keys that are numbers or times.
//!
//! DataFusion compares the keys of each row as dynamically typed values, which dominates the time of a query for bars.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Decimal128Array};
use arrow::buffer::ScalarBuffer;
use arrow::datatypes::{DataType, Decimal128Type, DecimalType as _, Field, FieldRef};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::expr::{AggregateFunction, NullTreatment};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDFImpl, EmitTo, Expr, ExprSchemable as _, GroupsAccumulator, LogicalPlan, Signature,
    Volatility,
};

use super::wide::{can_widen, narrow, widen};

/// The first key of a group without rows, and the value of a null. No widened value is this low.
const NONE: i128 = i128::MIN;

/// Replaces the calls in an optimized plan whose ties have been broken.
pub(crate) fn use_fast_picks(plan: LogicalPlan) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|mut node| {
        let LogicalPlan::Aggregate(aggregate) = &mut node else { return Ok(Transformed::no(node)) };
        for expr in &mut aggregate.aggr_expr {
            if let Expr::AggregateFunction(call) = expr.clone().unalias_nested().data
                && let Some(pick) = as_pick(call, aggregate.input.schema())
            {
                let (qualifier, name) = expr.qualified_name();
                *expr = Expr::AggregateFunction(pick).alias_qualified(qualifier, name);
            }
        }
        Ok(Transformed::yes(node))
    })?;
    Ok(rewritten.data)
}

fn as_pick(mut call: AggregateFunction, schema: &DFSchema) -> Option<AggregateFunction> {
    let is_first = call.func.name() == "first_value";
    let params = &mut call.params;
    if !(is_first || call.func.name() == "last_value") || params.distinct || !(1..=2).contains(&params.order_by.len()) {
        return None;
    }
    let keys = params
        .order_by
        .iter()
        .map(|key| KeyOrder { prefers_low: key.asc == is_first, prefers_null: key.nulls_first == is_first });
    let pick = Pick {
        keys: keys.collect(),
        ignores_nulls: params.null_treatment.take() == Some(NullTreatment::IgnoreNulls),
        is_first,
        signature: Signature::variadic_any(Volatility::Immutable),
    };
    params.args.extend(params.order_by.drain(..).map(|key| key.expr));
    call.func = Arc::new(pick.into());
    params.args.iter().all(|argument| argument.get_type(schema).is_ok_and(|it| can_widen(&it))).then_some(call)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct KeyOrder {
    prefers_low: bool,
    prefers_null: bool,
}

/// The arguments are the value and the keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Pick {
    keys: Vec<KeyOrder>,
    ignores_nulls: bool,
    /// Whether the earlier of two rows with equal keys is picked.
    is_first: bool,
    signature: Signature,
}

impl AggregateUDFImpl for Pick {
    fn name(&self) -> &str {
        if self.is_first { "first" } else { "last" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn state_fields(&self, call: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        let field = |part| Arc::new(Field::new(format!("{}[{part}]", call.name), Decimal128Type::DEFAULT_TYPE, true));
        Ok(["key", "second key", "value"].map(field).into())
    }

    fn accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(OnePick(Picks::new(self, &call))))
    }

    fn groups_accumulator_supported(&self, _: AccumulatorArgs<'_>) -> bool {
        true
    }

    fn create_groups_accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(Picks::new(self, &call)))
    }
}

/// The keys of a row, transformed so that the greatest wins, and its value.
type Candidate = ((i128, i128), i128);

#[derive(Debug)]
struct Picks {
    function: Pick,
    data_type: DataType,
    best: Vec<Candidate>,
}

impl Picks {
    fn new(function: &Pick, call: &AccumulatorArgs<'_>) -> Self {
        Self { function: function.clone(), data_type: call.return_type().clone(), best: Vec::new() }
    }

    /// Returns the columns of the rows' candidates. A row that does not count has the key [`NONE`].
    fn candidates(&self, arguments: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<[ScalarBuffer<i128>; 3]> {
        let replace_nulls = |array: &ArrayRef, values: ScalarBuffer<i128>, null: i128| match array.logical_nulls() {
            Some(nulls) => {
                values.iter().zip(&nulls).map(|(value, is_valid)| if is_valid { *value } else { null }).collect()
            }
            None => values,
        };
        let mut keys = Vec::new();
        for (array, order) in arguments[1..].iter().zip(&self.function.keys) {
            let mut values = widen(array)?;
            if order.prefers_low {
                values = values.iter().map(|value| !value).collect();
            }
            keys.push(replace_nulls(array, values, if order.prefers_null { i128::MAX } else { NONE + 1 }));
        }
        let values = replace_nulls(&arguments[0], widen(&arguments[0])?, NONE);
        let mut first = keys[0].clone();
        let skips_nulls = self.function.ignores_nulls && arguments[0].null_count() > 0;
        if skips_nulls || filter.is_some_and(|filter| filter.true_count() < filter.len()) {
            let counts = |row| {
                filter.is_none_or(|it| it.is_valid(row) && it.value(row)) && !(skips_nulls && values[row] == NONE)
            };
            first = first.iter().enumerate().map(|(row, key)| if counts(row) { *key } else { NONE }).collect();
        }
        Ok([first, keys[keys.len() - 1].clone(), values])
    }

    fn offer(&mut self, [first, second, values]: [&[i128]; 3], groups: &[usize], group_count: usize) {
        self.best.resize(group_count, ((NONE, NONE), NONE));
        let wins_ties = !self.function.is_first;
        for (((group, first), second), value) in groups.iter().zip(first).zip(second).zip(values) {
            let best = &mut self.best[*group];
            let keys = (*first, *second);
            if *first != NONE && (keys > best.0 || (wins_ties && keys == best.0)) {
                *best = (keys, *value);
            }
        }
    }
}

fn state_array(values: ScalarBuffer<i128>) -> ArrayRef {
    Arc::new(Decimal128Array::new(values, None))
}

impl GroupsAccumulator for Picks {
    fn update_batch(
        &mut self,
        arguments: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        group_count: usize,
    ) -> Result<()> {
        let [first, second, values] = self.candidates(arguments, filter)?;
        self.offer([&first, &second, &values], groups, group_count);
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], group_count: usize) -> Result<()> {
        self.offer(
            [0, 1, 2].map(|part| &states[part].as_primitive::<Decimal128Type>().values()[..]),
            groups,
            group_count,
        );
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let best = emit_to.take_needed(&mut self.best);
        narrow(best.iter().map(|(_, value)| (*value != NONE).then_some(*value)), &self.data_type)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let best = emit_to.take_needed(&mut self.best);
        let parts: [fn(&Candidate) -> i128; 3] = [|it| it.0.0, |it| it.0.1, |it| it.1];
        Ok(parts.map(|part| state_array(best.iter().map(part).collect())).into())
    }

    fn convert_to_state(&self, arguments: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        Ok(self.candidates(arguments, filter)?.map(state_array).into())
    }

    fn size(&self) -> usize {
        self.best.capacity() * size_of::<Candidate>()
    }
}

/// The accumulator of a query without `GROUP BY`.
#[derive(Debug)]
struct OnePick(Picks);

impl Accumulator for OnePick {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        self.0.update_batch(arguments, &vec![0; arguments[0].len()], None, 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.0.offer([&[]; 3], &[], 1);
        ScalarValue::try_from_array(&self.0.evaluate(EmitTo::All)?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.offer([&[]; 3], &[], 1);
        self.0.state(EmitTo::All)?.iter().map(|part| ScalarValue::try_from_array(part, 0)).collect()
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.0.size()
    }
}
