//! Publishes rows one call at a time over a WebSocket, or in bulk over HTTP.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use arrow::array::RecordBatch;
use arrow::ffi_stream::RecordBatchStreamReader;
use futures_util::FutureExt as _;
use pyo3::prelude::*;
use pyo3::types::PyIterator;
use serde_json::value::RawValue;
use streamcast_client::{BatchAck, BulkInsert};
use streamcast_proto::Schema;

use crate::encode::row_json;
use crate::errors::{from_api, from_publish, invalid, rejected};
use crate::pending::{Pending, Runtime, lock};

/// The size of the dicts, and the number of a DataFrame's rows, between two reports of progress.
const STEP_BYTES: usize = 2 << 20;
const STEP_ROWS: usize = 200_000;

struct OpenPublisher {
    /// `None` once closed.
    publisher: Option<streamcast_client::Publisher>,
    /// The calls whose result no caller waits for.
    submitted: VecDeque<BatchAck>,
}

impl OpenPublisher {
    async fn submit(&mut self, rows: Vec<Box<RawValue>>) -> PyResult<BatchAck> {
        while let Some(outcome) = self.submitted.front_mut().and_then(|ack| ack.now_or_never()) {
            self.submitted.pop_front();
            outcome.map_err(|error| from_publish(&error))?;
        }
        let publisher = self.publisher.as_ref().ok_or_else(|| invalid("the publisher is closed"))?;
        publisher.submit_many(rows).await.map_err(|error| from_publish(&error))
    }

    /// Waits for all submitted rows, and returns the first error.
    async fn flush(&mut self) -> PyResult<()> {
        let mut first = Ok(());
        while let Some(ack) = self.submitted.front_mut() {
            first = first.and(ack.await.map(drop));
            self.submitted.pop_front();
        }
        first.map_err(|error| from_publish(&error))
    }
}

/// A connection that publishes to one stream.
#[pyclass(frozen)]
pub(crate) struct Publisher {
    pub(crate) stream: String,
    #[pyo3(get)]
    durable: bool,
    #[pyo3(get)]
    initial_sequence: Option<u64>,
    schema: Option<Schema>,
    state: Arc<tokio::sync::Mutex<OpenPublisher>>,
    runtime: Arc<Runtime>,
}

impl Publisher {
    pub(crate) fn new(schema: Option<Schema>, publisher: streamcast_client::Publisher, runtime: Arc<Runtime>) -> Self {
        let (greeting, initial_sequence) = (publisher.greeting(), publisher.initial_sequence());
        let (stream, durable) = (greeting.stream.clone(), greeting.durable);
        let state = Arc::new(OpenPublisher { publisher: Some(publisher), submitted: VecDeque::new() }.into());
        Self { stream, durable, initial_sequence, schema, state, runtime }
    }
}

#[pymethods]
impl Publisher {
    /// Publishes `rows` atomically. The result is their offsets if the caller `waits`, and otherwise empty.
    fn send(&self, rows: Vec<Bound<'_, PyAny>>, waits: bool) -> PyResult<Pending> {
        let encode = |row| RawValue::from_string(row_json(row, self.schema.as_ref())?).map_err(rejected);
        let (rows, state) = (rows.iter().map(encode).collect::<PyResult<_>>()?, Arc::clone(&self.state));
        Ok(self.runtime.pending(async move {
            let mut state = state.lock().await;
            let ack = state.submit(rows).await?;
            if !waits {
                state.submitted.push_back(ack);
                return Ok(Vec::new());
            }
            drop(state);
            ack.await.map_err(|error| from_publish(&error))
        }))
    }

    fn flush(&self) -> Pending {
        let state = Arc::clone(&self.state);
        self.runtime.pending(async move { state.lock().await.flush().await })
    }

    fn close(&self) -> Pending {
        let state = Arc::clone(&self.state);
        self.runtime.pending(async move {
            let mut state = state.lock().await;
            let flushed = state.flush().await;
            let Some(publisher) = state.publisher.take() else { return flushed };
            flushed.and(publisher.close().await.map_err(|error| from_publish(&error)))
        })
    }
}

enum UploadSource {
    Dicts(Py<PyIterator>, Option<Schema>),
    /// The reader, and the rest of its last batch.
    Batches(RecordBatchStreamReader, Option<RecordBatch>),
}

enum Step {
    Rows(Vec<String>),
    Batch(RecordBatch),
}

impl UploadSource {
    fn next(&mut self, py: Python<'_>) -> PyResult<Option<Step>> {
        match self {
            Self::Dicts(dicts, schema) => {
                let (mut dicts, mut rows, mut bytes) = (dicts.bind(py).clone(), Vec::new(), 0);
                while bytes < STEP_BYTES
                    && let Some(dict) = dicts.next()
                {
                    bytes += rows.push_mut(row_json(&dict?, schema.as_ref())?).len();
                }
                Ok((!rows.is_empty()).then_some(Step::Rows(rows)))
            }
            Self::Batches(reader, rest) => {
                // A producer such as DuckDB computes its batches in this call.
                let next = rest.take().map(Ok).or_else(|| py.detach(|| reader.next()));
                let Some(batch) = next.transpose().map_err(rejected)? else { return Ok(None) };
                let rows = batch.num_rows().min(STEP_ROWS);
                *rest = (rows < batch.num_rows()).then(|| batch.slice(rows, batch.num_rows() - rows));
                Ok(Some(Step::Batch(batch.slice(0, rows))))
            }
        }
    }
}

/// Rows that are being inserted exactly once.
#[pyclass(frozen)]
pub(crate) struct Upload {
    source: Mutex<UploadSource>,
    insert: Arc<tokio::sync::Mutex<BulkInsert>>,
    runtime: Arc<Runtime>,
}

impl Upload {
    pub(crate) fn new(
        insert: BulkInsert,
        publisher: &Publisher,
        data: &Bound<'_, PyAny>,
        runtime: Arc<Runtime>,
    ) -> PyResult<Self> {
        let source = match data.hasattr("__arrow_c_stream__")? {
            true => UploadSource::Batches(crate::table::import(data)?, None),
            false => UploadSource::Dicts(data.try_iter()?.unbind(), publisher.schema.clone()),
        };
        Ok(Self { source: Mutex::new(source), insert: Arc::new(insert.into()), runtime })
    }
}

#[pymethods]
impl Upload {
    /// Sends the next rows; `None` if none is left.
    fn step(&self, py: Python<'_>) -> PyResult<Option<Pending>> {
        let Some(step) = lock(&self.source).next(py)? else { return Ok(None) };
        let insert = Arc::clone(&self.insert);
        Ok(Some(self.runtime.spawn(async move {
            let inserted = match &step {
                Step::Rows(rows) => insert.lock().await.push_json(rows).await,
                Step::Batch(batch) => insert.lock().await.push_batch(batch).await,
            };
            inserted.map_err(|error| from_api(&error))
        })))
    }

    /// The number of acknowledged rows, between two steps.
    #[getter]
    fn rows(&self) -> Option<u64> {
        self.insert.try_lock().ok().map(|insert| insert.rows())
    }
}
