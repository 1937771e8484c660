//! Reads a stream's published tables: catch-up, snapshots and live views. Also copies cursor files to a bucket.

mod batches;
mod error;
mod live_task;
mod live_view;
mod options;
mod remote_cursor;
mod snapshot;
mod snapshot_builder;
mod tables;
mod tail;
mod view_filter;

pub use batches::{RecordBatches, Scan};
pub use error::HistoryError;
pub use live_view::{LiveView, LiveViewBuilder};
pub use options::CatchUpOptions;
pub(crate) use options::SubscriptionHistoryOptions;
pub(crate) use remote_cursor::{CursorUploader, RemoteCursor};
pub use snapshot::Snapshot;
pub use snapshot_builder::{AsOf, SnapshotBuilder};
pub(crate) use tables::{PublishedTables, ReplayGap, metadata_uri, object_store};
