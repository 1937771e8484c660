//! File sizes for compaction planning.
//!
//! A stream with `sort_by` sorts each file in memory, so its files have a second size limit, in Arrow bytes. The plans
//! work with one size per file: whichever of the two is closer to its limit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use streamcast_table::{ParquetSource, read_arrow_bytes};

use crate::catalog::{LogFileListView, ParquetFileEntry};
use crate::maintenance::context::run_blocking;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Arrow size of each local file of a sorted stream, by URI. Holds only the files of the latest plan.
#[derive(Default)]
pub(crate) struct ArrowSizeCache(Mutex<HashMap<String, u64>>);

/// Returns the size of each file of `view`, in bytes comparable to [`StreamMaintenanceState::target_compact_bytes`].
pub(crate) async fn planning_sizes(
    stream: &Arc<StreamMaintenanceState>,
    view: &Arc<LogFileListView>,
) -> Result<Vec<u64>, MaintenanceError> {
    if stream.options.sort_by.is_empty() {
        return Ok(view.files.iter().map(|file| file.size_bytes).collect());
    }
    let (stream, view) = (Arc::clone(stream), Arc::clone(view));
    run_blocking(move || {
        let cache = || stream.arrow_sizes.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = std::mem::take(&mut *cache());
        let mut current = HashMap::new();
        let scale = stream.target_compact_bytes() as f64 / stream.options.sorted_file_bytes as f64;
        let size = |file: &Arc<ParquetFileEntry>| {
            // A file whose footer cannot be read keeps its size on disk; the merge then reports and excludes it.
            let read = || read_arrow_bytes(&ParquetSource::from_path(file.path.as_deref()?).ok()?).ok();
            let Some(arrow_bytes) = known.remove(&file.uri).or_else(read) else { return file.size_bytes };
            current.insert(file.uri.clone(), arrow_bytes);
            file.size_bytes.max((arrow_bytes as f64 * scale) as u64)
        };
        let sizes = view.files.iter().map(size).collect();
        *cache() = current;
        Ok(sizes)
    })
    .await
}
