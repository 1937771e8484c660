//! Searches the rows that an erasure by filter does not find by replay: finished logs, rows that exist only in the
//! table, and expired rows that are not deleted yet (docs/reference/http-api.md#erasures).

use std::sync::Arc;

use streamcast_proto::CompiledFilter;
use streamcast_table::ParquetRowReader;
use tokio::runtime::Handle;

use super::finished_logs;
use crate::boxed::boxed;
use crate::catalog::ParquetFileEntry;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::file_source::open_source;
use crate::maintenance::replay_archive::replayable_filter;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Returns up to `limit` ascending offsets of unerased rows that match `filter` and that replays cannot reach. A column
/// missing from an older log reads as null.
pub(crate) async fn find_unreplayable(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    filter: Arc<CompiledFilter>,
    limit: usize,
) -> Result<Vec<i64>, MaintenanceError> {
    let finished_logs::FinishedLogsToPurge { mut logs, incomplete, .. } = tokio::select! {
        biased;
        // Abort the search once the stream is unregistered: adding its logs to the catalog would displace those of a
        // new stream with the same name.
        () = stream.wait_unregistered() => return Err(MaintenanceError::StreamNotRegistered(stream.name.clone())),
        // Pass `i64::MAX` to open all finished logs for the search, not only those with erased rows left to purge.
        found = boxed(finished_logs::find_unpurged(context, stream, i64::MAX)) => found?,
    };
    incomplete.map_or(Ok(()), Err)?;
    logs.push(Arc::clone(stream));
    let (context, current, handle) = (Arc::clone(context), Arc::clone(stream), Handle::current());
    run_blocking(move || {
        let mut found = Vec::new();
        context.read_journal(|reader| {
            for log in &logs {
                let view = log.view(&context.catalog)?;
                let is_replayable = replayable_filter(log);
                let floor = log.retention_floor.highest();
                let replayed = |file: &ParquetFileEntry| is_replayable(file) && file.start >= floor;
                let filter = filter.for_earlier_log(log.layout.schema());
                for file in view.files.iter().filter(|file| log.log != current.log || !replayed(file)) {
                    let source = open_source(&context.store, Some(&handle), file)?;
                    let mut rows = ParquetRowReader::open(source, &log.layout, view.start_offset, i64::MAX)?
                        .expect_row_count(file.rows)?;
                    let mut erased = reader.in_hole(log.id);
                    while let Some(row) = rows.peek()? {
                        let offset = row.offset;
                        if filter.matches(row.line) && !erased(offset)? {
                            found.push(offset);
                            if found.len() == limit {
                                return Ok(());
                            }
                        }
                        rows.advance();
                    }
                }
            }
            Ok(())
        })?;
        Ok(found)
    })
    .await
}
