//! The reasons for which the task of a view starts again from its committed progress.

use streamcast_query::QueryError;
use streamcast_streams::RequestError;

pub(crate) type Result<T, E = Interruption> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) enum Interruption {
    /// The cause may pass by itself.
    Retry(String),
    /// The same rows would fail again.
    Failed(String),
    /// A batch has failed. Smaller batches will find its row.
    Narrow(Narrowing),
}

/// A limit on the size of batches, near a row that fails.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Narrowing {
    /// The sum of the positions from which the limit applies, and that at which it ends.
    pub(crate) from: i64,
    pub(crate) until: i64,
    pub(crate) max_rows: usize,
}

impl From<QueryError> for Interruption {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Invalid(reason) => Self::Failed(reason),
            error => Self::Retry(error.to_string()),
        }
    }
}

impl From<RequestError> for Interruption {
    fn from(error: RequestError) -> Self {
        Self::Retry(error.message)
    }
}
