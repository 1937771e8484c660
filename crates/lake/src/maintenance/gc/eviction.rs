//! Evicts published files from the local tier.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_sys::now_us;

use crate::catalog::ParquetFileEntry;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::pipeline::republish;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Delay before an evicted or replaced local file is deleted, for replays that are about to open it.
pub(crate) const LOCAL_DELETE_DELAY: Duration = Duration::from_secs(60);

/// Evicts the oldest local copies that exceed `local_max_bytes` or `local_retention`.
pub(crate) async fn evict_by_policy(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<usize, MaintenanceError> {
    // Do not evict if the Iceberg table is local, since that frees no space, or unreachable, since it cannot confirm
    // that it has the files.
    if stream.is_local() || !stream.reachable.load(Relaxed) {
        return Ok(0);
    }
    // Skip eviction while a compaction or purge is running, because it may be reading the local files.
    let Ok(_rewrite_guard) = stream.rewrite_lock.try_lock() else { return Ok(0) };
    let settings = &stream.settings;
    let oldest_us = settings.local_retention.map(|kept| now_us() - kept.as_micros() as i64);
    evict(context, stream, |files| select_evictions(files, settings.local_max_bytes, oldest_us)).await
}

/// Evicts all published files from the local tier, regardless of the configured limits.
pub(crate) async fn evict_all(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<usize, MaintenanceError> {
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    evict(context, stream, |files| select_evictions(files, None, Some(i64::MAX))).await
}

/// Evicts the local copies of the Parquet files that `choose` selects by start offset, after verifying that the Iceberg
/// table has them.
async fn evict(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    choose: impl Fn(&[Arc<ParquetFileEntry>]) -> Vec<i64>,
) -> Result<usize, MaintenanceError> {
    let mut starts = choose(&stream.view(&context.catalog)?.files);
    let Some(last) = starts.last() else { return Ok(0) };
    republish::verify_uploaded(context, stream, *last).await?;
    // Select the files to evict again: verifying the uploads may have marked some files as unpublished.
    let still = choose(&stream.view(&context.catalog)?.files);
    starts.retain(|start| still.binary_search(start).is_ok());
    context.catalog.evict_local(stream.log, &starts, deadline_us(LOCAL_DELETE_DELAY))?;
    Ok(starts.len())
}

/// Returns the start offsets of the oldest files to evict. The local tier always remains a suffix of the log.
fn select_evictions(files: &[Arc<ParquetFileEntry>], max_bytes: Option<u64>, oldest_us: Option<i64>) -> Vec<i64> {
    let local = || files.iter().filter(|file| file.local);
    let mut bytes: u64 = local().map(|file| file.size_bytes).sum();
    let mut starts = Vec::new();
    for file in local() {
        let over_size_limit = max_bytes.is_some_and(|max_bytes| bytes > max_bytes);
        let too_old = oldest_us.is_some_and(|oldest_us| file.ts_us.1 < oldest_us);
        if !(over_size_limit || too_old) || !file.published {
            break;
        }
        bytes -= file.size_bytes;
        starts.push(file.start);
    }
    starts
}

/// Returns the Unix time in microseconds that is `grace` from now.
pub(crate) fn deadline_us(grace: Duration) -> i64 {
    now_us().saturating_add(i64::try_from(grace.as_micros()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::ParquetFileOrigin;

    fn file(start: i64, published: bool) -> Arc<ParquetFileEntry> {
        Arc::new(ParquetFileEntry {
            start,
            end: start + 10,
            rows: 10,
            size_bytes: 100,
            ts_us: (start, start + 9),
            uri: String::new(),
            path: None,
            local: true,
            published,
            tier: ParquetFileOrigin::Sealed,
            created_us: 0,
        })
    }

    #[test]
    fn evicts_oldest_files_up_to_first_unpublished() {
        let files = [file(1, true), file(11, true), file(21, false), file(31, true)];
        assert_eq!(select_evictions(&files, None, None), [0; 0]);
        assert_eq!(select_evictions(&files, Some(400), None), [0; 0]);
        assert_eq!(select_evictions(&files, Some(399), None), [1]);
        assert_eq!(select_evictions(&files, Some(0), None), [1, 11]);
        assert_eq!(select_evictions(&files, None, Some(11)), [1]);
        assert_eq!(select_evictions(&files, None, Some(i64::MAX)), [1, 11]);
    }
}
