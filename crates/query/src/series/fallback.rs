//! Continues with DataFusion's plan, which can spill, if the state of a keyed operator exceeds the memory limit.
//!
//! That plan is the operator's second input. Its expression is the time by which the operator orders its rows, if there is one.

use arrow::array::{Array, BooleanArray, RecordBatch};
use arrow::buffer::ScalarBuffer;
use arrow::compute::filter_record_batch;
use datafusion::error::{DataFusionError, Result};
use datafusion::execution::SendableRecordBatchStream;
use futures_util::TryStreamExt as _;

use super::operator::{BatchSource, Execution};
use crate::scan::ranks;

pub(super) trait KeyedOperator: Send + 'static {
    /// It may fail for lack of memory only if it has returned either all rows of a time or none.
    fn next_batch(&mut self, execution: &Execution) -> impl Future<Output = Result<Option<RecordBatch>>> + Send;

    /// The rank of the last time whose rows have been returned.
    fn returned_rank(&self) -> Option<i64>;
}

enum Stage<T> {
    Keyed(T),
    Fallback { batches: SendableRecordBatchStream, returned_rank: Option<i64> },
}

pub(super) struct WithFallback<T> {
    execution: Execution,
    is_descending: bool,
    stage: Stage<T>,
}

impl<T> WithFallback<T> {
    pub(super) fn new(operator: T, execution: Execution, is_descending: bool) -> Self {
        Self { execution, is_descending, stage: Stage::Keyed(operator) }
    }
}

impl<T: KeyedOperator> BatchSource for WithFallback<T> {
    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        let execution = &self.execution;
        let has_fallback = execution.inputs.len() > 1;
        loop {
            match &mut self.stage {
                Stage::Keyed(operator) => match operator.next_batch(execution).await {
                    Err(error)
                        if has_fallback && matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)) =>
                    {
                        self.stage =
                            Stage::Fallback { batches: execution.start(1)?, returned_rank: operator.returned_rank() };
                        execution.reservation.free();
                    }
                    result => return result,
                },
                Stage::Fallback { batches, returned_rank } => {
                    let Some(mut batch) = batches.try_next().await? else { return Ok(None) };
                    if let Some(returned) = *returned_rank {
                        let times = execution.inputs[1].exprs[0].evaluate(&batch)?.into_array(batch.num_rows())?;
                        let is_new =
                            total_ranks(&times, self.is_descending)?.iter().map(|rank| *rank > returned).collect();
                        batch = filter_record_batch(&batch, &BooleanArray::new(is_new, None))?;
                    }
                    return execution.batch(batch.columns().to_vec(), batch.num_rows()).map(Some);
                }
            }
        }
    }
}

/// Returns the ranks of `times`. A null has the greatest.
pub(super) fn total_ranks(times: &dyn Array, is_descending: bool) -> Result<ScalarBuffer<i64>> {
    let ranks = ranks(times, is_descending)?;
    Ok(match ranks.null_count() {
        0 => ranks.into_parts().1,
        _ => ranks.iter().map(|rank| rank.unwrap_or(i64::MAX)).collect(),
    })
}
