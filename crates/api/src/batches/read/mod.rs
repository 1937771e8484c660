pub(crate) mod arrow_stream;
pub(crate) mod chunks;
pub(crate) mod coalesce;
pub(crate) mod follow;
pub(crate) mod page;
pub(crate) mod render;
