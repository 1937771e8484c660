//! The read path of the batch API: pages, long polls, streaming reads and their encodings.

pub(crate) mod arrow_stream;
pub(crate) mod coalesce;
pub(crate) mod erasures;
pub(crate) mod follow;
pub(crate) mod page;
pub(crate) mod projection;
pub(crate) mod range;
