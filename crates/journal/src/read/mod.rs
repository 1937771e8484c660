//! The read path: replays served by the reader pool, and bulk reads for maintenance.
//!
//! Readers use their own connections and keep transactions short, so that they do not block WAL resets.

pub(crate) mod archive;
pub(crate) mod encoder;
pub(crate) mod erasures;
mod export;
mod fair_queue;
mod page;
mod page_cache;
mod page_job;
pub(crate) mod pool;
pub(crate) mod request;
pub(crate) mod retention_floor;
pub(crate) mod row_reader;
mod scan;
pub(crate) mod source;
