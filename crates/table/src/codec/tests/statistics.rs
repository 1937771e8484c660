//! File and log statistics match the stored values, since readers prune by them.

use std::cmp::Ordering;

use proptest::prelude::*;
use streamcast_columnar::TableLayout;
use streamcast_proto::{TIMESTAMP_RANGE_MICROS, write_timestamp};

use super::support::{canonical, path, persist_all, schema, seal, test_rows};
use crate::DataFile;
use crate::codec::stats::log_stats::StatisticValue;
use crate::codec::{
    ParquetSource, ParquetWriteOptions, log_statistics, merge_files, read_data_file, read_manifest_parquet,
    write_manifest_parquet,
};

/// One column of every type that has bounds.
const SPECS: &str = r#"{"bool":{"type":["boolean","null"]},"int":{"type":["integer","null"],"format":"int32"},
    "long":{"type":["integer","null"]},"float":{"type":["number","null"],"format":"float"},
    "double":{"type":["number","null"]},"time":{"type":["string","null"],"format":"date-time"},
    "d9":{"type":["string","null"],"format":"decimal(9,0)"},"d18":{"type":["string","null"],"format":"decimal(18,0)"},
    "d38":{"type":["string","null"],"format":"decimal(38,0)"},"text":{"type":["string","null"]},
    "bytes":{"type":["string","null"],"contentEncoding":"base16"},
    "fixed":{"type":["string","null"],"contentEncoding":"base16","format":"bytes2"}}"#;
const NAMES: [&str; 12] =
    ["bool", "int", "long", "float", "double", "time", "d9", "d18", "d38", "text", "bytes", "fixed"];

/// The number of leading test columns that have log-level statistics.
const PRUNABLE_COLUMNS: usize = 9;

/// Maximum length of a bound in characters or bytes.
const BOUND_LENGTH: usize = 16;

#[derive(Debug, Clone, PartialEq, PartialOrd)]
enum CellValue {
    Bool(bool),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    Timestamp(i64),
    Decimal(i128),
    Text(String),
    Bytes(Vec<u8>),
}

type ModelRow = Vec<Option<CellValue>>;

impl CellValue {
    fn json(&self) -> String {
        match self {
            Self::Bool(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::Long(value) => value.to_string(),
            Self::Float(value) => format!("{:?}", f64::from(*value)),
            Self::Double(value) => format!("{value:?}"),
            Self::Timestamp(micros) => {
                let mut text = Vec::new();
                write_timestamp(&mut text, *micros);
                format!("\"{}\"", String::from_utf8_lossy(&text))
            }
            Self::Decimal(value) => format!("\"{value}\""),
            Self::Text(value) => format!("\"{value}\""),
            Self::Bytes(value) => format!("\"{}\"", data_encoding::HEXLOWER.encode(value)),
        }
    }

    /// Decodes an Iceberg single-value bound as the same variant as `self`.
    fn decode_same_type(&self, bytes: Option<&[u8]>) -> Self {
        let bytes = bytes.expect("a bound");
        match self {
            Self::Bool(_) => Self::Bool(bytes != [0]),
            Self::Int(_) => Self::Int(i32::from_le_bytes(bytes.try_into().expect("four bytes"))),
            Self::Long(_) => Self::Long(i64::from_le_bytes(bytes.try_into().expect("eight bytes"))),
            Self::Float(_) => Self::Float(f32::from_le_bytes(bytes.try_into().expect("four bytes"))),
            Self::Double(_) => Self::Double(f64::from_le_bytes(bytes.try_into().expect("eight bytes"))),
            Self::Timestamp(_) => Self::Timestamp(i64::from_le_bytes(bytes.try_into().expect("eight bytes"))),
            Self::Decimal(_) => {
                let mut wide = [if bytes[0] < 0x80 { 0 } else { 0xff }; 16];
                wide[16 - bytes.len()..].copy_from_slice(bytes);
                Self::Decimal(i128::from_be_bytes(wide))
            }
            Self::Text(_) => Self::Text(String::from_utf8(bytes.to_vec()).expect("utf-8")),
            Self::Bytes(_) => Self::Bytes(bytes.to_vec()),
        }
    }

    fn from_statistic(scalar: StatisticValue) -> Self {
        match scalar {
            StatisticValue::Bool(value) => Self::Bool(value),
            StatisticValue::Int32(value) => Self::Int(value),
            StatisticValue::Int64(value) => Self::Long(value),
            StatisticValue::Float32(value) => Self::Float(value),
            StatisticValue::Float64(value) => Self::Double(value),
            StatisticValue::Timestamp(value) => Self::Timestamp(value),
            StatisticValue::Decimal(value) => Self::Decimal(value),
        }
    }

    /// Compares in Iceberg's order, in which -0.0 is less than 0.0.
    fn order(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Float(a), Self::Float(b)) => a.total_cmp(b),
            (Self::Double(a), Self::Double(b)) => a.total_cmp(b),
            _ => self.partial_cmp(other).expect("an order"),
        }
    }

    fn is_too_long_for_a_bound(&self) -> bool {
        match self {
            Self::Text(text) => text.chars().count() > BOUND_LENGTH,
            Self::Bytes(bytes) => bytes.len() > BOUND_LENGTH,
            _ => false,
        }
    }
}

fn row() -> impl Strategy<Value = ModelRow> {
    let bytes = |length| prop::collection::vec(prop::sample::select(vec![0_u8, 0x7f, 0x80, 0xff]), length);
    let decimal = |digits| prop_oneof![1 - 10_i128.pow(digits)..10_i128.pow(digits), -130..130_i128];
    let values = [
        any::<bool>().prop_map(CellValue::Bool).boxed(),
        any::<i32>().prop_map(CellValue::Int).boxed(),
        any::<i64>().prop_map(CellValue::Long).boxed(),
        prop_oneof![any::<f32>(), Just(0.0), Just(-0.0)].prop_map(CellValue::Float).boxed(),
        prop_oneof![4 => any::<f64>(), 1 => Just(0.0), 1 => Just(-0.0)].prop_map(CellValue::Double).boxed(),
        TIMESTAMP_RANGE_MICROS.prop_map(CellValue::Timestamp).boxed(),
        decimal(9).prop_map(CellValue::Decimal).boxed(),
        decimal(18).prop_map(CellValue::Decimal).boxed(),
        decimal(38).prop_map(CellValue::Decimal).boxed(),
        prop_oneof!["[azé😀]{0,3}", "[azé😀]{15,40}"].prop_map(CellValue::Text).boxed(),
        prop_oneof![bytes(0..4), bytes(15..80)].prop_map(CellValue::Bytes).boxed(),
        bytes(2..3).prop_map(CellValue::Bytes).boxed(),
    ];
    Vec::from(values.map(|value| prop::option::weighted(0.7, value)))
}

fn line(row: &ModelRow) -> String {
    let json = |value: &Option<CellValue>| value.as_ref().map_or_else(|| "null".to_owned(), CellValue::json);
    let members: Vec<String> =
        NAMES.iter().zip(row).map(|(name, value)| format!("\"{name}\":{}", json(value))).collect();
    format!("{{{}}}", members.join(","))
}

/// Computes a column's null count, minimum and maximum from the model rows.
fn expected_stats(rows: &[ModelRow], column: usize) -> (usize, Option<(&CellValue, &CellValue)>) {
    let values = || rows.iter().filter_map(|row| row[column].as_ref());
    (rows.len() - values().count(), values().min_by(|a, b| a.order(b)).zip(values().max_by(|a, b| a.order(b))))
}

#[track_caller]
fn assert_bounds((lower, upper): (CellValue, CellValue), (lowest, highest): (&CellValue, &CellValue)) {
    assert!(lower.order(lowest).is_le(), "{lower:?} is above {lowest:?}");
    assert!(upper.order(highest).is_ge(), "{upper:?} is below {highest:?}");
    for (bound, value) in [(lower, lowest), (upper, highest)] {
        assert!(!bound.is_too_long_for_a_bound(), "{bound:?}");
        assert!(bound == *value || value.is_too_long_for_a_bound(), "{bound:?} is not {value:?}");
    }
}

fn field_id(layout: &TableLayout, name: &str) -> i32 {
    layout.field_id(layout.column_index(name).expect("a column"))
}

fn assert_file_stats(layout: &TableLayout, file: &DataFile, rows: &[ModelRow]) {
    for (column, name) in NAMES.iter().enumerate() {
        let stats = file.columns.iter().find(|stats| stats.field_id == field_id(layout, name)).expect("file metadata");
        let (nulls, range) = expected_stats(rows, column);
        assert_eq!((stats.nulls, stats.values), (nulls as u64, rows.len() as u64), "{name}");
        let (lower, upper) = (stats.lower.as_deref(), stats.upper.as_deref());
        match range {
            Some(range) => assert_bounds((range.0.decode_same_type(lower), range.1.decode_same_type(upper)), range),
            None => assert_eq!((lower, upper), (None, None), "{name}"),
        }
    }
    assert_eq!(
        &read_data_file(ParquetSource::from_path(path(file)).expect("opens"), layout, &file.uri)
            .expect("file metadata"),
        file
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn file_and_log_statistics_match_the_values(
        parts in prop::collection::vec(prop::collection::vec(row(), 1..10), 2..5),
        row_group_bytes in 1_u64..400,
        sorted: bool,
    ) {
        let directory = tempfile::tempdir().expect("a directory");
        let schema = schema(SPECS);
        let layout = TableLayout::new(&schema).expect("a layout");
        let sort_by = if sorted { vec!["long".to_owned()] } else { Vec::new() };
        let options = ParquetWriteOptions { row_group_bytes, ..ParquetWriteOptions::new(&sort_by) };
        let (mut files, mut end) = (Vec::new(), 1);
        for rows in &parts {
            let lines = rows.iter().map(|row| canonical(&schema, &line(row)).expect("a row"));
            let file = seal(&layout, directory.path(), &options, &test_rows(end, lines));
            assert_file_stats(&layout, &file, rows);
            end = file.end;
            files.push(file);
        }
        let all = parts.concat();
        let sources: Vec<ParquetSource> = files.iter().map(|file| ParquetSource::from_path(path(file)).expect("opens")).collect();
        let merged = persist_all(merge_files(&sources, &layout, directory.path(), u64::MAX, &options).expect("merged"));
        assert_file_stats(&layout, &merged[0], &all);

        let log = log_statistics(&layout, "t", 1, Some(end), &files);
        let stored = write_manifest_parquet(std::slice::from_ref(&log)).expect("encoded");
        prop_assert_eq!(&read_manifest_parquet("manifest", stored.into()).expect("decoded")[0], &log);
        prop_assert_eq!(log.record_count, Some(all.len() as i64));
        for (column, name) in NAMES[..PRUNABLE_COLUMNS].iter().enumerate() {
            let known = log.columns.iter().find(|known| known.name == *name).expect("column statistics");
            let (nulls, range) = expected_stats(&all, column);
            prop_assert_eq!((known.nulls, known.values), (nulls as i64, all.len() as i64), "{}", name);
            prop_assert_eq!(known.range.is_some(), range.is_some(), "{}", name);
            if let Some(((lower, upper), range)) = known.range.zip(range) {
                assert_bounds((CellValue::from_statistic(lower), CellValue::from_statistic(upper)), range);
            }
        }
    }
}

#[test]
fn log_omits_a_column_if_one_file_lacks_its_statistics() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&schema(r#"{"a":{"type":"integer"},"b":{"type":"integer"}}"#)).expect("a layout");
    let files = [1, 2, 3].map(|n| {
        seal(
            &layout,
            directory.path(),
            &ParquetWriteOptions::new(&[]),
            &test_rows(n, [format!(r#"{{"a":{n},"b":{n}}}"#)]),
        )
    });
    let mut others = log_statistics(&layout, "t", 1, Some(4), &files).columns;
    assert_eq!(others.remove(0).name, "a");
    for file_index in 0..files.len() {
        for lacking in ["both bounds", "the lower bound", "the upper bound", "the column"] {
            let mut files = files.clone();
            let columns = &mut files[file_index].columns;
            let at = columns.iter().position(|stats| stats.field_id == field_id(&layout, "a")).expect("file metadata");
            match lacking {
                "both bounds" => (columns[at].lower, columns[at].upper) = (None, None),
                "the lower bound" => columns[at].lower = None,
                "the upper bound" => columns[at].upper = None,
                _ => drop(columns.remove(at)),
            }
            let log = log_statistics(&layout, "t", 1, Some(4), &files);
            assert_eq!(log.columns, others, "file {file_index} lacks {lacking}");
        }
    }
}
