//! Sums, variances and correlations of doubles over a sliding frame.
//!
//! DataFusion subtracts the rows that leave a frame, which leaves their rounding errors behind: a flat price gets a
//! negative variance. Here a result is combined from the rows in the frame alone, in amortized constant time.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::Float64Type;
use datafusion::common::{ScalarValue, internal_err};
use datafusion::error::Result;
use datafusion::logical_expr::Accumulator;

use super::sliding::{SlidingQueue, Summary};

/// Computes an aggregate from the moments of at least one row.
pub(crate) type Statistic = fn(&Moments) -> Option<f64>;

/// The aggregates of `(y)` or `(y, x)`, by DataFusion's names.
pub(crate) const STATISTICS: &[(&str, Statistic)] = &[
    ("sum", |it| Some(it.sum_y)),
    ("avg", |it| Some(it.sum_y / it.count)),
    ("var", |it| it.per_degree_of_freedom(it.yy)),
    ("var_pop", |it| Some(it.yy / it.count)),
    ("stddev", |it| it.per_degree_of_freedom(it.yy).map(f64::sqrt)),
    ("stddev_pop", |it| Some((it.yy / it.count).sqrt())),
    ("covar_samp", |it| it.per_degree_of_freedom(it.xy)),
    ("covar_pop", |it| Some(it.xy / it.count)),
    ("corr", Moments::correlation),
    ("regr_avgx", |it| Some(it.mean_x)),
    ("regr_avgy", |it| Some(it.mean_y)),
    ("regr_sxx", |it| Some(it.xx)),
    ("regr_syy", |it| Some(it.yy)),
    ("regr_sxy", |it| Some(it.xy)),
    ("regr_slope", Moments::slope),
    ("regr_intercept", |it| Some(it.mean_y - it.slope()? * it.mean_x)),
    ("regr_r2", |it| it.slope().map(|_| it.correlation().map_or(1.0, |r| r * r))),
];

/// A summary of pairs `(y, x)`. `xx`, `yy` and `xy` are the sums of products of deviations from the means.
#[derive(Debug, Clone, Copy, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Moments {
    count: f64,
    sum_y: f64,
    mean_x: f64,
    mean_y: f64,
    xx: f64,
    yy: f64,
    xy: f64,
}

impl Summary for Moments {
    type Value = (f64, f64);

    fn of((y, x): (f64, f64)) -> Self {
        Self { count: 1.0, sum_y: y, mean_x: x, mean_y: y, ..Self::default() }
    }

    /// The pairwise update of Chan, Golub and LeVeque. It only adds squares, and adds zero for equal values.
    fn merge(self, other: Self) -> Self {
        if self.count == 0.0 || other.count == 0.0 {
            return if self.count == 0.0 { other } else { self };
        }
        let count = self.count + other.count;
        let share = other.count / count;
        let weight = self.count * share;
        let dx = other.mean_x - self.mean_x;
        let dy = other.mean_y - self.mean_y;
        Self {
            count,
            sum_y: self.sum_y + other.sum_y,
            mean_x: self.mean_x + dx * share,
            mean_y: self.mean_y + dy * share,
            xx: self.xx + other.xx + dx * dx * weight,
            yy: self.yy + other.yy + dy * dy * weight,
            xy: self.xy + other.xy + dx * dy * weight,
        }
    }
}

impl Moments {
    pub(crate) fn evaluate(&self, statistic: Statistic) -> Option<f64> {
        if self.count > 0.0 { statistic(self) } else { None }
    }

    fn per_degree_of_freedom(&self, sum: f64) -> Option<f64> {
        (self.count > 1.0).then(|| sum / (self.count - 1.0))
    }

    fn slope(&self) -> Option<f64> {
        (self.xx != 0.0).then(|| self.xy / self.xx)
    }

    fn correlation(&self) -> Option<f64> {
        (self.xx != 0.0 && self.yy != 0.0).then(|| (self.xy / (self.xx.sqrt() * self.yy.sqrt())).clamp(-1.0, 1.0))
    }
}

/// The rows of a frame that have no null.
#[derive(Debug)]
pub(super) struct SlidingMoments {
    statistic: Statistic,
    rows: SlidingQueue<Moments>,
}

impl SlidingMoments {
    pub(super) fn new(statistic: Statistic) -> Self {
        Self { statistic, rows: SlidingQueue::default() }
    }
}

fn pairs(values: &[ArrayRef]) -> impl Iterator<Item = (f64, f64)> {
    let y = values[0].as_primitive::<Float64Type>();
    let x = values.get(1).map_or(y, |array| array.as_primitive());
    (0..y.len()).filter(|row| y.is_valid(*row) && x.is_valid(*row)).map(|row| (y.value(row), x.value(row)))
}

impl Accumulator for SlidingMoments {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        pairs(values).for_each(|pair| self.rows.push(pair));
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        pairs(values).for_each(|_| self.rows.pop());
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Float64(self.rows.summary().evaluate(self.statistic)))
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.rows.size_bytes()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a window frame has no partial state")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a window frame has no partial state")
    }
}
