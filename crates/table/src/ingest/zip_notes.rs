//! Distinguishes the notes in a zip archive, such as a README, from its data files.

use std::collections::HashSet;

use super::csv_header::is_number_or_time;

const DELIMITERS: [char; 4] = [',', '\t', ';', '|'];

const DATA_EXTENSIONS: [&str; 7] = ["csv", "tsv", "ndjson", "jsonl", "parquet", "arrow", "feather"];

const NOTE_EXTENSIONS: [&str; 17] = [
    "md", "rst", "pdf", "htm", "html", "doc", "docx", "rtf", "png", "jpg", "url", "xml", "rels", "ini", "checksum",
    "md5", "sha256",
];

const NOTE_NAMES: [&str; 13] = [
    "readme",
    "read_me",
    "notes",
    "about",
    "terms",
    "license",
    "licence",
    "copyright",
    "changelog",
    "disclaimer",
    "manifest",
    "metadata",
    "checksums",
];

/// Whether the name of a member marks it as a note.
pub(super) fn is_note_name(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path).to_ascii_lowercase();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
    NOTE_EXTENSIONS.contains(&extension) || (NOTE_NAMES.contains(&stem) && !DATA_EXTENSIONS.contains(&extension))
}

/// Whether `text`, the start of a member, has sentences, but neither columns nor a cell with a number or a time.
pub(super) fn is_prose(text: &str) -> bool {
    let lines = || text.lines().filter(|line| !line.trim().is_empty());
    let has_columns = |delimiter: char| {
        let counts: HashSet<_> = lines().map(|line| line.matches(delimiter).count()).collect();
        counts.len() == 1 && !counts.contains(&0) && lines().count() > 1
    };
    let mut cells = lines().flat_map(|line| line.split(DELIMITERS));
    cells.clone().any(|cell| cell.split_whitespace().count() > 2)
        && !cells.any(|cell| is_number_or_time(cell.trim_matches('"')))
        && !DELIMITERS.into_iter().any(has_columns)
}
