//! SQL queries (docs/reference/http-api.md#sql).

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::Value;
use streamcast_proto::json;

use super::ControlApiClient;
use crate::error::{ClientError, HttpStatusError};

/// Maximum size of an error object. This much of a result is held back, because it may turn out to be one.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The next part of a query's response.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryEvent {
    /// More bytes of the result.
    Output(Vec<u8>),
    /// The result is complete.
    Finished,
    /// The query failed, and any earlier output is incomplete. Holds the error object, with `status`, `code`, `message`
    /// and `help`.
    Failed(Value),
}

/// The response to [`ControlApiClient::query`]. Dropping it cancels the query.
#[derive(Debug)]
pub struct QueryResponse {
    client: ControlApiClient,
    response: reqwest::Response,
    held_back: Vec<u8>,
}

impl ControlApiClient {
    /// Sends a SQL query and waits for the start of its response, however long that takes. `request` is the JSON body
    /// of `POST /v1/query`. The request is never retried.
    ///
    /// # Errors
    /// [`ClientError`] if the broker is unreachable.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use streamcast_client::{ControlApiClient, QueryEvent, TlsTrustStore};
    ///
    /// # async fn example() -> Result<(), streamcast_client::ClientError> {
    /// let client = ControlApiClient::new("http://127.0.0.1:8765", None, TlsTrustStore::default())?;
    /// let request = serde_json::json!({"sql": "SELECT count(*) FROM trades", "format": "csv"});
    /// let (mut response, mut csv) = (client.query(&request).await?, Vec::new());
    /// loop {
    ///     match response.next_event().await? {
    ///         QueryEvent::Output(bytes) => csv.extend_from_slice(&bytes),
    ///         QueryEvent::Finished => break println!("{}", String::from_utf8_lossy(&csv)),
    ///         QueryEvent::Failed(error) => break eprintln!("{}", error["message"]),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn query(&self, request: &Value) -> Result<QueryResponse, ClientError> {
        // A query may be silent for long, so its connection has TCP keepalive instead of a read timeout.
        let client = Self::build(reqwest::Client::builder(), self.address.clone(), &self.trust)?;
        let request = client.request(Method::POST, "/v1/query")?.body(request.to_string());
        let response = request.header(CONTENT_TYPE, "application/json").send().await;
        Ok(QueryResponse {
            response: response.map_err(|error| client.classify(&error))?,
            client,
            held_back: Vec::new(),
        })
    }
}

impl QueryResponse {
    /// Waits for the next event. Call it until the event is not [`QueryEvent::Output`].
    ///
    /// # Errors
    /// [`ClientError`] if access is denied or the connection is lost. Earlier output is then incomplete.
    pub async fn next_event(&mut self) -> Result<QueryEvent, ClientError> {
        let status = self.response.status().as_u16();
        let failure = loop {
            match self.response.chunk().await {
                Ok(Some(chunk)) => self.held_back.extend_from_slice(&chunk),
                Ok(None) if status != 200 => break HttpStatusError::from_status(status).into(),
                Ok(None) if self.held_back.is_empty() => return Ok(QueryEvent::Finished),
                Ok(None) => return Ok(QueryEvent::Output(std::mem::take(&mut self.held_back))),
                Err(error) => break self.client.classify(&error),
            }
            if self.held_back.len() > 2 * MAX_ERROR_BYTES {
                if status != 200 {
                    break HttpStatusError::from_status(status).into();
                }
                let rest = self.held_back.split_off(self.held_back.len() - MAX_ERROR_BYTES);
                return Ok(QueryEvent::Output(std::mem::replace(&mut self.held_back, rest)));
            }
        };
        let last_line = self.held_back.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        match json::deserialize::<Value>(last_line) {
            Ok(mut line) if line["error"]["status"].is_u64() => Ok(QueryEvent::Failed(line["error"].take())),
            _ => Err(failure),
        }
    }
}
