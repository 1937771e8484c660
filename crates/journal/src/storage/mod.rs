//! The journal's on-disk state: the database schema, the queries on its tables, and the files next to it.

pub(crate) mod checksum;
pub(crate) mod count_cache;
pub(crate) mod cursors;
pub(crate) mod database;
pub(crate) mod eviction;
pub(crate) mod high_watermark;
pub(crate) mod holes;
pub(crate) mod loads;
pub(crate) mod mark_history;
pub(crate) mod publisher_owners;
pub(crate) mod publisher_state;
pub(crate) mod receipts;
pub(crate) mod rollback;
pub(crate) mod root_lock;
pub(crate) mod stream_records;
pub(crate) mod timestamps;
pub(crate) mod views;
