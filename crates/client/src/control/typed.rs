//! Typed calls of [`Client`] for the batch API, stream management and SQL (docs/reference/http-api.md).

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamcast_proto::json::deserialize;

use super::admin::AdminOutcome;
use super::erase::RowSelection;
use super::query::QueryEvent;
use super::{ControlApiClient, MAX_RETRIES};
use crate::address::percent_encode;
use crate::client::Client;
use crate::error::{ClientError, HttpStatusError};

/// Error from an HTTP call of [`Client`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApiError {
    /// The broker is unreachable, or the response is not one of its API. A change may have been applied.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The broker answered with an error.
    #[error("{message} [{code}]")]
    Broker {
        /// HTTP status code. After 429 and 503, the call can be repeated.
        status: u16,
        /// Stable error code, such as `stream_not_found`.
        code: String,
        /// Description for people.
        message: String,
        /// Data that depends on the code, such as the indexes of invalid entries; null if there is none.
        details: Value,
    },
    /// A row cannot be serialized, or a response does not match the expected type.
    #[error("cannot convert JSON: {0}")]
    Json(#[from] serde_json::Error),
}

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        if let ApiError::Client(error) = error { error } else { Self::Api(Box::new(error)) }
    }
}

impl ApiError {
    /// Returns whether the same call can succeed after a delay.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Broker { status, .. } => matches!(status, 429 | 503),
            Self::Json(_) => false,
        }
    }

    /// Returns the broker's error code, if it has answered.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        if let Self::Broker { code, .. } = self { Some(code) } else { None }
    }

    /// Converts the error object of a failed query.
    #[must_use]
    pub fn from_query(error: &Value) -> Self {
        Self::from_response(error["status"].as_u64().and_then(|status| status.try_into().ok()).unwrap_or(500), error)
    }

    /// Converts the `error` object of a response.
    fn from_response(status: u16, error: &Value) -> Self {
        let text = |key: &str| error[key].as_str().map(str::to_owned);
        match text("code").zip(text("message")) {
            Some((code, message)) => Self::Broker { status, code, message, details: error["details"].clone() },
            None => Self::Client(HttpStatusError::from_status(status).into()),
        }
    }
}

/// The optional settings of a new stream.
#[derive(Debug, Clone, Default, Serialize)]
pub struct NewStream {
    /// Columns, as JSON Schema (docs/reference/column-types.md). Without it, a row is any JSON object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// Key columns, for latest values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub key: Vec<String>,
    /// The event-time column, for latest values and time ranges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Columns by which duplicate rows are dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unique: Vec<String>,
    /// Seconds for which a stored row makes its duplicates be dropped; by default 600.
    #[serde(rename = "uniqueWindowS", skip_serializing_if = "Option::is_none")]
    pub unique_window_s: Option<f64>,
    /// A CEL expression over `entry` that every new row must make true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub validator: Option<String>,
}

/// Description of a durable stream.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct StreamInfo {
    /// `str_` and the stream's UUID. HTTP calls accept it in place of the name.
    pub id: String,
    /// The stream's name.
    pub name: String,
    /// `active` or `retired`.
    pub state: String,
    /// Offset of the next row.
    pub end_offset: u64,
    /// Number of rows ever added, minus erased ones.
    pub entry_count: u64,
    /// Columns, as JSON Schema.
    pub schema: Option<Value>,
    /// Key columns.
    pub key: Vec<String>,
    /// The event-time column.
    pub time: Option<String>,
    /// Columns by which duplicate rows are dropped.
    #[serde(default)]
    pub unique: Vec<String>,
    /// Seconds for which a stored row makes its duplicates be dropped.
    pub unique_window_s: Option<f64>,
    /// The validator's CEL expression.
    pub validator: Option<String>,
}

/// Retention limits of a stream. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Retention {
    /// Maximum age of a row, in seconds.
    pub max_age_s: Option<u64>,
    /// Maximum size of the stream, in bytes.
    pub max_bytes: Option<u64>,
}

/// Result of [`Client::insert`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Inserted {
    /// Offset of the first row. The others follow consecutively.
    pub offset: u64,
    /// Number of rows.
    pub inserted: u64,
    /// Whether an earlier request with this idempotency key stored the rows.
    pub duplicate: bool,
}

/// Result of [`Client::erase`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Erasure {
    /// Number of rows erased.
    pub erased: u64,
}

/// Selects a page for [`Client::read`]. The default is the first 1,000 rows.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// Start after this cursor, from [`EntryPage::cursor`].
    pub after: Option<String>,
    /// Start at this offset, instead of `after`.
    pub offset: Option<u64>,
    /// Maximum number of rows, from 1 to 10,000.
    pub limit: Option<u32>,
    /// Return only the rows that match (docs/reference/protocol.md#filters).
    pub filter: Option<Value>,
}

/// A page of rows. It can be short or empty before the end of the stream.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct EntryPage<T> {
    /// The rows, in offset order.
    pub entries: Vec<Entry<T>>,
    /// Erasures in the page's range. A copy of the stream applies them after `entries`.
    #[serde(default)]
    pub erasures: Vec<ErasureMarker>,
    /// Position after this page.
    pub cursor: String,
    /// Position of the end of the stream. The page is the last one if `cursor` equals it.
    pub head: String,
}

/// A row of an [`EntryPage`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The id by which erasures refer to the row.
    pub id: String,
    /// Position in the stream.
    pub offset: u64,
    /// Time at which the broker received the row, in microseconds since the Unix epoch.
    pub ts: i64,
    /// The published row.
    #[serde(rename = "entry")]
    pub data: T,
}

/// An erasure in an [`EntryPage`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ErasureMarker {
    /// The offset that the erasure took.
    pub offset: u64,
    /// Ids of the erased rows.
    pub entry_ids: Vec<String>,
}

/// HTTP calls. All of them return [`ApiError`] on failure. If one is cancelled, its change may still be applied.
impl Client {
    /// Creates a durable stream.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use serde_json::{Value, json};
    /// use streamcast_client::{NewStream, ReadRequest};
    ///
    /// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::ApiError> {
    /// client.create_stream("events", &NewStream::default()).await?;
    /// client.insert("events", &[json!({"n": 1})], Some("request-1")).await?;
    /// let page = client.read::<Value>("events", &ReadRequest::default()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_stream(&self, name: &str, settings: &NewStream) -> Result<StreamInfo, ApiError> {
        let mut body = serde_json::to_value(settings)?;
        body["name"] = name.into();
        self.http().call(Method::POST, "/v1/streams", Some(body.to_string()), 0).await
    }

    /// Describes a durable stream.
    pub async fn describe_stream(&self, stream: &str) -> Result<StreamInfo, ApiError> {
        self.http().call(Method::GET, &stream_path(stream, ""), None, MAX_RETRIES).await
    }

    /// Lists all durable streams that the credentials may read.
    pub async fn list_streams(&self) -> Result<Vec<StreamInfo>, ApiError> {
        #[derive(Deserialize)]
        struct Page {
            streams: Vec<StreamInfo>,
            next: Option<String>,
        }
        let (mut streams, mut path) = (Vec::new(), "/v1/streams".to_owned());
        loop {
            let page: Page = self.http().call(Method::GET, &path, None, MAX_RETRIES).await?;
            streams.extend(page.streams);
            let Some(next) = page.next else { return Ok(streams) };
            path = format!("/v1/streams?after={}", percent_encode(&next));
        }
    }

    /// Replaces both retention limits of a stream.
    pub async fn set_retention(&self, stream: &str, retention: Retention) -> Result<(), ApiError> {
        let body = Some(serde_json::to_string(&retention)?);
        self.http().call::<Value>(Method::PUT, &stream_path(stream, "/retention"), body, MAX_RETRIES).await.map(drop)
    }

    /// Deletes a stream. The name is free at once, and the data is removed in the background.
    pub async fn delete_stream(&self, stream: &str) -> Result<(), ApiError> {
        self.http().call::<Value>(Method::DELETE, &stream_path(stream, ""), None, 0).await.map(drop)
    }

    /// Starts a new log with the columns `schema`, as JSON Schema (docs/guides/change-a-schema.md). Returns false if the
    /// stream already has these columns. Subscribers and publishers reconnect.
    pub async fn migrate_stream(&self, stream: &str, schema: &Value) -> Result<bool, ApiError> {
        Ok(self.admin("migrate", json!({"stream": stream, "schema": schema})).await?["changed"] == true)
    }

    /// Publishes all rows to the stream's Iceberg table. Returns the offset after the last published row.
    pub async fn flush_stream(&self, stream: &str) -> Result<u64, ApiError> {
        Ok(u64::deserialize(&self.admin("flush", json!({"stream": stream})).await?["end_offset"])?)
    }

    /// Makes a stream read-only. Returns the offset after its last row.
    pub async fn retire_stream(&self, stream: &str) -> Result<u64, ApiError> {
        Ok(u64::deserialize(&self.admin("retire", json!({"stream": stream})).await?["end_offset"])?)
    }

    /// Makes a retired stream accept rows again.
    pub async fn revive_stream(&self, stream: &str) -> Result<(), ApiError> {
        self.admin("revive", json!({"stream": stream})).await.map(drop)
    }

    /// Inserts rows in one transaction, and returns once they are durable.
    ///
    /// Calls with the same `idempotency_key` and rows store them once. Without a key, the call uses a random one for
    /// its own retries after connection failures.
    pub async fn insert<T: Serialize>(
        &self,
        stream: &str,
        rows: &[T],
        idempotency_key: Option<&str>,
    ) -> Result<Inserted, ApiError> {
        let key = json!(idempotency_key.map_or_else(random_key, str::to_owned));
        let entries = serde_json::to_string(rows)?;
        let body = format!(r#"{{"idempotencyKey":{key},"returnEntryIds":false,"entries":{entries}}}"#);
        self.http().call(Method::POST, &stream_path(stream, "/entries"), Some(body), MAX_RETRIES).await
    }

    /// Reads one page of rows.
    pub async fn read<T: DeserializeOwned>(
        &self,
        stream: &str,
        request: &ReadRequest,
    ) -> Result<EntryPage<T>, ApiError> {
        let ReadRequest { after, offset, limit, filter } = request;
        let parameters = [
            after.as_ref().map(|after| format!("after={}", percent_encode(after))),
            offset.map(|offset| format!("offset={offset}")),
            limit.map(|limit| format!("limit={limit}")),
            filter.as_ref().map(|filter| format!("where={}", percent_encode(&filter.to_string()))),
        ];
        let query = parameters.into_iter().flatten().collect::<Vec<_>>().join("&");
        self.http().call(Method::GET, &stream_path(stream, &format!("/entries?{query}")), None, MAX_RETRIES).await
    }

    /// Erases all rows that match `filter`, which must not be empty.
    pub async fn erase(&self, stream: &str, filter: &Value) -> Result<Erasure, ApiError> {
        self.http().erase(stream, &RowSelection::Filter(filter.to_string())).await
    }

    /// Runs a SQL statement and collects its result, with each row deserialized from an object keyed by column name.
    /// Cancelling the call cancels the query. [`ControlApiClient::query`] streams large
    /// results.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// #[derive(serde::Deserialize)]
    /// struct Total {
    ///     trades: u64,
    /// }
    ///
    /// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::ApiError> {
    /// let totals: Vec<Total> = client.query("SELECT count(*) AS trades FROM trades").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn query<T: DeserializeOwned>(&self, sql: &str) -> Result<Vec<T>, ApiError> {
        self.query_with(sql, &[]).await
    }

    /// Like [`Self::query`], with the values of `$1`, `$2` and so on (docs/reference/sql.md#parameters).
    ///
    /// # Errors
    /// As for [`Self::query`].
    pub async fn query_with<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: &[serde_json::Value],
    ) -> Result<Vec<T>, ApiError> {
        let mut response =
            self.http().query(&json!({"sql": sql, "parameters": parameters, "format": "ndjson"})).await?;
        let mut output = Vec::new();
        loop {
            match response.next_event().await? {
                QueryEvent::Output(bytes) => output.extend_from_slice(&bytes),
                QueryEvent::Finished => break,
                QueryEvent::Failed(error) => return Err(ApiError::from_query(&error)),
            }
        }
        let lines = output.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| Ok(deserialize(line)?)).collect()
    }

    /// Runs an admin operation to its end, and returns its result.
    /// Runs any operation of the admin API (docs/reference/http-api.md#admin-api), and returns its result.
    ///
    /// # Errors
    /// See [`ApiError`].
    pub async fn admin(&self, operation: &str, body: Value) -> Result<Value, ApiError> {
        match self.http().admin(operation, &body, drop).await? {
            AdminOutcome::Succeeded(result) => Ok(result),
            // The response's status is sent before the operation ends, so derive it from the kind of error.
            AdminOutcome::Failed(error) => {
                let status = match error["kind"].as_str() {
                    Some("invalid") => 400,
                    Some("not_found") => 404,
                    Some("unavailable") => 503,
                    _ => 500,
                };
                Err(ApiError::from_response(status, &error))
            }
        }
    }
}

impl ControlApiClient {
    /// Sends a request of the batch API, repeating it up to `retries` times after connection failures.
    /// Sends any JSON request to the batch API, and repeats it up to `retries` times after a connection failure.
    ///
    /// # Errors
    /// See [`ApiError`].
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
        retries: usize,
    ) -> Result<T, ApiError> {
        self.call_with(method, path, body.map(|body| ("application/json", body.into())), retries).await
    }

    /// Like [`Self::call`], for a body with its media type.
    pub(super) async fn call_with<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, tokio_tungstenite::tungstenite::Bytes)>,
        retries: usize,
    ) -> Result<T, ApiError> {
        let request = || {
            let request = self.request(method.clone(), path)?;
            Ok(match &body {
                Some((media_type, body)) => request.header(CONTENT_TYPE, *media_type).body(body.clone()),
                None => request,
            })
        };
        let response = self.send_with_retries(retries, request).await?;
        if (200..300).contains(&response.status) {
            return Ok(deserialize(&response.body)?);
        }
        Err(ApiError::from_response(response.status, &response.parse()?.body["error"]))
    }
}

pub(super) fn stream_path(stream: &str, rest: &str) -> String {
    format!("/v1/streams/{}{rest}", percent_encode(stream))
}

pub(super) fn random_key() -> String {
    uuid::Uuid::new_v4().hyphenated().to_string()
}
