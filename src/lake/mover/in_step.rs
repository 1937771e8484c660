//! Whether the journal, the catalog and the table of a stream are of the same time. Whoever has put one of them back from a copy,
//! or deleted it, is told before an offset is given out again or a file is taken for nobody's.

use std::sync::atomic::Ordering::Relaxed;

use super::clean::{list, recorded_here};
use super::error::MoverError;
use super::shared::Shared;
use super::stream::Moved;
use crate::journal::StreamRecord;
use crate::lake::table::Table;

/// The catalog is neither ahead of the journal, nor has it forgotten files whose rows have left that.
pub(super) fn check_catalog(shared: &Shared, stream: &Moved, record: &StreamRecord) -> Result<(), MoverError> {
    let view = stream.view(&shared.catalog)?;
    let (sealed_end, end) = (view.sealed_end, record.end_offset);
    if sealed_end > end {
        // The next rows would count as sealed, and be deleted.
        return Err(MoverError::Ahead { stream: stream.name.clone(), sealed_end, end });
    }
    let from = sealed_end.max(record.floor.unwrap_or(i64::MIN));
    if from >= end {
        return Ok(());
    }
    let (to, skipped) = shared.read(|reader| {
        let to = reader.first_offset(stream.id)?.unwrap_or(end).max(from);
        Ok((to, reader.skipped_between(stream.id, from, to)?))
    })?;
    if skipped == to.abs_diff(from) {
        return Ok(());
    }
    let known = recorded_here(shared, stream)?;
    for directory in stream.directories() {
        let mut files = list(&directory)?.into_iter().map(|(path, _)| path);
        if let Some(file) = files.find(|path| path.extension() == Some("parquet".as_ref()) && !known.contains(path)) {
            return Err(MoverError::Forgotten { stream: stream.name.clone(), from, to, file });
        }
    }
    // Nothing here has them; sealing says so, and the other streams are served.
    Ok(())
}

/// The table knows of no offset that is still to be given out.
pub(super) fn check_table(stream: &Moved, table: &Table) -> Result<(), MoverError> {
    let (issued, end) = (table.issued_through().unwrap_or(i64::MIN), stream.counters.end_offset.load(Relaxed));
    if issued >= end { Err(MoverError::Behind { location: stream.location.clone(), issued, end }) } else { Ok(()) }
}

/// The same before the first row is taken, for a table on this machine. One that cannot be read, or is somebody else's by now, is
/// for publishing to tell of.
pub(super) async fn check_local_table(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    if stream.is_local()
        && let Ok(Some(table)) = Table::open(&shared.store, &stream.location).await
        && table.check_owner(stream.owner.as_ref()).is_ok()
    {
        check_table(stream, &table)?;
    }
    Ok(())
}
