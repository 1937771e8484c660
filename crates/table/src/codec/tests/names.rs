//! Field names are escaped inside files and restored by readers.

use std::fs::File;

use parquet::arrow::ArrowWriter;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use streamcast_columnar::{RecordBatchBuilder, TableLayout};

use super::support::{assert_same, path, persist_all, read_file, schema, seal, test_rows};
use crate::codec::{ParquetSource, ParquetWriteOptions, merge_files, read_parquet_metadata};

const SPECS: &str = r#"{"bids[0].price":{"type":"number"},"a b":{"type":"integer"},"A_X20b":{"type":"integer"},
    "größe":{"type":"string"},"1st":{"type":"array","items":{"type":"object","properties":{
        "x.y":{"type":["string","null"]}}}},
    "m":{"type":"object","additionalProperties":{"type":"object","properties":{"2 z":{"type":["integer","null"]}}}}}"#;
const ROW: &str = r#"{"bids[0].price":1.5,"a b":2,"A_X20b":3,"größe":"g","1st":[{"x.y":"t"}],"m":{"k.":{"2 z":4}}}"#;

fn leaf_paths(footer: &ParquetMetaData) -> Vec<String> {
    let leaves = footer.file_metadata().schema_descr().columns();
    leaves[1..leaves.len() - 1].iter().map(|leaf| leaf.path().parts().join("/")).collect()
}

#[test]
fn files_have_escaped_names_and_readers_see_the_real_ones() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
    let rows = test_rows(1, [ROW; 3]);
    let file = seal(&layout, directory.path(), &ParquetWriteOptions::new(&["a b".to_owned()]), &rows);
    let stored = ParquetMetaDataReader::new().parse_and_finish(&File::open(path(&file)).expect("opens"));
    let map = ["m/key_value/key", "m/key_value/value/_2_x20z"];
    assert_eq!(
        leaf_paths(&stored.expect("a footer")),
        ["bids_x5B0_x5D_x2Eprice", "a_x20b_3", "A_X20b", "größe", "_1st/list/element/x_x2Ey", map[0], map[1]]
    );
    let restored = read_parquet_metadata(&ParquetSource::from_path(path(&file)).expect("opens"), &layout);
    assert_eq!(
        leaf_paths(&restored.expect("a footer")),
        ["bids[0].price", "a b", "A_X20b", "größe", "1st/list/element/x.y", map[0], "m/key_value/value/2 z"]
    );
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    assert_eq!(file.columns.len(), 9);
    assert_eq!(file.columns[1].lower.as_deref(), Some(&1.5_f64.to_le_bytes()[..]));
}

#[test]
fn escaped_columns_keep_their_logical_types() {
    let specs = r#"{"at time":{"type":"string","format":"date-time"},"p.9":{"type":"string","format":"decimal(9,2)"},
        "p.38":{"type":"string","format":"decimal(38,2)"},"i d":{"type":"string","contentEncoding":"base16","format":"bytes2"}}"#;
    let row =
        |price| format!(r#"{{"at time":"2025-03-04T05:06:07.123456Z","p.9":"{price}","p.38":"{price}","i d":"00ff"}}"#);
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(specs)).expect("a layout");
    let rows = test_rows(1, ["10.50", "-1.25", "2.00"].map(row));
    let options = ParquetWriteOptions::new(&["at time".to_owned(), "p.38".to_owned()]);
    let file = seal(&layout, directory.path(), &options, &rows);
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
}

#[test]
fn files_with_unescaped_names_merge_with_new_ones() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(SPECS)).expect("a layout");
    let (rows, options) = (test_rows(1, [ROW; 2]), ParquetWriteOptions::new(&[]));
    let mut batch = RecordBatchBuilder::new(layout.clone());
    batch.push(rows[0].0, rows[0].1, ROW.as_bytes()).expect("a row");
    let old = directory.path().join("old.parquet");
    let mut writer =
        ArrowWriter::try_new(File::create(&old).expect("created"), layout.arrow().clone(), None).expect("a writer");
    writer.write(&batch.finish().expect("a batch")).expect("written");
    writer.close().expect("closed");
    let new = seal(&layout, directory.path(), &options, &rows[1..]);
    let sources = [&old, path(&new)].map(|path| ParquetSource::from_path(path).expect("opens"));
    let merged = persist_all(merge_files(&sources, &layout, directory.path(), u64::MAX, &options).expect("merged"));
    assert_same(&read_file(&layout, &merged[0], i64::MIN, i64::MAX), &rows);
}
