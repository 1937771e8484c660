//! Files of a later time than the catalog and the journal. No crash leaves one, for a file is noted before it has its name; a backup
//! that is put back does, and no table need know of its rows.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use streamcast_sys::disk::may_exist;
use streamcast_table::columns::{FileName, Layout};

use super::clean::{list, offsets_in};
use super::error::MoverError;
use crate::catalog::{Catalog, LogId};

/// A file in the `data` directory of a `log` that the catalog does not know and that has offsets from `end` on, with the last of them.
/// Rows may be sealed and gathered meanwhile.
///
/// # Errors
/// When that cannot be told of one, or the catalog cannot be read.
pub fn later_file(
    catalog: &Catalog,
    log: Option<LogId>,
    data: &Path,
    layout: &Layout,
    end: i64,
) -> Result<Option<(PathBuf, i64)>, MoverError> {
    let listed = list(data)?;
    // In the order in which a file becomes these, and then it is gone.
    let noted = catalog.intents()?;
    let view = log.and_then(|log| catalog.log(log));
    let trash = log.map(|log| catalog.trash_of(log)).transpose()?.unwrap_or_default();
    let recorded = view.iter().flat_map(|view| &view.files).map(|file| Path::new(&file.uri));
    let discarded = trash.iter().map(|trash| Path::new(&trash.uri));
    let known = noted.iter().map(|intent| intent.path.as_path()).chain(recorded).chain(discarded);
    // By their names, which have a random part: behind a link a directory is spelled in two ways.
    let known: HashSet<_> = known.filter_map(Path::file_name).collect();
    for (file, _) in listed {
        if file.extension() != Some("parquet".as_ref()) || file.file_name().is_some_and(|name| known.contains(name)) {
            continue;
        }
        // Most were merged away and wait for old states of the table to expire. Only the name of a sealed one tells its end.
        let found = match FileName::sealed_offsets(&file) {
            None => offsets_in(layout, &file)?,
            named => named,
        };
        if let Some(found) = found.filter(|found| found.end > end && may_exist(&file)) {
            return Ok(Some((file, found.end - 1)));
        }
    }
    Ok(None)
}
