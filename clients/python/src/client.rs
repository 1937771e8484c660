//! The connection settings of a client, and the calls that begin with them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use serde_json::Value;
use serde_json::value::RawValue;
use streamcast_client::{Client, Method, TimeBound};
use streamcast_proto::json;

use crate::decode::compile_schema;
use crate::errors::{from_api, from_client, from_publish, invalid};
use crate::events::{EventSource, Events};
use crate::pending::{Pending, Runtime};
use crate::publish::{Publisher, Upload};
use crate::table::QueryResult;

/// Number of times that a request which changes nothing is repeated after a connection failure.
const READ_RETRIES: usize = 4;

/// Converts seconds; `None` stands for no limit.
fn duration(seconds: Option<f64>) -> PyResult<Option<Duration>> {
    seconds.map(Duration::try_from_secs_f64).transpose().map_err(|_| invalid("a timeout must be a positive number"))
}

fn time_bound(text: Option<&str>) -> PyResult<Option<TimeBound>> {
    text.map(str::parse).transpose().map_err(invalid)
}

/// The name, the filter and the columns of a stream in a merged replay.
type ReplayedStream = (String, Option<String>, Option<Vec<String>>);

/// A broker's address and credentials.
#[pyclass(frozen)]
pub(crate) struct Connection {
    client: Client,
    runtime: Arc<Runtime>,
}

#[pymethods]
impl Connection {
    #[new]
    fn new(url: &str, token: Option<String>, ca_file: Option<PathBuf>, connect_timeout: f64) -> PyResult<Self> {
        let builder = Client::builder(url).connect_retry_timeout(duration(Some(connect_timeout))?.unwrap_or_default());
        let builder = token.into_iter().fold(builder, |builder, token| builder.token(token));
        let builder = ca_file.into_iter().fold(builder, |builder, path| builder.ca_file(path));
        Ok(Self { client: builder.build().map_err(|error| from_client(&error, None))?, runtime: Runtime::start()? })
    }

    /// Calls the batch API, and returns the response's JSON text.
    fn call(&self, method: &str, path: String, body: Option<String>) -> PyResult<Pending> {
        let (client, method) = (self.client.clone(), method.parse::<Method>().map_err(invalid)?);
        let retries = if method.is_safe() { READ_RETRIES } else { 0 };
        Ok(self.runtime.spawn(async move {
            let response = client.http().call::<Box<RawValue>>(method, &path, body, retries).await;
            response.map(|text| text.get().to_owned()).map_err(|error| from_api(&error))
        }))
    }

    /// Runs an admin operation, and returns its result's JSON text.
    fn admin(&self, operation: String, body: &str) -> PyResult<Pending> {
        let (client, body) = (self.client.clone(), json::deserialize::<Value>(body).map_err(invalid)?);
        Ok(self.runtime.spawn(async move {
            client.admin(&operation, body).await.map(|result| result.to_string()).map_err(|error| from_api(&error))
        }))
    }

    fn query(&self, request: &str) -> PyResult<Pending> {
        let (client, runtime) = (self.client.clone(), Arc::clone(&self.runtime));
        let request = json::deserialize::<Value>(request).map_err(invalid)?;
        // The result holds the runtime, so it is built outside of the runtime's own tasks.
        Ok(self.runtime.pending(async move {
            let response = client.http().query(&request).await.map_err(|error| from_client(&error, None))?;
            Ok(QueryResult::new(response, runtime))
        }))
    }

    fn feed(&self, retry_timeout: Option<f64>, auto_commit: bool, on_notice: Py<PyAny>) -> PyResult<Events> {
        let feed = self.client.feed().retry_timeout(duration(retry_timeout)?).auto_commit(auto_commit);
        Ok(Events::new(EventSource::Feed(Box::new(feed)), Arc::clone(&self.runtime), Some(on_notice)))
    }

    fn replay(
        &self,
        streams: Vec<ReplayedStream>,
        bounds: (Option<String>, Option<String>, Option<String>),
        speed: Option<f64>,
        as_arrow: bool,
        retry_timeout: Option<f64>,
    ) -> PyResult<Events> {
        if speed.is_some_and(|speed| speed.is_nan() || speed <= 0.0) {
            return Err(invalid("speed must be a positive number"));
        }
        let (since, until, after) = bounds;
        let mut replay = self.client.replay().retry_timeout(duration(retry_timeout)?);
        for (stream, filter, columns) in &streams {
            let columns = columns.as_ref().map(|names| names.iter().map(String::as_str).collect::<Vec<_>>());
            replay = replay.stream(stream, filter.as_deref(), columns.as_deref());
        }
        replay = time_bound(since.as_deref())?.into_iter().fold(replay, |replay, time| replay.since(time));
        replay = time_bound(until.as_deref())?.into_iter().fold(replay, |replay, time| replay.until(time));
        replay = after.into_iter().fold(replay, |replay, cursor| replay.after(cursor));
        replay = speed.into_iter().fold(replay, |replay, speed| replay.speed(speed));
        let replay = if as_arrow { replay.arrow() } else { replay };
        Ok(Events::new(EventSource::Replay(Box::new(replay)), Arc::clone(&self.runtime), None))
    }

    fn publisher(&self, stream: &str, id: Option<String>, retry_timeout: Option<f64>) -> PyResult<Pending> {
        let builder = self.client.publisher(stream).retry_timeout(duration(retry_timeout)?);
        let builder = id.into_iter().fold(builder, |builder, id| builder.exactly_once(id));
        let runtime = Arc::clone(&self.runtime);
        Ok(self.runtime.pending(async move {
            let publisher = builder.connect().await.map_err(|error| from_publish(&error))?;
            Ok(Publisher::new(compile_schema(publisher.greeting().schema.as_ref())?, publisher, runtime))
        }))
    }

    /// Starts inserting `data`: an Arrow stream, or an iterator of dicts that `publisher` encodes.
    fn upload(&self, publisher: &Publisher, data: &Bound<'_, PyAny>, key: Option<&str>) -> PyResult<Upload> {
        Upload::new(self.client.bulk_insert(&publisher.stream, key), publisher, data, Arc::clone(&self.runtime))
    }
}
