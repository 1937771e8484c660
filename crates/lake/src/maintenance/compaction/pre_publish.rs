//! Pre-publish compaction: merges sealed files before they are committed to the Iceberg table.
//!
//! A busy stream seals many files between two commits, and files replaced in a table remain until their snapshots
//! expire. Merging first leaves about one file per commit, and the inputs can be deleted after a short delay because no
//! snapshot references them. A crash leaves either the merged file or a write intent that the next startup cleans up.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_sys::failpoint;
use tokio::time::{Instant, timeout_at};

use super::file_sizes::planning_sizes;
use super::merge::write_merged;
use super::plan::MAX_INPUTS;
use crate::catalog::{ParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::eviction::{LOCAL_DELETE_DELAY, deadline_us};
use crate::maintenance::pipeline::sealing::view_metrics;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Merges runs of adjacent unpublished files and returns the number of inputs. Starts no further merge after
/// `publish_every` or while a client waits for publication, so fast sealing cannot starve publishing.
pub(crate) async fn compact_unpublished(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<usize, MaintenanceError> {
    // Lock the Iceberg table, so that no input file is published while it is being compacted.
    let _table = stream.table.lock().await;
    let mut merged = 0;
    let deadline = Instant::now() + stream.settings.publish_every;
    let has_time = || Instant::now() < deadline && stream.awaited_flush_lock.try_lock().is_ok();
    while !stream.stopped.load(Relaxed) && (merged == 0 || has_time()) {
        let view = stream.view(&context.catalog)?;
        let commit_attempted_end = stream.commit_attempted_end.load(Relaxed);
        let sizes = planning_sizes(stream, &view).await?;
        let Some(run) = next_run(&view.files, &sizes, commit_attempted_end, stream.target_compact_bytes()) else {
            break;
        };
        let inputs = &view.files[run];
        if !context.may_compact(stream, inputs.iter().map(|file| file.size_bytes).sum()) {
            break;
        }
        let Ok(Ok(_permit)) = timeout_at(deadline, stream.domain.pre_publish_permits.acquire()).await else { break };
        let new = write_merged(context, stream, &view, inputs).await?;
        let range = (new.file.start, new.file.end);
        let after = context.catalog.replace(stream.log, range, &[new], deadline_us(LOCAL_DELETE_DELAY))?;
        failpoint("pre-publish: catalog updated");
        stream.shared.lake.update(&view_metrics(&after));
        stream.shared.metrics.merged_files_total.fetch_add(inputs.len() as u64, Relaxed);
        merged += inputs.len();
    }
    Ok(merged)
}

/// Returns the index range of the first adjacent unpublished files to merge. Skips files that were already merged, and
/// files below `commit_attempted_end`, which may be in the Iceberg table.
fn next_run(
    files: &[Arc<ParquetFileEntry>],
    sizes: &[u64],
    commit_attempted_end: i64,
    full_bytes: u64,
) -> Option<Range<usize>> {
    let is_candidate = |file: &ParquetFileEntry| {
        !file.published
            && file.start >= commit_attempted_end
            && file.tier == ParquetFileOrigin::Sealed
            && file.local
            && file.path.is_some()
    };
    let mut start = 0;
    while start < files.len() {
        let mut bytes = 0;
        let fits = |(file, size_bytes): &(&Arc<ParquetFileEntry>, &u64)| {
            bytes = size_bytes.saturating_add(bytes);
            is_candidate(file) && bytes <= full_bytes
        };
        let length = files[start..].iter().zip(&sizes[start..]).take(MAX_INPUTS).take_while(fits).count();
        if length > 1 {
            return Some(start..start + length);
        }
        start += 1;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(start: i64, origin: ParquetFileOrigin, published: bool) -> Arc<ParquetFileEntry> {
        Arc::new(ParquetFileEntry {
            start,
            end: start + 10,
            rows: 10,
            size_bytes: 100,
            ts_us: (0, 0),
            uri: String::new(),
            path: Some(std::path::PathBuf::new()),
            local: true,
            published,
            tier: origin,
            created_us: 0,
        })
    }

    #[test]
    fn adjacent_unpublished_files_are_merged_once() {
        let mut files: Vec<_> = (0..4).map(|at| file(at * 10, ParquetFileOrigin::Sealed, at == 0)).collect();
        assert_eq!(next_run(&files, &[100; 200], 0, 10_000), Some(1..4));
        // The first unpublished file may already be in the table.
        assert_eq!(next_run(&files, &[100; 200], 20, 10_000), Some(2..4));
        assert_eq!(next_run(&files, &[100; 200], 30, 10_000), None);
        assert_eq!(next_run(&files, &[100; 200], 0, 200), Some(1..3));
        files[2] = file(20, ParquetFileOrigin::Compacted, false);
        assert_eq!(next_run(&files, &[100; 200], 0, 10_000), None);
        files.extend((4..200).map(|at| file(at * 10, ParquetFileOrigin::Sealed, false)));
        assert_eq!(next_run(&files, &[100; 200], 0, 1 << 20), Some(3..3 + MAX_INPUTS));
    }
}
