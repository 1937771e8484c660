//! Executes a window over rows in time order, with the state of all partitions side by side.

use std::collections::VecDeque;

use arrow::array::{Array as _, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::ScalarBuffer;
use arrow::compute::{concat_batches, filter_record_batch};
use datafusion::error::{DataFusionError, Result};
use datafusion::execution::SendableRecordBatchStream;
use futures_util::TryStreamExt as _;

use super::keys::KeyIds;
use super::operator::{BatchSource, Execution};
use super::window_calls::{KeyedRows, WindowState, window_state};
use super::window_plan::WindowSpec;
use crate::sandbox::expanded_bytes;
use crate::scan::ranks;

pub(super) struct KeyedWindow {
    execution: Execution,
    is_descending: bool,
    /// `None` once the fallback has taken over.
    keyed: Option<KeyedState>,
    fallback: Option<SendableRecordBatchStream>,
    /// The rank of the last time whose rows have been returned.
    returned_rank: Option<i64>,
}

struct KeyedState {
    input: Option<SendableRecordBatchStream>,
    /// Batches that have either all rows of a time or none.
    ready: VecDeque<RecordBatch>,
    /// The rows of the last time so far, their rank and their size.
    open: Vec<RecordBatch>,
    open_rank: i64,
    open_bytes: usize,
    key_count: usize,
    keys: KeyIds,
    calls: Vec<(Box<dyn WindowState>, usize)>,
}

impl KeyedWindow {
    pub(super) fn new(spec: &WindowSpec, execution: Execution) -> Result<Self> {
        let results = &execution.schema.fields()[execution.schema.fields().len() - spec.calls.len()..];
        let calls = spec.calls.iter().zip(results);
        let calls = calls.map(|((call, arguments), result)| Ok((window_state(call, result.data_type())?, *arguments)));
        let keyed = KeyedState {
            input: Some(execution.start(0)?),
            ready: VecDeque::new(),
            open: Vec::new(),
            open_rank: 0,
            open_bytes: 0,
            key_count: spec.key_count,
            keys: KeyIds::default(),
            calls: calls.collect::<Result<_>>()?,
        };
        Ok(Self {
            execution,
            is_descending: spec.is_descending,
            keyed: Some(keyed),
            fallback: None,
            returned_rank: None,
        })
    }

    /// Returns the ranks of the times of a batch of the given input. A null has the greatest.
    fn ranks(&self, input: usize, batch: &RecordBatch) -> Result<ScalarBuffer<i64>> {
        let times = self.execution.inputs[input].exprs[0].evaluate(batch)?.into_array(batch.num_rows())?;
        let ranks = ranks(&times, self.is_descending)?;
        Ok(match ranks.null_count() {
            0 => ranks.into_parts().1,
            _ => ranks.iter().map(|rank| rank.unwrap_or(i64::MAX)).collect(),
        })
    }

    async fn next_keyed(&mut self, state: &mut KeyedState) -> Result<Option<RecordBatch>> {
        let batch = loop {
            self.execution.reservation.try_resize(state.size_bytes())?;
            if let Some(batch) = state.ready.pop_front() {
                break batch;
            }
            let Some(input) = &mut state.input else { return Ok(None) };
            match input.try_next().await? {
                Some(batch) => state.cut(&batch, &self.ranks(0, &batch)?)?,
                None => {
                    state.input = None;
                    state.close_time()?;
                }
            }
        };
        let ranks = self.ranks(0, &batch)?;
        let values = self.execution.inputs[0].evaluate(&batch)?;
        let (keys, mut arguments) = values[1..].split_at(state.key_count);
        let keys = state.keys.intern(keys, batch.num_rows())?;
        let rows = KeyedRows { keys: &keys, key_count: state.keys.count(), ranks: &ranks };
        let mut columns: Vec<ArrayRef> = batch.columns().to_vec();
        for (call, count) in &mut state.calls {
            columns.push(call.compute(&rows, arguments.split_off(..*count).unwrap_or_default())?);
        }
        self.returned_rank = ranks.last().copied();
        self.execution.batch(columns, batch.num_rows()).map(Some)
    }

    async fn next_of_fallback(&mut self) -> Result<Option<RecordBatch>> {
        let Some(fallback) = &mut self.fallback else { return Ok(None) };
        let Some(batch) = fallback.try_next().await? else { return Ok(None) };
        let is_new = self.ranks(1, &batch)?.iter().map(|rank| Some(*rank) > self.returned_rank).collect();
        let batch = filter_record_batch(&batch, &BooleanArray::new(is_new, None))?;
        self.execution.batch(batch.columns().to_vec(), batch.num_rows()).map(Some)
    }
}

impl BatchSource for KeyedWindow {
    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        if let Some(mut state) = self.keyed.take() {
            match self.next_keyed(&mut state).await {
                Err(error)
                    if self.execution.inputs.len() > 1
                        && matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)) =>
                {
                    drop(state);
                    self.execution.reservation.free();
                    self.fallback = Some(self.execution.start(1)?);
                }
                result => {
                    self.keyed = Some(state);
                    return result;
                }
            }
        }
        self.next_of_fallback().await
    }
}

impl KeyedState {
    /// Adds a batch to the ready ones, except for the rows of its last time, of which more may follow.
    fn cut(&mut self, batch: &RecordBatch, ranks: &[i64]) -> Result<()> {
        let Some(&last) = ranks.last() else { return Ok(()) };
        let continued = if self.open.is_empty() { 0 } else { ranks.partition_point(|rank| *rank <= self.open_rank) };
        self.hold(batch.slice(0, continued));
        if continued < ranks.len() {
            self.close_time()?;
            let complete = ranks.partition_point(|rank| *rank < last);
            self.ready.extend((complete > continued).then(|| batch.slice(continued, complete - continued)));
            self.hold(batch.slice(complete, ranks.len() - complete));
            self.open_rank = last;
        }
        Ok(())
    }

    fn hold(&mut self, rows: RecordBatch) {
        if rows.num_rows() > 0 {
            self.open_bytes += rows.columns().iter().map(|column| expanded_bytes(column)).sum::<usize>();
            self.open.push(rows);
        }
    }

    fn close_time(&mut self) -> Result<()> {
        if let Some(first) = self.open.first() {
            self.ready.push_back(concat_batches(&first.schema(), &self.open)?);
        }
        self.open.clear();
        self.open_bytes = 0;
        Ok(())
    }

    fn size_bytes(&self) -> usize {
        let calls: usize = self.calls.iter().map(|(call, _)| call.size_bytes()).sum();
        3 * self.open_bytes + self.keys.size_bytes() + calls
    }
}
