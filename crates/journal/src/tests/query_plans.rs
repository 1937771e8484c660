//! Checks the query plan of every SQL statement in the crate. A new SQLite version could choose a full scan, which
//! would stall all publishers.

use std::path::{Path, PathBuf};

use crate::storage::database;
use crate::{JOURNAL_FILE, JournalSettings};

/// Substrings of the statements that are allowed to scan a table.
const MAY_SCAN: &[&str] = &[
    // These tables have at most one row per stream.
    "SELECT stream_id, name FROM streams",
    "SELECT name FROM streams",
    "SELECT id FROM streams WHERE is_stable",
    "SELECT id, name, view FROM streams",
    "FROM declarations ORDER BY name",
    "FROM sqlite_schema",
    "FROM pragma_table_info",
    "FROM streams ORDER BY id",
    "stream, version, source FROM validators",
    "FROM offset_batch_ids",
    "FROM published",
    "UPDATE voided",
    "FROM deleted WHERE ?1 IS NULL",
    // These scans stop at their `LIMIT`.
    "FROM batches_1 ORDER BY first_offset LIMIT",
    "FROM batches_1 ORDER BY first_offset DESC LIMIT",
    // These run at startup; receipts are also recounted while the table is full.
    "FROM operations WHERE NOT ?1",
    "FROM skipped AS hole",
    "DISTINCT stream FROM erasures",
    "count(*) FROM receipts",
    // A replication checkpoint copies whole tables, for which `voided` stands in.
    "FROM voided",
];

/// Format placeholders in the statements, and their replacements.
const PLACEHOLDERS: [(&str, &str); 8] = [
    ("_{stream}", "_1"),
    ("_{0}", "_1"),
    ("_{}", "_1"),
    ("{COLUMNS}", "*"),
    ("{MARK_COLUMNS}", "*"),
    ("{}", "*"),
    ("{table}", "voided"),
    ("{filter}", ""),
];

/// Lists the source files below `directory`, except those in `tests` directories.
fn production_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("list directory").map(|entry| entry.expect("read entry").path());
    let expand = |path: PathBuf| if path.is_dir() { production_files(&path) } else { vec![path] };
    entries.filter(|path| path.file_stem().is_some_and(|stem| stem != "tests")).flat_map(expand).collect()
}

#[test]
fn only_allowlisted_statements_scan_a_table() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let connection = database::open_writer(&dir.path().join(JOURNAL_FILE), &JournalSettings::default()).expect("open");
    connection.execute_batch(&database::create_batches(1)).expect("create");
    connection.execute_batch("CREATE TABLE zeros (id INTEGER PRIMARY KEY, bytes BLOB)").expect("create");
    let mut checked = 0;
    for path in production_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let source = std::fs::read_to_string(&path).expect("read");
        let production = source.split_once("mod tests {").map_or(source.as_str(), |(production, _)| production);
        let is_statement = |text: &&str| ["SELECT ", "UPDATE ", "DELETE "].iter().any(|verb| text.starts_with(verb));
        for text in production.split('"').filter(is_statement) {
            let text = PLACEHOLDERS
                .iter()
                .fold(text.to_owned(), |text, (placeholder, value)| text.replace(placeholder, value));
            let mut plan = connection.prepare(&format!("EXPLAIN QUERY PLAN {text}")).expect(&text);
            let steps: Vec<String> = plan.raw_query().mapped(|row| row.get(3)).collect::<Result<_, _>>().expect("read");
            let is_slow = |step: &String| ["SCAN", "TEMP B-TREE", "AUTOMATIC"].iter().any(|word| step.contains(word));
            let is_allowed = MAY_SCAN.iter().any(|part| text.contains(part));
            assert!(is_allowed || !steps.iter().any(is_slow), "{text}: {steps:?}");
            checked += 1;
        }
    }
    assert!(checked > 50, "only {checked} statements were found");
}
