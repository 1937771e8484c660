//! Files with `sort_by` are sorted across their row groups, have a page index, and are read in offset order.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use arrow::array::AsArray as _;
use arrow::datatypes::Int64Type;
use bytes::Bytes;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::file::metadata::SortingColumn;
use streamcast_columnar::TableLayout;

use super::round_trip::CountingRangeReader;
use super::support::{TestRow, assert_same, path, persist_all, read, read_file, schema, seal, test_rows};
use crate::DataFile;
use crate::codec::merge::batch_bytes;
use crate::codec::{
    ParquetRowReader, ParquetSource, ParquetWriteOptions, merge_files, read_arrow_bytes, read_offset_ranges,
    read_parquet_metadata, rewrite_without_rows,
};

const SPECS: &str = r#"{"book":{"type":"object","additionalProperties":{"type":"integer"}},
    "symbol":{"type":["string","null"]},"note":{"type":"string"}}"#;

/// Returns rows with 200 symbols and a `note` of `note_bytes`.
fn rows(start: i64, count: i64, note_bytes: usize) -> Vec<TestRow> {
    let note = "n".repeat(note_bytes);
    let row = |i: i64| {
        let symbol = if i % 1001 == 0 { "null".to_owned() } else { format!("\"S{}\"", 100 + i * 7919 % 200) };
        format!(r#"{{"book":{{"b":{i}}},"symbol":{symbol},"note":"{note}"}}"#)
    };
    test_rows(start, (start..start + count).map(row))
}

fn by_symbol() -> (TableLayout, ParquetWriteOptions) {
    (TableLayout::new(&schema(SPECS)).expect("a layout"), ParquetWriteOptions::new(&["symbol".to_owned()]))
}

fn source(file: &DataFile) -> ParquetSource {
    ParquetSource::from_path(path(file)).expect("opens")
}

/// Asserts that the file's stored order is by symbol with nulls last, then by offset. Returns its Arrow size.
#[track_caller]
fn assert_sorted(file: &DataFile) -> u64 {
    let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(path(file)).expect("opens")).expect("a footer");
    let (mut keys, mut bytes) = (Vec::new(), 0);
    for batch in reader.build().expect("a reader") {
        let batch = batch.expect("readable");
        bytes += batch_bytes(&batch);
        let pairs = batch.column(2).as_string::<i32>().iter().zip(batch.column(0).as_primitive::<Int64Type>());
        keys.extend(pairs.map(|(symbol, offset)| (symbol.is_none(), symbol.map(str::to_owned), offset)));
    }
    assert!(keys.is_sorted());
    bytes
}

#[test]
fn merged_and_purged_files_are_sorted_across_row_groups() {
    let (directory, (layout, options)) = (tempfile::tempdir().expect("a directory"), by_symbol());
    let all = rows(1, 90_000, 1);
    let inputs: Vec<_> =
        all.chunks(30_000).map(|part| source(&seal(&layout, directory.path(), &options, part))).collect();
    let merged = persist_all(merge_files(&inputs, &layout, directory.path(), u64::MAX, &options).expect("merged"));
    let [file] = &merged[..] else { panic!("{merged:?}") };
    let bytes = assert_sorted(file);
    assert!((bytes..bytes * 3 / 2).contains(&read_arrow_bytes(&source(file)).expect("a footer")));

    let footer = read_parquet_metadata(&source(file), &layout).expect("a footer");
    // The map before `symbol` has two leaf columns.
    let order = vec![SortingColumn { column_idx: 3, descending: false, nulls_first: false }];
    assert!(footer.row_groups().iter().all(|group| group.sorting_columns() == Some(&order)));
    let admitted = footer.row_groups().iter().filter(|group| {
        let bounds = group.column(3).statistics().expect("statistics");
        (bounds.min_bytes_opt()..=bounds.max_bytes_opt()).contains(&Some(b"S200"))
    });
    assert!((1..90_000 / 4).contains(&admitted.map(|group| group.num_rows()).sum::<i64>()));
    assert!(footer.page_index_for_row_group(0).column_index(3).expect("a column index").num_pages() > 1);
    assert!(footer.page_index_for_row_group(0).offset_index(3).expect("an offset index").page_locations().len() > 1);
    assert_eq!(read_offset_ranges(source(file), &layout, true).expect("read"), [(1, 90_001)]);

    let mut is_erased = |offset| Ok::<_, String>(offset % 7 == 0);
    let purged = rewrite_without_rows(&source(file), &layout, directory.path(), &options, &mut is_erased);
    let purged = persist_all(purged.expect("rewritten").file.into_iter().collect());
    assert_sorted(&purged[0]);
    let kept: Vec<TestRow> = all.into_iter().filter(|row| row.0 % 7 != 0).collect();
    assert_same(&read_file(&layout, &purged[0], i64::MIN, i64::MAX), &kept);
}

#[test]
fn a_large_sorted_file_is_replayed_in_windows() {
    let (directory, (layout, options)) = (tempfile::tempdir().expect("a directory"), by_symbol());
    // 60 MB as Arrow arrays.
    let all = rows(1, 30_000, 2000);
    let file = seal(&layout, directory.path(), &options, &all);
    assert_sorted(&file);
    let mut reader = ParquetRowReader::open(source(&file), &layout, i64::MIN, i64::MAX).expect("opens");
    let mut held = Vec::new();
    for (offset, _, line) in &all {
        assert_eq!(
            reader.peek().expect("readable").map(|row| (row.offset, row.line)),
            Some((*offset, line.as_bytes()))
        );
        held.extend(reader.decoded_bytes());
        reader.advance();
    }
    assert!(reader.peek().expect("readable").is_none());
    assert!(held[0] < 3 << 20 && held.iter().all(|bytes| *bytes < 18 << 20), "{:?}", (held[0], held.iter().max()));
    assert_same(&read_file(&layout, &file, 12_345, 20_000), &all[12_344..19_999]);

    let requests = Arc::default();
    let object = CountingRangeReader(Bytes::from(std::fs::read(path(&file)).expect("read")), Arc::clone(&requests));
    let remote = ParquetSource::from_range_reader("s3://bucket/key", file.size_bytes, Box::new(object));
    assert_same(&read(ParquetRowReader::open(remote, &layout, 15_000, i64::MAX).expect("opens")), &all[14_999..]);
    assert_eq!(requests.load(Relaxed), 3, "two for the footer and one for all windows");
}

#[test]
fn an_oversized_file_is_written_as_several_sorted_runs() {
    let (directory, (layout, options)) = (tempfile::tempdir().expect("a directory"), by_symbol());
    let all = rows(1, 5000, 100);
    let file = seal(&layout, directory.path(), &options.with_max_row_group_bytes(50_000), &all);
    let footer = read_parquet_metadata(&source(&file), &layout).expect("a footer");
    let spans = footer.row_groups().iter().map(|group| {
        let (first, last) = crate::codec::stats::file_stats::group_int_bounds(group, 0).expect("bounds");
        last - first
    });
    assert!(spans.max() < Some(1500));
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &all);
}

#[test]
fn page_index_bit_flips_are_detected_and_never_affect_replays() {
    let (directory, (layout, _)) = (tempfile::tempdir().expect("a directory"), by_symbol());
    let all = rows(1, 20, 1);
    let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&[]), &all);
    let footer = read_parquet_metadata(&source(&file), &layout).expect("a footer");
    let chunks = footer.row_group(0).columns();
    let start = chunks[0].column_index_offset().expect("a column index");
    let last = chunks.last().expect("a column");
    let end =
        last.offset_index_offset().expect("an offset index") + i64::from(last.offset_index_length().expect("set"));
    let original = std::fs::read(path(&file)).expect("read");
    let key = memchr::memmem::rfind(&original, b"streamcast.index.crc32").expect("in the footer");
    let footer_key = memchr::memmem::rfind(&original, b"streamcast.footer.crc32").expect("in the footer");
    for position in start as usize..end as usize {
        let mut bytes = original.clone();
        bytes[position] ^= 1 << (position % 8);
        let corrupt = ParquetSource::from_bytes("a file", bytes.clone().into());
        let error = read_parquet_metadata(&corrupt, &layout).expect_err("corrupt").to_string();
        assert!(error.contains("checksum mismatch in the page index"), "byte {position}: {error}");
        assert_same(&read(ParquetRowReader::open(corrupt, &layout, 0, i64::MAX).expect("opens")), &all);

        // Without checksums, a list that claims two billion items must not reach the decoder.
        (bytes[key], bytes[footer_key]) = (b'_', b'_');
        bytes[position..position + 6].copy_from_slice(&[0xf8, 0xff, 0xff, 0xff, 0xff, 0x07]);
        let result = read_parquet_metadata(&ParquetSource::from_bytes("a file", bytes.into()), &layout);
        if position == start as usize + 1 {
            assert!(result.is_err_and(|error| error.to_string().contains("page index is malformed")));
        }
    }
}
