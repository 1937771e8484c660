//! The files of a table, read by libraries that panic on some damaged bytes.

use std::fmt::Display;

use streamcast_sys::runtime::spawn_blocking;

use super::error::TableError;
use crate::guard::guarded;

/// Has a thread for work that blocks `parse` the file at `uri`. If that fails or panics, the file is damaged.
pub(super) async fn apart<T: Send + 'static, E: Display + 'static>(
    uri: &str,
    parse: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, TableError> {
    let parsed = spawn_blocking(move || guarded(parse)).await;
    let parsed = parsed.unwrap_or_else(|error| Err(error.to_string()));
    parsed.map_err(|what| TableError::Damaged { uri: uri.to_owned(), what })
}
