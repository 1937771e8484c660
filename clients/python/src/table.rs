//! Passes Arrow record batches to Python and back, through the Arrow PyCapsule interface.

use std::ffi::CStr;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchIterator};
use arrow::buffer::Buffer;
use arrow::datatypes::{Schema, SchemaRef};
use arrow::ffi_stream::{FFI_ArrowArrayStream, RecordBatchStreamReader};
use arrow::ipc::reader::StreamDecoder;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;
use streamcast_client::{ApiError, QueryEvent, QueryResponse};
use tokio::sync::Mutex;

use crate::errors::{from_api, from_client, rejected, undecodable};
use crate::pending::{Pending, Runtime};

const STREAM_CAPSULE: &CStr = c"arrow_array_stream";

/// Takes the record batches of an object that has `__arrow_c_stream__`.
pub(crate) fn import(object: &Bound<'_, PyAny>) -> PyResult<RecordBatchStreamReader> {
    let capsule = object.call_method0("__arrow_c_stream__")?.cast_into::<PyCapsule>()?;
    let stream = capsule.pointer_checked(Some(STREAM_CAPSULE))?.cast::<FFI_ArrowArrayStream>();
    // SAFETY: a capsule with this name holds an `ArrowArrayStream`. It is moved out and marked as released, so that the
    // capsule's destructor frees only the struct.
    unsafe { RecordBatchStreamReader::from_raw(stream.as_ptr()) }.map_err(rejected)
}

/// Record batches with one schema.
#[pyclass(frozen)]
pub(crate) struct Batches {
    schema: SchemaRef,
    batches: Vec<RecordBatch>,
}

impl Batches {
    pub(crate) fn new(schema: SchemaRef, batches: Vec<RecordBatch>) -> Self {
        Self { schema, batches }
    }
}

#[pymethods]
impl Batches {
    /// Joins `parts` without copying. The result has no columns if there is no part.
    #[staticmethod]
    fn concat(parts: Vec<Bound<'_, Self>>) -> PyResult<Self> {
        let batches: Vec<_> = parts.iter().flat_map(|part| part.get().batches.iter().cloned()).collect();
        let schema = batches.first().map(RecordBatch::schema).or_else(|| Some(parts.first()?.get().schema.clone()));
        let schema = schema.unwrap_or_else(|| Arc::new(Schema::empty()));
        match batches.iter().all(|batch| batch.schema_ref().fields() == schema.fields()) {
            true => Ok(Self { schema, batches }),
            false => Err(undecodable("the columns have changed meanwhile")),
        }
    }

    #[getter]
    fn column_names(&self) -> Vec<String> {
        self.schema.fields().iter().map(|field| field.name().clone()).collect()
    }

    fn __len__(&self) -> usize {
        self.batches.iter().map(RecordBatch::num_rows).sum()
    }

    fn export<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyCapsule>> {
        let reader = RecordBatchIterator::new(self.batches.clone().into_iter().map(Ok), self.schema.clone());
        PyCapsule::new_with_value(py, FFI_ArrowArrayStream::new(Box::new(reader)), STREAM_CAPSULE)
    }
}

/// The response to a query, as Arrow. Dropping it cancels the query.
#[pyclass(frozen)]
pub(crate) struct QueryResult {
    state: Arc<Mutex<(QueryResponse, StreamDecoder)>>,
    runtime: Arc<Runtime>,
}

impl QueryResult {
    pub(crate) fn new(response: QueryResponse, runtime: Arc<Runtime>) -> Self {
        Self { state: Arc::new(Mutex::new((response, StreamDecoder::new()))), runtime }
    }
}

#[pymethods]
impl QueryResult {
    /// Waits for some rows, and returns them with whether the result is complete.
    fn next(&self) -> Pending {
        let state = Arc::clone(&self.state);
        self.runtime.spawn(async move {
            let ((response, decoder), mut batches) = (&mut *state.lock().await, Vec::new());
            while batches.is_empty() {
                let mut buffer = match response.next_event().await.map_err(|error| from_client(&error, None))? {
                    QueryEvent::Output(bytes) => Buffer::from_vec(bytes),
                    QueryEvent::Failed(error) => return Err(from_api(&ApiError::from_query(&error))),
                    QueryEvent::Finished => break,
                };
                while !buffer.is_empty() {
                    batches.extend(decoder.decode(&mut buffer).map_err(undecodable)?);
                }
            }
            let (schema, is_complete) = (decoder.schema().ok_or_else(|| undecodable("no schema"))?, batches.is_empty());
            Ok((Batches { schema, batches }, is_complete))
        })
    }
}
