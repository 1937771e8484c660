//! The streams of a data root as tables of the query engine.

use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use streamcast_lake::{LogReadSnapshot, StreamReadSnapshot, TableMaintenanceService, UnsealedRowReader};
use streamcast_proto::{DiagnosticDisplayExt as _, ViewKind};
use streamcast_query::{LogSnapshot, QueryError, RowPage, RowPageReader, StreamSnapshot, StreamSource, UnsealedRows};
use streamcast_store::ObjectStoreClient;
use streamcast_streams::StreamManager;

/// A data root as one query sees it. The references are weak, because the engine's threads may outlive the owners.
pub(super) struct DataRootSource {
    pub lake: Weak<TableMaintenanceService>,
    /// Dangling if no broker serves the data root.
    pub manager: Weak<StreamManager>,
    /// Separate from the lake's client, so that uploads never use a connection that the engine's threads drive.
    pub store: ObjectStoreClient,
    /// Bytes of unsealed rows that the query may still copy into snapshots.
    pub copy_budget_bytes: AtomicUsize,
}

#[async_trait]
impl StreamSource for DataRootSource {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        let lake = self.lake.clone();
        let failed = |reason| QueryError::Read { what: "the list of streams".to_owned(), reason };
        run_blocking(move || upgrade(&lake)?.stream_names().map_err(|error| failed(error.coded().to_string()))).await
    }

    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        self.capture(stream, self.copy_budget_bytes.load(Relaxed)).await
    }

    async fn time_column_and_generation(&self, stream: &str) -> Result<(Option<String>, String), QueryError> {
        let (manager, name) = (self.manager.upgrade(), stream.to_owned());
        run_blocking(move || {
            let found = manager.and_then(|manager| Some((manager.find(&name)?, manager.record(&name).ok()??)));
            let (served, record) =
                found.ok_or_else(|| QueryError::Unavailable(format!("stream {name:?} is not being served")))?;
            let (id, build) =
                (served.stream_id.as_deref().unwrap_or_default(), record.view.map_or(0, |view| view.build));
            Ok((served.event_time.as_ref().map(|column| column.name().to_owned()), format!("{id}/{build}")))
        })
        .await
    }

    async fn snapshot_for_schema(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        self.capture(stream, 0).await
    }
}

impl DataRootSource {
    async fn capture(&self, stream: &str, max_copy_bytes: usize) -> Result<StreamSnapshot, QueryError> {
        let (lake, manager, name) = (self.lake.clone(), self.manager.clone(), stream.to_owned());
        let snapshot = run_blocking(move || {
            if let Some(manager) = manager.upgrade() {
                manager.wait_for_takeover(Some(&name)).map_err(|error| {
                    QueryError::Unavailable(format!("cannot read stream {name:?}: {}", error.coded()))
                })?;
            }
            check_queryable(&manager, &name)?;
            let snapshot = upgrade(&lake)?.read_snapshot(&name, max_copy_bytes);
            snapshot.map_err(|error| QueryError::read(&name, error.coded()))?.ok_or(QueryError::UnknownTable(name))
        });
        let StreamReadSnapshot { offsets, holes, finished_logs, live_log, unsealed, view, lease } = snapshot.await?;
        self.copy_budget_bytes.update(Relaxed, Relaxed, |bytes| bytes.saturating_sub(unsealed.copied_bytes()));
        let unsealed = (!unsealed.offsets().is_empty()).then(|| UnsealedRows {
            offsets: unsealed.offsets(),
            reader: Arc::new(UnsealedPages { stream: stream.to_owned(), rows: Arc::new(unsealed) }),
        });
        let schema = Arc::clone(&live_log.schema);
        let convert =
            |LogReadSnapshot { schema, field_ids, files }, unsealed| LogSnapshot { schema, field_ids, files, unsealed };
        let logs = finished_logs.into_iter().map(|log| convert(log, None)).chain([convert(live_log, unsealed)]);
        let (erased, store) = (holes.to_vec(), self.store.clone());
        let latest_by = view.filter(|view| view.kind == ViewKind::Aggregates).map(|view| view.key);
        Ok(StreamSnapshot {
            schema,
            offsets,
            erased,
            latest_by,
            logs: logs.collect(),
            store,
            guard: Some(Box::new(lease)),
        })
    }
}

/// Refuses a stream that stores no rows, or whose files may hang.
pub(super) fn check_queryable(manager: &Weak<StreamManager>, name: &str) -> Result<(), QueryError> {
    let Some(manager) = manager.upgrade() else { return Ok(()) };
    if let Some(failure) = manager.failure(name) {
        return Err(QueryError::read(name, format_args!("it is out of service: {failure}")));
    }
    match manager.find(name).is_some_and(|stream| stream.stream_id.is_none()) {
        true => Err(QueryError::Invalid(format!("stream {name:?} is live-only and stores no rows"))),
        false => Ok(()),
    }
}

struct UnsealedPages {
    stream: String,
    rows: Arc<UnsealedRowReader>,
}

#[async_trait]
impl RowPageReader for UnsealedPages {
    fn is_dense(&self) -> bool {
        true
    }

    async fn read_page(&self, offsets: Range<i64>) -> Result<RowPage, QueryError> {
        let (stream, rows) = (self.stream.clone(), Arc::clone(&self.rows));
        run_blocking(move || {
            let mut page = RowPage::default();
            let next = rows.read_page(offsets, &mut |offset, ts_us, json| page.push(offset, ts_us, json));
            page.next_offset = next.map_err(|error| QueryError::read(&stream, error.coded()))?;
            Ok(page)
        })
        .await
    }

    async fn skip_before(&self, offsets: Range<i64>, ts_us: i64) -> Result<i64, QueryError> {
        Ok(self.rows.first_offset_since(ts_us).min(offsets.end).max(offsets.start))
    }
}

fn upgrade(lake: &Weak<TableMaintenanceService>) -> Result<Arc<TableMaintenanceService>, QueryError> {
    lake.upgrade().ok_or_else(|| QueryError::Internal("the data root is closed".to_owned()))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, QueryError> + Send + 'static,
) -> Result<T, QueryError> {
    streamcast_sys::spawn_blocking(work).await.map_err(|error| QueryError::Internal(error.to_string()))?
}
