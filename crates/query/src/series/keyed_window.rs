//! Executes a window over rows in time order, with the state of all partitions side by side.

use std::collections::VecDeque;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use datafusion::error::Result;
use datafusion::execution::SendableRecordBatchStream;
use futures_util::TryStreamExt as _;

use super::fallback::{KeyedOperator, total_ranks};
use super::keys::KeyIds;
use super::operator::Execution;
use super::window_calls::{KeyedRows, WindowState, window_state};
use super::window_plan::WindowSpec;
use crate::sandbox::expanded_bytes;

pub(super) struct KeyedWindow {
    is_descending: bool,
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
    returned_rank: Option<i64>,
}

impl KeyedOperator for KeyedWindow {
    async fn next_batch(&mut self, execution: &Execution) -> Result<Option<RecordBatch>> {
        let batch = loop {
            execution.reservation.try_resize(self.size_bytes())?;
            if let Some(batch) = self.ready.pop_front() {
                break batch;
            }
            let Some(input) = &mut self.input else { return Ok(None) };
            match input.try_next().await? {
                Some(batch) => {
                    let times = execution.inputs[0].exprs[0].evaluate(&batch)?.into_array(batch.num_rows())?;
                    self.cut(&batch, &total_ranks(&times, self.is_descending)?)?;
                }
                None => {
                    self.input = None;
                    self.close_time()?;
                }
            }
        };
        let values = execution.inputs[0].evaluate(&batch)?;
        let ranks = total_ranks(&values[0], self.is_descending)?;
        let (keys, mut arguments) = values[1..].split_at(self.key_count);
        let keys = self.keys.intern(keys, batch.num_rows())?;
        let rows = KeyedRows { keys: &keys, key_count: self.keys.count(), ranks: &ranks };
        let mut columns: Vec<ArrayRef> = batch.columns().to_vec();
        for (call, count) in &mut self.calls {
            columns.push(call.compute(&rows, arguments.split_off(..*count).unwrap_or_default())?);
        }
        self.returned_rank = ranks.last().copied();
        execution.batch(columns, batch.num_rows()).map(Some)
    }

    fn returned_rank(&self) -> Option<i64> {
        self.returned_rank
    }
}

impl KeyedWindow {
    pub(super) fn new(spec: &WindowSpec, execution: &Execution) -> Result<Self> {
        let results = &execution.schema.fields()[execution.schema.fields().len() - spec.calls.len()..];
        let calls = spec.calls.iter().zip(results);
        let calls = calls.map(|((call, arguments), result)| Ok((window_state(call, result.data_type())?, *arguments)));
        Ok(Self {
            is_descending: spec.is_descending,
            input: Some(execution.start(0)?),
            ready: VecDeque::new(),
            open: Vec::new(),
            open_rank: 0,
            open_bytes: 0,
            key_count: spec.key_count,
            keys: KeyIds::default(),
            calls: calls.collect::<Result<_>>()?,
            returned_rank: None,
        })
    }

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
