//! Runs the parsers of table files off the async runtime and contains their panics.

use std::fmt::Display;

use streamcast_columnar::catch_decode_panic;
use streamcast_sys::spawn_blocking;

use crate::iceberg_table::error::TableError;

/// Runs `parse` on the blocking thread pool. An error or panic is reported as corruption of the file at `uri`.
pub(crate) async fn parse_blocking<T: Send + 'static, E: Display + 'static>(
    uri: &str,
    parse: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, TableError> {
    let parsed = spawn_blocking(move || catch_decode_panic(parse)).await;
    let parsed = parsed.unwrap_or_else(|error| Err(error.to_string()));
    parsed.map_err(|reason| TableError::Corrupt { uri: uri.to_owned(), reason })
}
