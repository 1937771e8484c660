//! Extreme schemas, and corrupt rows and Parquet files.

use bytes::Bytes;
use proptest::prelude::*;
use streamcast_columnar::{RecordBatchBuilder, TableLayout};

use super::support::{assert_same, canonical, path, read, read_file, schema, seal, test_rows, without_footer_checksum};
use crate::StoredLayout as _;
use crate::codec::reader::parquet_file::ParquetFile;
use crate::codec::reader::plan;
use crate::codec::{
    ParquetRowReader, ParquetSource, ParquetWriteOptions, first_offset_after, merge_files, read_data_file,
    rewrite_without_rows,
};

#[test]
fn thousand_columns_round_trip() {
    let directory = tempfile::tempdir().expect("a directory");
    let specs: Vec<String> = (0..1000).map(|i| format!("\"c{i}\":{{\"type\":[\"integer\",\"null\"]}}")).collect();
    let schema = schema(&format!("{{{}}}", specs.join(",")));
    let layout = TableLayout::new(&schema).expect("a layout");
    let rows = (0..50).map(|i| canonical(&schema, &format!("{{\"c{}\":{i}}}", i * 19)).expect("a row"));
    let rows = test_rows(1, rows);
    let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&["c0".to_owned()]), &rows);
    assert_eq!(file.columns.len(), 1002);
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    assert!(TableLayout::from_arrow_schema_hex(&layout.arrow_schema_hex().expect("written")).expect("read") == layout);
}

/// Returns the schema and a row for a column of alternating lists and structs, `depth` levels deep.
fn nested_column(depth: usize) -> (String, String) {
    let (mut spec, mut value) = (r#"{"type":"integer"}"#.to_owned(), "7".to_owned());
    for level in 0..depth {
        if level % 2 == 0 {
            spec = format!("{{\"type\":\"array\",\"items\":{spec}}}");
            value = format!("[{value}]");
        } else {
            spec = format!("{{\"type\":\"object\",\"properties\":{{\"a\":{spec}}},\"required\":[\"a\"]}}");
            value = format!("{{\"a\":{value}}}");
        }
    }
    (format!("{{\"d\":{spec}}}"), format!("{{\"d\":{value}}}"))
}

#[test]
fn deep_nesting_round_trips_up_to_the_limit() {
    let directory = tempfile::tempdir().expect("a directory");
    let maps = |spec: &str, inner: &str| format!("{{\"d\":{}{inner}{}", spec.repeat(36), "}".repeat(37));
    let maps = (maps(r#"{"type":"object","additionalProperties":"#, r#"{"type":"integer"}"#), maps(r#"{"k":"#, "7"));
    for (specs, row) in [nested_column(1), nested_column(32), nested_column(36), maps] {
        let schema = schema(&specs);
        let layout = TableLayout::new(&schema).expect("a layout");
        let rows = test_rows(1, [canonical(&schema, &row).expect("a row")]);
        let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&[]), &rows);
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
        assert!(
            TableLayout::from_arrow_schema_hex(&layout.arrow_schema_hex().expect("written")).expect("read") == layout
        );
        let table = serde_json::to_string(&layout.iceberg_schema().expect("a schema")).expect("json");
        // Wrap the schema to the nesting depth that it has in table metadata.
        let document: serde_json::Value = serde_json::from_str(&format!("{{\"schemas\":[{table}]}}")).expect("json");
        assert!(document.is_object());
    }
    let error = TableLayout::new(&schema(&nested_column(37).0)).expect_err("rejected").to_string();
    assert!(error.contains("nested"), "{error}");
}

#[test]
fn wrapping_i32_values_are_read_from_the_middle() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(r#"{"a":{"type":"integer","format":"int32"}}"#)).expect("a layout");
    let rows = test_rows(0, (0..30_000).map(|i: i32| format!("{{\"a\":{}}}", i.wrapping_mul(1_640_531_527))));
    let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&[]), &rows);
    assert_same(&read_file(&layout, &file, 29_000, i64::MAX), &rows[29_000..]);
    let opened = ParquetFile::open(ParquetSource::from_path(path(&file)).expect("opens"), &layout).expect("opens");
    assert!(plan::can_skip(opened.metadata(), 0));
}

#[test]
fn unrepresentable_columns_are_rejected() {
    let table = [
        (r#"{"a":{"type":"string","contentEncoding":"base64","format":"bytes1048577"}}"#, "1048577 bytes"),
        (
            r#"{"a":{"type":"array","items":{"type":"string","contentEncoding":"base64","format":"bytes2000000000"}}}"#,
            "2000000000",
        ),
        (
            r#"{"a":{"type":"object","properties":{"b":{"type":"integer"}},"required":["b"]},"a.b":{"type":"integer"}}"#,
            "a.b",
        ),
    ];
    for (specs, reason) in table {
        let error = TableLayout::new(&schema(specs)).expect_err(specs).to_string();
        assert!(error.starts_with("schema cannot be stored as a table: ") && error.contains(reason), "{error}");
    }
    let odd = r#"{"a":{"type":"integer"},"":{"type":"integer"},"x.y":{"type":"integer"},"_":{"type":"integer"}}"#;
    TableLayout::new(&schema(odd)).expect("a layout");
}

#[test]
fn large_strings_round_trip() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(r#"{"s":{"type":"string"},"n":{"type":"integer"}}"#)).expect("a layout");
    let line = |i: i64| format!("{{\"s\":\"{}\",\"n\":{i}}}", "é".repeat(1 << 19));
    let rows = test_rows(1, (0..20).map(line));
    let options = ParquetWriteOptions { row_group_bytes: 8 << 20, ..ParquetWriteOptions::new(&[]) };
    let file = seal(&layout, directory.path(), &options, &rows);
    assert!(file.split_offsets.len() > 2);
    assert!(file.columns.iter().all(|stats| stats.upper.as_ref().is_none_or(|bound| bound.len() <= 64)));
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    assert_same(&read_file(&layout, &file, 19, 21), &rows[18..20]);
}

#[test]
fn invalid_files_are_rejected() {
    let layout = TableLayout::new(&schema(r#"{"n":{"type":"integer"}}"#)).expect("a layout");
    for bytes in [&b""[..], b"PAR1", b"PAR1PAR1", b"PAR1\xff\xff\xff\x7fPAR1", b"no parquet file at all"] {
        let source = ParquetSource::from_bytes("a file", Bytes::from_static(bytes));
        let error = ParquetRowReader::open(source.clone(), &layout, 0, 1).expect_err("rejected").to_string();
        assert!(error.starts_with("cannot read a file: "), "{error}");
        assert!(read_data_file(source, &layout, "").is_err());
    }
    // A valid file that lacks a required column.
    let directory = tempfile::tempdir().expect("a directory");
    let other = TableLayout::new(&schema(r#"{"m":{"type":"integer"}}"#)).expect("a layout");
    let file = seal(&other, directory.path(), &ParquetWriteOptions::new(&[]), &test_rows(1, ["{\"m\":1}"]));
    let layout = TableLayout::new(&schema(r#"{"m":{"type":"integer"},"n":{"type":"integer"}}"#)).expect("a layout");
    let mut rows =
        ParquetRowReader::open(ParquetSource::from_path(path(&file)).expect("opens"), &layout, 0, 9).expect("opens");
    let error = rows.peek().expect_err("rejected").to_string();
    assert!(error.contains("\"n\" is missing"), "{error}");
    assert!(rows.peek().is_err(), "it stays unreadable");
}

/// Returns a small Parquet file with scalar, list and map columns.
fn sample_file() -> (TableLayout, Vec<u8>) {
    let specs = r#"{"a":{"type":["integer","null"]},"s":{"type":"string"},"f":{"type":"number"},
        "l":{"type":["array","null"],"items":{"type":["string","null"]}},
        "m":{"type":"object","additionalProperties":{"type":"boolean"}}}"#;
    let layout = TableLayout::new(&schema(specs)).expect("a layout");
    let row = |i: i64| {
        format!("{{\"a\":{},\"s\":\"x{}\",\"f\":{i}.5,\"l\":[\"a\",null],\"m\":{{\"k{i}\":true}}}}", i * 3, i % 7)
    };
    let directory = tempfile::tempdir().expect("a directory");
    let options = ParquetWriteOptions { row_group_bytes: 8000, ..ParquetWriteOptions::new(&[]) };
    let file = seal(&layout, directory.path(), &options, &test_rows(1, (0..300).map(row)));
    // Disable the footer checksum, so that corrupt footers reach the decoder.
    (layout, without_footer_checksum(&file))
}

#[test]
fn page_bit_flips_fail_the_checksum() {
    let (layout, original) = sample_file();
    let is_read = |source: ParquetSource| {
        let mut rows = ParquetRowReader::open(source, &layout, 0, i64::MAX)?;
        while rows.peek()?.is_some() {
            rows.advance();
        }
        Ok::<_, crate::codec::ParquetCodecError>(())
    };
    is_read(ParquetSource::from_bytes("a file", Bytes::from(original.clone()))).expect("the original is valid");
    let footer = parquet::file::metadata::ParquetMetaDataReader::new().parse_and_finish(&Bytes::from(original.clone()));
    let footer = footer.expect("a footer");
    assert!(footer.num_row_groups() > 1);
    let chunks = footer.row_groups().iter().flat_map(|group| group.columns()).map(|chunk| chunk.byte_range());
    for position in chunks.flat_map(|(start, length)| start..start + length).step_by(7) {
        let mut bytes = original.clone();
        bytes[position as usize] ^= 1 << (position % 8);
        let error = is_read(ParquetSource::from_bytes("a file", Bytes::from(bytes))).expect_err("corrupt").to_string();
        assert!(error.contains("a file") && error.contains("checksum"), "byte {position}: {error}");
    }
}

#[test]
fn page_bit_flips_never_expire_newer_rows() {
    let (layout, original) = sample_file();
    let cutoff_us = test_rows(151, [""])[0].1;
    let floor =
        |bytes: Vec<u8>| first_offset_after(ParquetSource::from_bytes("a file", bytes.into()), &layout, cutoff_us);
    assert_eq!(floor(original.clone()).expect("read"), Some(153));
    let footer = parquet::file::metadata::ParquetMetaDataReader::new().parse_and_finish(&Bytes::from(original.clone()));
    let footer = footer.expect("a footer");
    let chunks = footer.row_groups().iter().flat_map(|group| [group.column(0), group.column(group.num_columns() - 1)]);
    for position in chunks.map(|chunk| chunk.byte_range()).flat_map(|(start, length)| start..start + length) {
        let mut bytes = original.clone();
        bytes[position as usize] ^= 1 << (position % 8);
        let found = floor(bytes).expect("corruption does not block retention");
        assert!(found.is_some_and(|floor| floor <= 153), "byte {position}: {found:?}");
    }
}

#[test]
fn corrupt_local_row_group_fails_replay_merge_and_rewrite() {
    let layout = TableLayout::new(&schema(r#"{"n":{"type":"integer"}}"#)).expect("a layout");
    let all = test_rows(1, (0..60).map(|n| format!("{{\"n\":{}}}", n * n % 61)));
    for sort_by in [vec![], vec!["n".to_owned()]] {
        let directory = tempfile::tempdir().expect("a directory");
        let options = ParquetWriteOptions { row_group_bytes: 500, ..ParquetWriteOptions::new(&sort_by) };
        let file = seal(&layout, directory.path(), &options, &all);
        // Fill the cache of verified row groups, which must not apply to other files or other row groups.
        assert_same(&read_file(&layout, &file, 0, i64::MAX), &all);
        let original = Bytes::from(std::fs::read(path(&file)).expect("read"));
        let footer = parquet::file::metadata::ParquetMetaDataReader::new().parse_and_finish(&original);
        let footer = footer.expect("a footer");
        assert!(footer.num_row_groups() > 2);
        for (number, group) in footer.row_groups().iter().enumerate() {
            let (start, length) = group.column(1).byte_range();
            let mut bytes = original.to_vec();
            bytes[(start + length - 1) as usize] ^= 1;
            let name = format!("corrupt-{number}.parquet");
            let copy = directory.path().join(&name);
            std::fs::write(&copy, bytes).expect("written");
            let source = || ParquetSource::from_path(&copy).expect("opens");
            let replayed = ParquetRowReader::open(source(), &layout, 0, i64::MAX).and_then(|mut rows| {
                while rows.peek()?.is_some() {
                    rows.advance();
                }
                Ok(())
            });
            let merged = merge_files(&[source()], &layout, directory.path(), u64::MAX, &options).map(drop);
            let rewritten = rewrite_without_rows(&source(), &layout, directory.path(), &options, &mut |offset| {
                Ok::<_, String>(offset == 1)
            })
            .map(drop);
            for result in [replayed, merged, rewritten] {
                let error = result.expect_err("corrupt").to_string();
                assert!(error.contains(&name) && error.contains("checksum"), "{error}");
            }
        }
    }
}

#[test]
fn footer_bit_flips_never_change_a_replay() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(r#"{"n":{"type":"integer"}}"#)).expect("a layout");
    let options = ParquetWriteOptions { row_group_bytes: 500, ..ParquetWriteOptions::new(&[]) };
    let all = test_rows(1, (0..60).map(|n| format!("{{\"n\":{n}}}")));
    let file = seal(&layout, directory.path(), &options, &all);
    assert!(file.split_offsets.len() > 2);
    let original = std::fs::read(path(&file)).expect("read");
    let footer_bytes = u32::from_le_bytes(original[original.len() - 8..][..4].try_into().expect("four bytes")) as usize;
    let mut undetected = 0;
    for bit in 8 * (original.len() - 8 - footer_bytes)..8 * original.len() {
        let mut bytes = original.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(rows) =
            ParquetRowReader::open(ParquetSource::from_bytes("a file", bytes.into()), &layout, 30, i64::MAX)
        {
            assert_same(&read(rows), &all[29..]);
            undetected += 1;
        }
    }
    // Only flips in the bytes that locate the checksum go undetected.
    assert!(undetected < 8 * 50, "{undetected}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn corrupt_files_do_not_panic(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in prop_oneof![3 => Just(None), 1 => any::<prop::sample::Index>().prop_map(Some)],
        near_end in any::<bool>(),
    ) {
        thread_local! {
            static FILE: (TableLayout, Vec<u8>) = sample_file();
        }
        FILE.with(|(layout, original)| {
            let mut bytes = original.clone();
            for (position, value) in &changes {
                // Half of the cases corrupt the footer, which holds most of the file's structure.
                let start = if near_end { bytes.len().saturating_sub(2500) } else { 0 };
                let position = start + position.index(bytes.len() - start);
                bytes[position] = *value;
            }
            if let Some(cut) = cut {
                bytes.truncate(cut.index(bytes.len()));
            }
            let source = ParquetSource::from_bytes("a file", Bytes::from(bytes));
            let _ = read_data_file(source.clone(), layout, "");
            let directory = tempfile::tempdir().expect("a directory");
            let _ = merge_files(std::slice::from_ref(&source), layout, directory.path(), 1, &ParquetWriteOptions::new(&[]));
            if let Ok(mut rows) = ParquetRowReader::open(source, layout, 0, i64::MAX) {
                while let Ok(Some(_)) = rows.peek() {
                    rows.advance();
                }
            }
        });
    }
}

proptest! {
    #[test]
    fn corrupt_json_rows_do_not_panic(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..5),
        cut in proptest::option::of(any::<prop::sample::Index>()),
    ) {
        const SPECS: &str = r#"{"a":{"type":["integer","null"]},"s":{"type":"string"},"f":{"type":"number","format":"float"},
            "b":{"type":"boolean"},"x":{"type":["string","null"],"contentEncoding":"base16","format":"bytes2"},
            "l":{"type":["array","null"],"items":{"type":["string","null"]}},"y":{"type":"string","contentEncoding":"base64"},
            "m":{"type":"object","additionalProperties":{"type":["object","null"],"properties":{
                "i":{"type":"integer","format":"int32"}},"required":["i"]}}}"#;
        const LINE: &str = concat!(
            r#"{"a":-12,"s":"a\u0001\"é","f":0.25,"b":true,"x":"00ff","l":["\n",null],"y":"AQI=","#,
            r#""m":{"k":{"i":7},"":null}}"#,
        );
        let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
        let mut rows = RecordBatchBuilder::new(layout.clone());
        rows.push(1, 0, LINE.as_bytes()).expect("a row");
        let mut line = LINE.as_bytes().to_vec();
        for (position, value) in changes {
            let position = position.index(line.len());
            line[position] = value;
        }
        if let Some(cut) = cut {
            line.truncate(cut.index(line.len()));
        }
        if rows.push(2, 0, &line).is_ok() {
            let batch = rows.finish().expect("a batch");
            prop_assert_eq!(batch.num_rows(), 2);
        }
    }
}

#[test]
fn column_with_corrupt_name_is_not_read_as_nulls() {
    let directory = tempfile::tempdir().expect("a directory");
    let schema = schema(r#"{"remark":{"type":["string","null"]}}"#);
    let layout = TableLayout::new(&schema).expect("a layout");
    let rows = test_rows(1, [canonical(&schema, r#"{"remark":"x"}"#).expect("a row")]);
    let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&[]), &rows);
    let mut bytes = without_footer_checksum(&file);
    let at = memchr::memmem::find(&bytes, b"remark").expect("in the footer");
    bytes[at] ^= 1;
    std::fs::write(path(&file), bytes).expect("written");
    let opened = ParquetRowReader::open(ParquetSource::from_path(path(&file)).expect("exists"), &layout, 1, 2);
    assert!(opened.is_err_and(|error| error.to_string().contains("unknown column \"semark\"")));
}
