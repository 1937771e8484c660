//! Finds Parquet files that are newer than the catalog and the journal. A crash cannot leave such a file, because a
//! write intent precedes every rename; restoring a backup over the data root can.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use streamcast_columnar::TableLayout;
use streamcast_sys::may_exist;
use streamcast_table::FileNameFormat;

use crate::catalog::{LogId, ParquetFileCatalog};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::{list_data_files, read_offset_range};

/// Returns an uncataloged file in the `data` directory that has offsets at or above `end`, with its last offset. Safe
/// to call during seals and compactions.
///
/// # Errors
/// Fails if a candidate file or the catalog cannot be read.
pub(crate) fn find_newer_file(
    catalog: &ParquetFileCatalog,
    log: Option<LogId>,
    data: &Path,
    layout: &TableLayout,
    end: i64,
) -> Result<Option<(PathBuf, i64)>, MaintenanceError> {
    let listed = list_data_files(data)?;
    // Read intents, live files and trash in the order a file passes through these states, so none is missed.
    let intents = catalog.intents()?;
    let view = log.and_then(|log| catalog.log(log));
    let trash = log.map(|log| catalog.trash_of(log)).transpose()?.unwrap_or_default();
    let recorded = view.iter().flat_map(|view| &view.files).map(|file| Path::new(&file.uri));
    let discarded = trash.iter().map(|trash| Path::new(&trash.uri));
    let known = intents.iter().map(|intent| intent.path.as_path()).chain(recorded).chain(discarded);
    // Compare file names instead of paths, because symlinks can give one directory two paths. The names have a random
    // part, so they are unique.
    let known: HashSet<_> = known.filter_map(Path::file_name).collect();
    for (file, _) in listed {
        if file.extension() != Some("parquet".as_ref()) || file.file_name().is_some_and(|name| known.contains(name)) {
            continue;
        }
        // Take a file's offset range from its name where possible (sealed files have it there). This avoids opening
        // most uncataloged files, which are compaction inputs awaiting snapshot expiry.
        let found = match FileNameFormat::sealed_offsets(&file) {
            None => read_offset_range(layout, &file)?,
            named => named,
        };
        if let Some(found) = found.filter(|found| found.end > end && may_exist(&file)) {
            return Ok(Some((file, found.end - 1)));
        }
    }
    Ok(None)
}
