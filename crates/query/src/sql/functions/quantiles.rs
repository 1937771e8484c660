//! `percentile_cont`, and quantiles as window functions.
//!
//! DataFusion truncates the weight with which it interpolates to six digits, and sorts a frame anew for each row.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _};
use arrow::compute::cast;
use arrow::datatypes::{DECIMAL256_MAX_PRECISION, DataType, Decimal256Type, FieldRef, Float64Type, i256};
use datafusion::common::{ScalarValue, internal_err};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Signature};

use super::wide::flip;

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    let inner = state.udaf("percentile_cont")?;
    state.register_udaf(Arc::new(Quantile { inner, is_window: false }.into())).map(drop)
}

/// Returns `median` or `percentile_cont` for a frame that moves. The fraction must be a constant.
pub(in crate::sql) fn rolling_quantile(inner: Arc<AggregateUDF>) -> Arc<AggregateUDF> {
    Arc::new(Quantile { inner, is_window: true }.into())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Quantile {
    inner: Arc<AggregateUDF>,
    is_window: bool,
}

impl AggregateUDFImpl for Quantile {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn state_fields(&self, call: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(call)
    }

    fn accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let data_type = call.return_type().clone();
        let is_distinct = call.is_distinct;
        // This also checks the fraction.
        let collector = self.inner.accumulator(call)?;
        Ok(match data_type {
            DataType::Null => collector,
            _ if self.is_window => Box::new(RollingQuantile::new(data_type, is_distinct)),
            _ => Box::new(Percentile { collector }),
        })
    }

    fn supports_within_group_clause(&self) -> bool {
        self.inner.supports_within_group_clause()
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }
}

/// Returns the rank of the last value that is not above a quantile, and the weight of the next value.
fn locate(fraction: f64, count: usize) -> (usize, f64) {
    let position = fraction * (count - 1) as f64;
    (position as usize, position.fract())
}

fn interpolate(lower: f64, upper: f64, weight: f64) -> f64 {
    match upper - lower {
        _ if weight == 0.0 => lower,
        distance if distance.is_finite() => lower + distance * weight,
        _ => lower * (1.0 - weight) + upper * weight,
    }
}

/// Leaves it to DataFusion to collect the values and the fraction.
#[derive(Debug)]
struct Percentile {
    collector: Box<dyn Accumulator>,
}

impl Accumulator for Percentile {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.collector.update_batch(values)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.collector.merge_batch(states)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.collector.state()
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.collector.size()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let [ScalarValue::List(values), ScalarValue::Float64(fraction)] = &self.collector.state()?[..] else {
            return internal_err!("expected the values and the fraction of a percentile");
        };
        let mut values = values.values().as_primitive::<Float64Type>().values().to_vec();
        let Some(fraction) = fraction.filter(|_| !values.is_empty()) else { return Ok(ScalarValue::Float64(None)) };
        let (rank, weight) = locate(fraction, values.len());
        let (_, value, later) = values.select_nth_unstable_by(rank, f64::total_cmp);
        Ok(interpolate(*value, later.iter().copied().min_by(f64::total_cmp).unwrap_or(*value), weight).into())
    }
}

/// The number of copies of each value. A value is the digits of a decimal, or the [sortable bits](flip) of a double.
type Multiset = BTreeMap<i256, usize>;

/// Keeps the values of a frame in two sorted parts, which meet at the quantile.
#[derive(Debug)]
struct RollingQuantile {
    data_type: DataType,
    fraction: f64,
    lower: Multiset,
    upper: Multiset,
    lower_count: usize,
    count: usize,
    /// With `DISTINCT`, all values of the frame.
    copies: Option<Multiset>,
}

/// Adds one copy of `value`, and returns whether it is the first.
fn insert(values: &mut Multiset, value: i256) -> bool {
    *values.entry(value).and_modify(|copies| *copies += 1).or_insert(1) == 1
}

/// Removes one copy of `value`, and returns whether it was the last.
fn remove(values: &mut Multiset, value: i256) -> bool {
    let is_last = *values.entry(value).and_modify(|copies| *copies -= 1).or_default() == 0;
    if is_last {
        values.remove(&value);
    }
    is_last
}

impl RollingQuantile {
    fn new(data_type: DataType, is_distinct: bool) -> Self {
        let (lower, upper, copies) = (Multiset::new(), Multiset::new(), is_distinct.then(Multiset::new));
        Self { data_type, fraction: 0.5, lower, upper, lower_count: 0, count: 0, copies }
    }

    fn keys(&self, values: &ArrayRef) -> Result<Vec<i256>> {
        if let DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale) = self.data_type {
            let digits = cast(values, &DataType::Decimal256(DECIMAL256_MAX_PRECISION, scale))?;
            return Ok(digits.as_primitive::<Decimal256Type>().iter().flatten().collect());
        }
        let doubles = values.as_primitive::<Float64Type>().iter().flatten();
        Ok(doubles.map(|value| flip(value.to_bits().cast_signed()).into()).collect())
    }

    /// Moves values between the parts until the lower one has `count` of them.
    fn split_at(&mut self, count: usize) {
        while self.lower_count > count
            && let Some((&value, _)) = self.lower.last_key_value()
        {
            remove(&mut self.lower, value);
            insert(&mut self.upper, value);
            self.lower_count -= 1;
        }
        while self.lower_count < count
            && let Some((&value, _)) = self.upper.first_key_value()
        {
            remove(&mut self.upper, value);
            insert(&mut self.lower, value);
            self.lower_count += 1;
        }
    }

    fn belongs_below(&self, value: i256) -> bool {
        self.lower.last_key_value().is_some_and(|(greatest, _)| value <= *greatest)
    }
}

impl Accumulator for RollingQuantile {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let fraction = values.get(1).and_then(|fractions| fractions.as_primitive::<Float64Type>().values().first());
        self.fraction = fraction.copied().unwrap_or(self.fraction);
        for value in self.keys(&values[0])? {
            if self.copies.as_mut().is_none_or(|copies| insert(copies, value)) {
                let is_lower = self.belongs_below(value);
                insert(if is_lower { &mut self.lower } else { &mut self.upper }, value);
                self.lower_count += usize::from(is_lower);
                self.count += 1;
            }
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in self.keys(&values[0])? {
            if self.copies.as_mut().is_none_or(|copies| remove(copies, value)) {
                let is_lower = self.belongs_below(value);
                remove(if is_lower { &mut self.lower } else { &mut self.upper }, value);
                self.lower_count -= usize::from(is_lower);
                self.count -= 1;
            }
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let (rank, weight) = locate(self.fraction, self.count.max(1));
        self.split_at(rank + 1);
        let Some((&lower, _)) = self.lower.last_key_value() else { return ScalarValue::try_from(&self.data_type) };
        let upper = self.upper.first_key_value().filter(|_| weight > 0.0).map_or(lower, |(value, _)| *value);
        // Only a median is taken of decimals, and they have a spare digit for it.
        let middle = lower + (upper - lower) / i256::from(2);
        let double = |key: i256| f64::from_bits(flip(key.as_i128() as i64).cast_unsigned());
        Ok(match self.data_type {
            DataType::Decimal128(precision, scale) => ScalarValue::Decimal128(Some(middle.as_i128()), precision, scale),
            DataType::Decimal256(precision, scale) => ScalarValue::Decimal256(Some(middle), precision, scale),
            _ => interpolate(double(lower), double(upper), weight).into(),
        })
    }

    fn size(&self) -> usize {
        let entries = self.lower.len() + self.upper.len() + self.copies.as_ref().map_or(0, Multiset::len);
        size_of_val(self) + entries * size_of::<(i256, usize)>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a window function has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a window function has no partial state")
    }
}
