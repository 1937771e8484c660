//! Matches the column names of a file with those of a stream.

use std::collections::HashSet;

use streamcast_proto::Schema;

/// Returns the letters that identify a name, so that `Adj Close` and `<ADJCLOSE>` equal `adj_close`.
fn significant(name: &str) -> impl Iterator<Item = char> {
    let is_ignored = |letter: &char| letter.is_whitespace() || "_-.<>#\u{feff}".contains(*letter);
    name.chars().filter(move |letter| !is_ignored(letter)).flat_map(char::to_lowercase)
}

/// Returns the index of the stream's column for each of a file's `names`. A name that differs in case, spaces or
/// separators matches if only one column fits it, and no other name is exactly that column's.
pub(super) fn match_columns(names: &[impl AsRef<str>], schema: &Schema) -> Vec<Option<usize>> {
    let mut matches: Vec<_> = names.iter().map(|name| schema.find(name.as_ref())).collect();
    let mut is_taken = vec![false; schema.columns().len()];
    matches.iter().flatten().for_each(|column| is_taken[*column] = true);
    for (name, found) in names.iter().zip(&mut matches) {
        if found.is_some() || significant(name.as_ref()).next().is_none() {
            continue;
        }
        let fits = |index: &usize| {
            !is_taken[*index] && significant(&schema.columns()[*index].name).eq(significant(name.as_ref()))
        };
        let mut similar = (0..is_taken.len()).filter(fits);
        if let (only, None) = (similar.next(), similar.next()) {
            *found = only;
        }
    }
    matches
}

/// The names of a stream's columns, for recognizing a header.
pub(super) struct KnownNames(HashSet<String>);

impl KnownNames {
    pub(super) fn new(schema: Option<&Schema>) -> Self {
        let columns = schema.map_or(&[][..], Schema::columns);
        Self(columns.iter().map(|column| significant(&column.name).collect()).collect())
    }

    /// Returns the number of columns that `cells` name.
    pub(super) fn count(&self, cells: &[String]) -> usize {
        let names = cells.iter().filter(|cell| !cell.is_empty()).map(|cell| significant(cell).collect::<String>());
        names.filter(|name| self.0.contains(name)).collect::<HashSet<_>>().len()
    }
}
