//! Named cursors (docs/reference/subscriptions.md#named-cursors).

use reqwest::Method;
use serde::Deserialize;

use super::MAX_RETRIES;
use super::typed::{ApiError, stream_path};
use crate::address::percent_encode;
use crate::client::Client;

/// The position that a consumer has stored on the broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct NamedCursor {
    /// The cursor's name.
    pub name: String,
    /// The offset at which the consumer resumes.
    pub offset: u64,
    /// Number of offsets that it has yet to read.
    pub lag: u64,
}

#[derive(Deserialize)]
struct CursorList {
    cursors: Vec<NamedCursor>,
}

impl Client {
    /// Returns the caller's cursors on `stream`.
    ///
    /// # Errors
    /// See [`ApiError`].
    pub async fn cursors(&self, stream: &str) -> Result<Vec<NamedCursor>, ApiError> {
        let list: CursorList =
            self.http().call(Method::GET, &stream_path(stream, "/cursors"), None, MAX_RETRIES).await?;
        Ok(list.cursors)
    }

    /// Stores `offset` as the one at which the consumer `name` resumes.
    ///
    /// # Errors
    /// See [`ApiError`].
    pub async fn set_cursor(&self, stream: &str, name: &str, offset: u64) -> Result<(), ApiError> {
        self.set_cursor_of((stream, None), name, offset).await
    }

    /// Like [`Self::set_cursor`], but fails with 410 unless the stream has the given id.
    pub(crate) async fn set_cursor_of(
        &self,
        (stream, id): (&str, Option<&str>),
        name: &str,
        offset: u64,
    ) -> Result<(), ApiError> {
        let body = serde_json::json!({"offset": offset, "streamId": id});
        self.change_cursor(Method::PUT, stream, name, Some(body.to_string())).await
    }

    /// Deletes a cursor, if it exists.
    ///
    /// # Errors
    /// See [`ApiError`].
    pub async fn delete_cursor(&self, stream: &str, name: &str) -> Result<(), ApiError> {
        self.change_cursor(Method::DELETE, stream, name, None).await
    }

    async fn change_cursor(
        &self,
        method: Method,
        stream: &str,
        name: &str,
        body: Option<String>,
    ) -> Result<(), ApiError> {
        let path = stream_path(stream, &format!("/cursors/{}", percent_encode(name)));
        self.http().call::<CursorList>(method, &path, body, MAX_RETRIES).await.map(drop)
    }
}
