//! Files of a later time than the catalog and the journal. No crash leaves one, for a file is noted before it has its name; a backup
//! that is put back does, and no table need know of its rows.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::clean::{list, offsets_in};
use super::error::MoverError;
use crate::lake::catalog::{Catalog, LogView};
use crate::lake::columns::{FileName, Layout};

/// A file in the `data` directory of a `log` that the catalog does not know and that has offsets from `end` on, with the last of them.
///
/// # Errors
/// When that cannot be told of one, or the catalog cannot be read.
pub fn later_file(
    catalog: &Catalog,
    log: Option<&LogView>,
    data: &Path,
    layout: &Layout,
    end: i64,
) -> Result<Option<(PathBuf, i64)>, MoverError> {
    let listed = list(data)?;
    // By their names, which have a random part: behind a link a directory is spelled in two ways.
    let noted = catalog.intents()?;
    let recorded = log.iter().flat_map(|log| &log.files).map(|file| Path::new(&file.uri));
    let known = noted.iter().map(|intent| intent.path.as_path()).chain(recorded);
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
        if let Some(found) = found.filter(|found| found.end > end) {
            return Ok(Some((file, found.end - 1)));
        }
    }
    Ok(None)
}
