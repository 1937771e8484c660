//! Compaction preserves the rows of its input files.

use streamcast_columnar::TableLayout;

use super::support::{
    TestRow, assert_same, path, persist_all, read_file, schema, seal, test_rows, without_footer_checksum,
};
use crate::DataFile;
use crate::codec::merge::verify_outputs;
use crate::codec::{ParquetCodecError, ParquetSource, ParquetWriteOptions, merge_files};

const SPECS: &str = r#"{"id":{"type":"integer"},"name":{"type":["string","null"]},
    "tags":{"type":"array","items":{"type":"number"}}}"#;

fn rows(start: i64, count: i64) -> Vec<TestRow> {
    test_rows(
        start,
        (start..start + count)
            .map(|i| format!(r#"{{"id":{},"name":"n{}","tags":[{:?}]}}"#, i * 7919 % 10_007, i % 97, i as f64)),
    )
}

fn sources(files: &[DataFile]) -> Vec<ParquetSource> {
    files.iter().map(|file| ParquetSource::from_path(path(file)).expect("opens")).collect()
}

#[test]
fn small_files_are_merged() {
    for sort_by in [vec![], vec!["name".to_owned(), "id".to_owned()]] {
        let directory = tempfile::tempdir().expect("a directory");
        let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
        let options = ParquetWriteOptions { row_group_bytes: 50_000, ..ParquetWriteOptions::new(&sort_by) };
        // The inputs have an offset gap from 2,001 to 2,010.
        let parts = [rows(1, 2000), rows(2011, 1), rows(2012, 5000), rows(7012, 300)];
        let mut files: Vec<DataFile> =
            parts.iter().map(|part| seal(&layout, directory.path(), &options, part)).collect();
        files.reverse();
        let merged =
            persist_all(merge_files(&sources(&files), &layout, directory.path(), u64::MAX, &options).expect("merged"));
        let [file] = &merged[..] else { panic!("{merged:?}") };
        assert_eq!((file.start, file.end, file.rows), (1, 7312, 7301));
        assert!(file.split_offsets.len() > 1);
        assert_same(&read_file(&layout, file, i64::MIN, i64::MAX), &parts.concat());

        // A sorted file can only end between two sorted runs.
        let options = ParquetWriteOptions { sorted_file_bytes: 25_000, ..options };
        let target = file.size_bytes / 3;
        let merged =
            persist_all(merge_files(&sources(&files), &layout, directory.path(), target, &options).expect("merged"));
        assert!(merged.len() > 2 && merged.iter().all(|file| file.size_bytes <= target * 3 / 2), "{merged:?}");
        let all: Vec<TestRow> = merged.iter().flat_map(|file| read_file(&layout, file, i64::MIN, i64::MAX)).collect();
        assert_same(&all, &parts.concat());
    }
}

#[test]
fn merging_sorted_nested_rows_keeps_the_row_group_count() {
    let specs = r#"{"id":{"type":"integer"},"map":{"type":"object","additionalProperties":{"type":"integer"}},
        "list":{"type":"array","items":{"type":"integer"}}}"#;
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(specs)).expect("a layout");
    let options = ParquetWriteOptions { row_group_bytes: 100_000, ..ParquetWriteOptions::new(&["id".to_owned()]) };
    let row = |i: i64| format!(r#"{{"id":{},"map":{{"a":1,"b":2,"c":3,"d":4}},"list":[1,2,3,4,5,6,7,8]}}"#, -i);
    let sealed = [seal(&layout, directory.path(), &options, &test_rows(1, (0..10_000).map(row)))];
    let merged =
        persist_all(merge_files(&sources(&sealed), &layout, directory.path(), u64::MAX, &options).expect("merged"));
    let (before, after) = (sealed[0].split_offsets.len(), merged[0].split_offsets.len());
    assert!(before > 8 && after <= before * 5 / 4, "{before} have become {after}");
}

#[test]
fn overlapping_or_empty_inputs_are_rejected_without_leftovers() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
    let options = ParquetWriteOptions::new(&[]);
    let files = [rows(1, 10), rows(10, 10)].map(|rows| seal(&layout, directory.path(), &options, &rows));
    let result = merge_files(&sources(&files), &layout, directory.path(), u64::MAX, &options);
    assert!(
        matches!(&result, Err(ParquetCodecError::Unreadable { reason, .. }) if reason.contains("offset 10")),
        "{result:?}"
    );
    assert!(matches!(merge_files(&[], &layout, directory.path(), u64::MAX, &options), Err(ParquetCodecError::NoRows)));
    assert_eq!(std::fs::read_dir(directory.path()).expect("exists").count(), 2);
}

#[test]
fn offset_range_mismatch_fails_the_merge_without_leftovers() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
    let options = ParquetWriteOptions::new(&[]);
    let files = [rows(70_001, 10), rows(70_011, 10)].map(|rows| seal(&layout, directory.path(), &options, &rows));
    // Corrupt the footer statistics to claim a last offset that no row has.
    let mut bytes = without_footer_checksum(&files[1]);
    let length = u32::from_le_bytes(bytes[bytes.len() - 8..][..4].try_into().expect("four bytes"));
    let footer = bytes.len() - 8 - length as usize;
    while let Some(at) = memchr::memmem::find(&bytes[footer..], &70_020_i64.to_le_bytes()) {
        bytes[footer + at] += 1;
    }
    std::fs::write(path(&files[1]), bytes).expect("written");
    let result = merge_files(&sources(&files), &layout, directory.path(), u64::MAX, &options);
    assert!(
        matches!(&result, Err(ParquetCodecError::Unreadable { reason, .. }) if reason.contains("offset range")),
        "{result:?}"
    );
    assert_eq!(std::fs::read_dir(directory.path()).expect("exists").count(), 2);
}

#[test]
fn verification_detects_mismatched_outputs() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
    let options = ParquetWriteOptions::new(&[]);
    let sealed = |rows: &[TestRow]| seal(&layout, directory.path(), &options, rows);
    let output = |start: i64, count: i64| {
        let input = sources(&[sealed(&rows(start, count))]);
        merge_files(&input, &layout, directory.path(), u64::MAX, &options).expect("merged").remove(0)
    };
    // The input has a gap at offset 11.
    let input = sealed(&[rows(1, 10), rows(12, 10)].concat());
    let valid = [output(1, 10), output(12, 10)];
    verify_outputs(&[&input], &valid, &layout).expect("the same rows");
    for (case, outputs, expected) in [
        ("a row is missing", vec![output(1, 9), output(12, 10)], "19 rows were written"),
        ("a row is extra", vec![output(1, 11), output(12, 10)], "21 rows were written"),
        ("a duplicate replaces a row", vec![output(1, 5), output(5, 5), output(12, 10)], "offset range"),
        ("later start offset", vec![output(2, 10), output(12, 10)], "offset range"),
        ("earlier end offset", vec![output(1, 10), output(11, 10)], "offset range"),
    ] {
        let error = verify_outputs(&[&input], &outputs, &layout).expect_err(case).to_string();
        assert!(error.contains(expected), "{case}: {error}");
    }
    std::fs::copy(valid[0].temp_path(), valid[1].temp_path()).expect("copied");
    let error = verify_outputs(&[&input], &valid, &layout).expect_err("swapped file").to_string();
    assert!(error.contains("footer read back differs"), "{error}");
}
