//! Files with more columns than are encoded or decoded together.

use bytes::Bytes;
use parquet::file::metadata::ParquetMetaDataReader;

use super::support::{Stored, assert_same, named, path, read, read_file, schema, seal, stored, without_footer_sum};
use crate::DataFile;
use crate::columns::{FileRows, Layout, Source, WriteOptions, merge};

/// Kinds of columns; `N` in a value stands for a number.
const KINDS: [(&str, &str); 6] = [
    (r#"{"type":["integer","null"]}"#, "N"),
    (r#"{"type":["string","null"]}"#, r#""text N""#),
    (r#"{"type":["array","null"],"items":{"type":"number"}}"#, "[N.5,1.0]"),
    (r#"{"type":["object","null"],"additionalProperties":{"type":"integer"}}"#, r#"{"kN":N}"#),
    (
        r#"{"type":["object","null"],"properties":{"a":{"type":["integer","null"]},"b":{"type":["string","null"]}}}"#,
        r#"{"a":N,"b":null}"#,
    ),
    (r#"{"type":["boolean","null"]}"#, "true"),
];

/// Eight leaves for every six.
const COLUMNS: usize = 210;

fn object(member: impl Fn(usize) -> String) -> String {
    let members: Vec<String> = (0..COLUMNS).map(|column| format!(r#""c{column}":{}"#, member(column))).collect();
    format!("{{{}}}", members.join(","))
}

fn layout() -> Layout {
    Layout::new(&schema(&object(|column| KINDS[column % KINDS.len()].0.to_owned()))).expect("a layout")
}

/// Rows in which no two columns are alike.
fn rows(start: usize, count: usize) -> Vec<Stored> {
    let value = |row: usize, column: usize| match (row + column) % 7 {
        0 => "null".to_owned(),
        _ => KINDS[column % KINDS.len()].1.replace('N', &(row * 7919 % 101 + 1000 * column).to_string()),
    };
    stored(start as i64, (start..start + count).map(|row| object(|column| value(row, column))))
}

#[test]
fn wide_rows_come_back_from_sealed_and_merged_files() {
    for sort_by in [vec![], vec!["c204".to_owned()]] {
        let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
        let options = WriteOptions { row_group_bytes: 400_000, ..WriteOptions::new(&sort_by) };
        let parts = [rows(1, 1), rows(2, 1), rows(3, 300), rows(303, 2), rows(305, 90)];
        let files = parts.each_ref().map(|part| seal(&layout, directory.path(), &options, part));
        assert_same(&read_file(&layout, &files[2], i64::MIN, i64::MAX), &parts[2]);
        let sources = files.map(|file| Source::file(path(&file)).expect("opens"));
        let merged = named(merge(&sources, &layout, directory.path(), u64::MAX, &options).expect("merged"));
        let ([file], all) = (&merged[..], parts.concat()) else { panic!("{merged:?}") };
        assert!(file.split_offsets.len() > 1);
        assert_same(&read_file(&layout, file, i64::MIN, i64::MAX), &all);
        assert_same(&read_file(&layout, file, 77, 390), &all[76..389]);
    }
}

#[test]
fn a_reader_holds_the_rows_of_a_wide_group_or_its_decoders_whichever_are_less() {
    let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
    let held_bytes = |file: DataFile| {
        let source = Source::file(path(&file)).expect("opens");
        let mut rows = FileRows::open(source, &layout, i64::MIN, i64::MAX).expect("opens");
        assert!(rows.peek().expect("readable").is_some());
        rows.decoded_bytes().expect("open")
    };
    let options = WriteOptions::new(&[]);
    let few = held_bytes(seal(&layout, directory.path(), &options, &rows(1, 20)));
    assert!(few < 1 << 20, "{few}");
    // As arrays they would take 35 MB; the decoders take 9, and one batch 8.
    let nulls = stored(1, vec![object(|_| "null".to_owned()); 18_000]);
    let many = held_bytes(seal(&layout, directory.path(), &options, &nulls));
    assert!((8 << 20..24 << 20).contains(&many), "{many}");
}

#[test]
fn a_footer_that_counts_wrong_costs_no_row() {
    let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
    let all = rows(1, 50);
    let whole = without_footer_sum(&seal(&layout, directory.path(), &WriteOptions::new(&[]), &all));
    let footer_bytes = u32::from_le_bytes(whole[whole.len() - 8..][..4].try_into().expect("four bytes")) as usize;
    // Thrift's "the next field, of 64 bits", and 50: the count of the file is the first of these, that of the row group the last.
    let counts: Vec<usize> =
        (whole.len() - 8 - footer_bytes..whole.len()).filter(|at| whole[at - 1..=*at] == [0x16, 100]).collect();
    let (of_file, of_group) = (counts[0], counts[counts.len() - 1]);
    for (at, count, said) in [(of_file, 18, (18, 50)), (of_group, 18, (50, 18)), (of_group, 58, (50, 58))] {
        let mut damaged = whole.clone();
        damaged[at] = 2 * count;
        let damaged = Bytes::from(damaged);
        let footer = ParquetMetaDataReader::new().parse_and_finish(&damaged).expect("a footer");
        assert_eq!((footer.file_metadata().num_rows(), footer.row_group(0).num_rows()), said);
        for (from, skipped) in [(i64::MIN, 0), (10, 9), (30, 29)] {
            let found = FileRows::open(Source::memory("damaged", damaged.clone()), &layout, from, i64::MAX);
            assert_same(&read(found.expect("opens")), &all[skipped..]);
        }
    }
}
