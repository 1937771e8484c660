//! How SQLite carries out the journal's statements. Another version may choose to read a whole table, with every publisher waiting.

use crate::{JOURNAL_FILE, JournalSettings, sql};

/// Parts of the statements that may go through a table from one end.
const MAY_SCAN: &[&str] = &[
    // The table has a row for each stream at most.
    "FROM sqlite_schema",
    "FROM streams ORDER BY id",
    "source FROM validators",
    "UPDATE voided",
    "FROM deleted WHERE ?1 IS NULL",
    // They stop early.
    "FROM batches_1 ORDER BY first_offset LIMIT",
    "FROM batches_1 ORDER BY first_offset DESC LIMIT",
    // At the start; receipts also after a failed commit, and while there is no room for more.
    "FROM skipped AS hole",
    "DISTINCT stream FROM erasures",
    "count(*) FROM receipts",
];

/// What the statements are filled in with.
const BLANKS: [(&str, &str); 5] = [("_{stream}", "_1"), ("_{0}", "_1"), ("_{}", "_1"), ("{COLUMNS}", "*"), ("{}", "*")];

#[test]
fn no_statement_reads_a_whole_table_unless_it_is_meant_to() {
    let dir = tempfile::tempdir().expect("a directory");
    let connection = sql::open_writer(&dir.path().join(JOURNAL_FILE), &JournalSettings::default()).expect("opens");
    connection.execute_batch(&sql::create_batches(1)).expect("made");
    connection.execute_batch("CREATE TABLE zeros (id INTEGER PRIMARY KEY, bytes BLOB)").expect("made");
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).expect("listed");
    let mut checked = 0;
    for path in files.map(|file| file.expect("listed").path()).filter(|path| path.is_file()) {
        let source = std::fs::read_to_string(&path).expect("read");
        let product = source.split_once("mod tests {").map_or(source.as_str(), |(product, _)| product);
        let is_statement = |text: &&str| ["SELECT ", "UPDATE ", "DELETE "].iter().any(|verb| text.starts_with(verb));
        for text in product.split('"').filter(is_statement) {
            let text = BLANKS.iter().fold(text.to_owned(), |text, (blank, with)| text.replace(blank, with));
            let mut plan = connection.prepare(&format!("EXPLAIN QUERY PLAN {text}")).expect(&text);
            let steps: Vec<String> = plan.raw_query().mapped(|row| row.get(3)).collect::<Result<_, _>>().expect("read");
            let is_slow = |step: &String| ["SCAN", "TEMP B-TREE", "AUTOMATIC"].iter().any(|word| step.contains(word));
            let is_meant = MAY_SCAN.iter().any(|part| text.contains(part));
            assert!(is_meant || !steps.iter().any(is_slow), "{text}: {steps:?}");
            checked += 1;
        }
    }
    assert!(checked > 50, "only {checked} statements were found");
}
