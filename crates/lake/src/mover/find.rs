//! Finding rows that no replay gives: those of logs that are over, and those that only the table has (docs/batches.md,
//! "Erasures").

use std::sync::Arc;

use streamcast_proto::schema::Predicate;
use streamcast_table::columns::FileRows;
use tokio::runtime::Handle;

use super::error::MoverError;
use super::finished;
use super::replay::readable;
use super::shared::{Shared, blocking};
use super::source::source_of;
use super::stream::Moved;
use crate::boxed::boxed;

/// The offsets of matching rows of a stream that are not erased and that no replay gives, ascending; no more than `most`
/// of them. A column that a log lacks is null there.
pub(super) async fn find(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    filter: Arc<Predicate>,
    most: usize,
) -> Result<Vec<i64>, MoverError> {
    let finished::Finished { mut logs, untold, .. } = tokio::select! {
        biased;
        // The logs are recorded in the catalog, in the place of those of any other stream that has the name by then.
        () = stream.has_left() => return Err(MoverError::Unknown(stream.name.clone())),
        // Purged or not, all of them are looked at.
        found = boxed(finished::find(shared, stream, i64::MAX)) => found?,
    };
    untold.map_or(Ok(()), Err)?;
    logs.push(Arc::clone(stream));
    let (shared, current, handle) = (Arc::clone(shared), Arc::clone(stream), Handle::current());
    blocking(move || {
        let mut found = Vec::new();
        shared.read(|reader| {
            for log in &logs {
                let view = log.view(&shared.catalog)?;
                let replayed = readable(log);
                let filter = filter.for_earlier_log(current.layout.schema(), log.layout.schema());
                for file in view.files.iter().filter(|file| log.log != current.log || !replayed(file)) {
                    let source = source_of(&shared.store, Some(&handle), file)?;
                    let mut rows =
                        FileRows::open(source, &log.layout, view.start_offset, i64::MAX)?.expecting(file.rows)?;
                    let mut erased = reader.in_hole(log.id);
                    while let Some(row) = rows.peek()? {
                        let offset = row.offset;
                        if filter.matches(row.line) && !erased(offset)? {
                            found.push(offset);
                            if found.len() == most {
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
