//! Erasure of rows (docs/reference/http-api.md#erasures).

use std::time::{Duration, Instant};

use reqwest::Method;
use serde::de::IgnoredAny;
use serde_json::json;

use super::typed::{ApiError, EntryPage, Erasure, random_key, stream_path};
use super::{ControlApiClient, MAX_RETRIES};
use crate::address::percent_encode;

/// A 503 that takes this long means that the request timed out, while the broker's search for the rows goes on.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The rows that an erasure removes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowSelection {
    /// The rows that match a non-empty filter. It is JSON text, so that long numbers keep their digits.
    Filter(String),
    /// The rows at these offsets.
    Offsets(Vec<u64>),
    /// The rows with these entry ids.
    Ids(Vec<String>),
}

impl ControlApiClient {
    /// Erases rows, and waits for the result however long the search takes. Retries share one idempotency key.
    ///
    /// # Errors
    /// [`ApiError`]. After [`ApiError::Client`] or status 503, the erasure may still complete.
    pub async fn erase(&self, stream: &str, rows: &RowSelection) -> Result<Erasure, ApiError> {
        self.erase_with(stream, rows, "").await
    }

    /// Like [`Self::erase`], and appends `replacements`, each a JSON object, in the same transaction.
    ///
    /// # Errors
    /// As for [`Self::erase`]. It also fails if no row is selected, or a replacement is invalid or a duplicate.
    pub async fn amend(&self, stream: &str, rows: &RowSelection, replacements: &[String]) -> Result<Erasure, ApiError> {
        self.erase_with(stream, rows, &format!(r#","replacements":[{}]"#, replacements.join(","))).await
    }

    /// Erases `rows` with a request that ends in the members `more`.
    async fn erase_with(&self, stream: &str, rows: &RowSelection, more: &str) -> Result<Erasure, ApiError> {
        let selection = match rows {
            RowSelection::Filter(filter) => format!(r#""where":{filter}"#),
            RowSelection::Offsets(offsets) => format!(r#""offsets":{}"#, json!(offsets)),
            RowSelection::Ids(ids) => format!(r#""entryIds":{}"#, json!(ids)),
        };
        let body = format!(r#"{{"idempotencyKey":"{}",{selection}{more}}}"#, random_key());
        let path = stream_path(stream, "/erasures");
        // The broker is silent while it searches, so the connection has TCP keepalive instead of a read timeout.
        let client = Self::build(reqwest::Client::builder(), self.address.clone(), &self.trust)?;
        loop {
            let started = Instant::now();
            match client.call(Method::POST, &path, Some(body.clone()), MAX_RETRIES).await {
                Err(ApiError::Broker { status: 503, .. }) if started.elapsed() >= MIN_REQUEST_TIMEOUT => {}
                result => return result,
            }
        }
    }

    /// Counts the rows that match `filter`, which is JSON text, by reading them.
    ///
    /// # Errors
    /// [`ApiError`].
    pub async fn count_matching(&self, stream: &str, filter: &str) -> Result<u64, ApiError> {
        let first_page = stream_path(stream, &format!("/entries?limit=10000&where={}", percent_encode(filter)));
        let mut path = first_page.clone();
        let mut count = 0;
        loop {
            let page: EntryPage<IgnoredAny> = self.call(Method::GET, &path, None, MAX_RETRIES).await?;
            count += page.entries.len() as u64;
            if page.cursor == page.head {
                return Ok(count);
            }
            path = format!("{first_page}&after={}", percent_encode(&page.cursor));
        }
    }
}
