//! The files that describe a stream, as the broker writes them and every reader parses them
//! (docs/internals/storage-format.md#stream-metadata).

pub(crate) mod field_ids;
pub(crate) mod holes;
pub(crate) mod model;
