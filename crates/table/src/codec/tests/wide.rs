//! Parquet files with more columns than fit in one column band.

use bytes::Bytes;
use parquet::file::metadata::ParquetMetaDataReader;
use streamcast_columnar::TableLayout;

use super::support::{
    TestRow, assert_same, path, persist_all, read, read_file, schema, seal, test_rows, without_footer_checksum,
};
use crate::DataFile;
use crate::codec::{ParquetRowReader, ParquetSource, ParquetWriteOptions, merge_files};

/// Column schemas with a value template, in which `N` is replaced by a number.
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

/// Number of top-level columns; every six of them have eight Parquet leaves.
const COLUMNS: usize = 210;

fn object(member: impl Fn(usize) -> String) -> String {
    let members: Vec<String> = (0..COLUMNS).map(|column| format!(r#""c{column}":{}"#, member(column))).collect();
    format!("{{{}}}", members.join(","))
}

fn layout() -> TableLayout {
    TableLayout::new(&schema(&object(|column| KINDS[column % KINDS.len()].0.to_owned()))).expect("a layout")
}

/// Generates rows whose values differ between columns.
fn rows(start: usize, count: usize) -> Vec<TestRow> {
    let value = |row: usize, column: usize| match (row + column) % 7 {
        0 => "null".to_owned(),
        _ => KINDS[column % KINDS.len()].1.replace('N', &(row * 7919 % 101 + 1000 * column).to_string()),
    };
    test_rows(start as i64, (start..start + count).map(|row| object(|column| value(row, column))))
}

#[test]
fn wide_rows_round_trip_through_seal_and_merge() {
    for sort_by in [vec![], vec!["c204".to_owned()]] {
        let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
        let options = ParquetWriteOptions { row_group_bytes: 400_000, ..ParquetWriteOptions::new(&sort_by) };
        let parts = [rows(1, 1), rows(2, 1), rows(3, 300), rows(303, 2), rows(305, 90)];
        let files = parts.each_ref().map(|part| seal(&layout, directory.path(), &options, part));
        assert_same(&read_file(&layout, &files[2], i64::MIN, i64::MAX), &parts[2]);
        let sources = files.map(|file| ParquetSource::from_path(path(&file)).expect("opens"));
        let merged = persist_all(merge_files(&sources, &layout, directory.path(), u64::MAX, &options).expect("merged"));
        let ([file], all) = (&merged[..], parts.concat()) else { panic!("{merged:?}") };
        assert!(file.split_offsets.len() > 1);
        assert_same(&read_file(&layout, file, i64::MIN, i64::MAX), &all);
        assert_same(&read_file(&layout, file, 77, 390), &all[76..389]);
    }
}

#[test]
fn reader_picks_the_smaller_of_decoded_rows_and_decoders() {
    let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
    let held_bytes = |file: DataFile| {
        let source = ParquetSource::from_path(path(&file)).expect("opens");
        let mut rows = ParquetRowReader::open(source, &layout, i64::MIN, i64::MAX).expect("opens");
        assert!(rows.peek().expect("readable").is_some());
        rows.decoded_bytes().expect("open")
    };
    let options = ParquetWriteOptions::new(&[]);
    let few = held_bytes(seal(&layout, directory.path(), &options, &rows(1, 20)));
    assert!(few < 1 << 20, "{few}");
    // Fully decoded, these rows would take 35 MB; the decoders take 9 MB and one batch 8 MB.
    let nulls = test_rows(1, vec![object(|_| "null".to_owned()); 18_000]);
    let many = held_bytes(seal(&layout, directory.path(), &options, &nulls));
    assert!((8 << 20..24 << 20).contains(&many), "{many}");
}

#[test]
fn wrong_footer_row_count_loses_no_rows() {
    let (directory, layout) = (tempfile::tempdir().expect("a directory"), layout());
    let all = rows(1, 50);
    let whole = without_footer_checksum(&seal(&layout, directory.path(), &ParquetWriteOptions::new(&[]), &all));
    let footer_bytes = u32::from_le_bytes(whole[whole.len() - 8..][..4].try_into().expect("four bytes")) as usize;
    // Find the Thrift encoding of an i64 field with value 50. The first match is the file's row count, the last the row
    // group's.
    let counts: Vec<usize> =
        (whole.len() - 8 - footer_bytes..whole.len()).filter(|at| whole[at - 1..=*at] == [0x16, 100]).collect();
    let (of_file, of_group) = (counts[0], counts[counts.len() - 1]);
    for (at, count, footer_counts) in [(of_file, 18, (18, 50)), (of_group, 18, (50, 18)), (of_group, 58, (50, 58))] {
        let mut corrupt = whole.clone();
        corrupt[at] = 2 * count;
        let corrupt = Bytes::from(corrupt);
        let footer = ParquetMetaDataReader::new().parse_and_finish(&corrupt).expect("a footer");
        assert_eq!((footer.file_metadata().num_rows(), footer.row_group(0).num_rows()), footer_counts);
        for (from, skipped) in [(i64::MIN, 0), (10, 9), (30, 29)] {
            let found =
                ParquetRowReader::open(ParquetSource::from_bytes("corrupt", corrupt.clone()), &layout, from, i64::MAX);
            assert_same(&read(found.expect("opens")), &all[skipped..]);
        }
    }
}
