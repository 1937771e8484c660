//! Calls to the admin API (docs/reference/http-api.md#admin-api).

use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde_json::Value;
use streamcast_proto::json;

use super::{ControlApiClient, MAX_RESPONSE_BYTES};
use crate::error::{ClientError, HttpStatusError};

/// The outcome of an admin operation that reached the broker.
#[derive(Debug, Clone, PartialEq)]
pub enum AdminOutcome {
    /// The operation succeeded. Holds its result object.
    Succeeded(Value),
    /// The operation was rejected or failed. Holds the error object, with `kind`, `code`, `message` and `help`.
    Failed(Value),
}

impl ControlApiClient {
    /// Runs the admin operation called `operation` and waits for its end, however long it takes. `progress` receives
    /// the broker's progress reports, which are null if the operation has none.
    ///
    /// The request is never retried. If the future is dropped or the connection is lost, the operation still runs.
    ///
    /// # Errors
    /// [`ClientError`] if the broker is unreachable, denies access, or has no admin API at this address.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use streamcast_client::{AdminOutcome, ControlApiClient, TlsTrustStore};
    ///
    /// # async fn example() -> Result<(), streamcast_client::ClientError> {
    /// let client = ControlApiClient::new("http://127.0.0.1:8765", None, TlsTrustStore::default())?;
    /// match client.admin("flush", &serde_json::json!({"stream": "trades"}), |_progress| {}).await? {
    ///     AdminOutcome::Succeeded(result) => println!("{} rows are published", result["rows"]),
    ///     AdminOutcome::Failed(error) => eprintln!("{}", error["message"]),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn admin(
        &self,
        operation: &str,
        body: &Value,
        progress: impl FnMut(Value),
    ) -> Result<AdminOutcome, ClientError> {
        self.send_admin(operation, "application/json", body.to_string().into(), progress).await
    }

    /// Like [`Self::admin`], for an operation that takes the binary `data` after the line with `body`.
    ///
    /// # Errors
    /// As for [`Self::admin`].
    pub async fn admin_with_data(
        &self,
        operation: &str,
        body: &Value,
        data: &[u8],
    ) -> Result<AdminOutcome, ClientError> {
        let body = [format!("{body}\n").as_bytes(), data].concat();
        self.send_admin(operation, "application/octet-stream", body, drop).await
    }

    async fn send_admin(
        &self,
        operation: &str,
        content_type: &str,
        body: Vec<u8>,
        mut progress: impl FnMut(Value),
    ) -> Result<AdminOutcome, ClientError> {
        let request = self.request(Method::POST, &format!("/v1/admin/{operation}"))?.body(body);
        let request = request.header(CONTENT_TYPE, content_type).header(ACCEPT, "application/x-ndjson");
        let mut response = request.send().await.map_err(|error| self.classify(&error))?;
        let (status, mut unread) = (response.status().as_u16(), Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(|error| self.classify(&error))? {
            if unread.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(ClientError::ConnectionLost(format!("response exceeds {MAX_RESPONSE_BYTES} bytes")));
            }
            let mut searched = unread.len();
            unread.extend_from_slice(&chunk);
            while let Some(end) = memchr::memchr(b'\n', &unread[searched..]).map(|at| searched + at) {
                let mut line: Value = json::deserialize(&unread[..end]).unwrap_or_default();
                match line.get_mut("progress") {
                    Some(report) => progress(report.take()),
                    None => return outcome(status, line),
                }
                unread.drain(..=end);
                searched = 0;
            }
        }
        outcome(status, json::deserialize(&unread).unwrap_or_default())
    }
}

/// Interprets the last line of a response.
fn outcome(status: u16, mut line: Value) -> Result<AdminOutcome, ClientError> {
    if line["error"]["kind"].is_string() {
        return Ok(AdminOutcome::Failed(line["error"].take()));
    }
    match status {
        200 if line["result"].is_object() => Ok(AdminOutcome::Succeeded(line["result"].take())),
        200 => Err(ClientError::Protocol("the response has no result".to_owned())),
        _ => Err(HttpStatusError::from_status(status).into()),
    }
}
