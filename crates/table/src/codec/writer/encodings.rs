//! Chooses the Parquet encoding of each column from a sample of the file's first rows.
//!
//! Dictionary encoding makes high-cardinality columns larger and dominates their encoding time, so it is only enabled
//! where the sample repeats enough. A wrong guess is harmless: the writer falls back when a dictionary outgrows its
//! page.
//!
//! Values are only ever plain or dictionary-encoded. Before Iceberg 1.10, Spark's default reader refuses any other encoding.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch};
use arrow::datatypes::{
    DataType, Decimal128Type, FieldRef, Float32Type, Float64Type, Int32Type, Int64Type, TimeUnit,
    TimestampMicrosecondType,
};
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::metadata::{ParquetMetaData, SortingColumn};
use parquet::file::properties::{
    DEFAULT_DATA_PAGE_ROW_COUNT_LIMIT, EnabledStatistics, WriterProperties, WriterVersion,
};
use parquet::schema::types::ColumnPath;
use streamcast_columnar::{OFFSET_COLUMN, TIMESTAMP_COLUMN};

/// Prefix of the `created_by` field in the footer of every Parquet file this crate writes.
pub(crate) const CREATED_BY: &str = "streamcast-uring";

/// Maximum number of rows sampled to choose encodings.
const SAMPLE_ROWS: usize = 16 << 10;

/// Columns with fewer non-null sample values than this keep dictionary encoding.
const MIN_SAMPLE_VALUES: usize = 512;

/// Ratio of distinct to total values above which dictionary encoding is disabled.
const MAX_DISTINCT_RATIO: f64 = 0.75;

/// Size of the cardinality sketch in bits; four per sampled value keeps hash collisions rare.
const SKETCH_BITS: usize = 4 * SAMPLE_ROWS;

/// Length in bytes to which min/max statistics are truncated.
const STATISTICS_BYTES: usize = 64;

/// Rows per data page of a sorted file. A reader that uses the page index decodes whole pages.
const SORTED_PAGE_ROWS: usize = 4096;

/// Returns the Parquet writer properties for a file that starts with the rows in `first`, whose columns have the file's
/// names, and that is sorted by the leaf columns `sorted_by`.
pub(crate) fn properties(first: &RecordBatch, sorted_by: &[usize]) -> WriterProperties {
    // Never truncate Parquet min/max statistics below the width of a fixed-width column, because some readers crash on
    // shorter values.
    let statistics_bytes = Some(max_fixed_width(first.schema_ref().fields()).max(STATISTICS_BYTES));
    let sorting_column =
        |leaf: &usize| SortingColumn { column_idx: *leaf as i32, descending: false, nulls_first: false };
    let is_sorted = !sorted_by.is_empty();
    let mut builder = WriterProperties::builder()
        .set_writer_version(WriterVersion::PARQUET_1_0)
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_dictionary_enabled(true)
        .set_statistics_enabled(EnabledStatistics::Page)
        .set_statistics_truncate_length(statistics_bytes)
        .set_column_index_truncate_length(statistics_bytes)
        .set_data_page_row_count_limit(if is_sorted { SORTED_PAGE_ROWS } else { DEFAULT_DATA_PAGE_ROW_COUNT_LIMIT })
        .set_sorting_columns(is_sorted.then(|| sorted_by.iter().map(sorting_column).collect()))
        // Use the field names that the Parquet specification requires inside lists and maps.
        .set_coerce_types(true)
        .set_created_by(format!("{CREATED_BY} {}", env!("CARGO_PKG_VERSION")));
    let first = first.slice(0, first.num_rows().min(SAMPLE_ROWS));
    for (field, values) in first.schema_ref().fields().iter().zip(first.columns()) {
        // Offsets and timestamps increase in small steps, so they compress better without a dictionary.
        let rising = [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&field.name().as_str());
        let path = ColumnPath::from(vec![field.name().clone()]);
        if rising || !benefits_from_dictionary(values) {
            builder = builder.set_column_dictionary_enabled(path, false);
        }
    }
    builder.build()
}

/// Whether the footer's `created_by` field names streamcast-uring.
pub(crate) fn is_written_by_us(metadata: &ParquetMetaData) -> bool {
    metadata.file_metadata().created_by().is_some_and(|writer| writer.starts_with(CREATED_BY))
}

/// Returns the width in bytes of the widest fixed-size binary field, including nested fields.
fn max_fixed_width(fields: &[FieldRef]) -> usize {
    let width = |field: &FieldRef| match field.data_type() {
        DataType::FixedSizeBinary(width) => *width as usize,
        DataType::Struct(fields) => max_fixed_width(fields),
        DataType::List(inner) | DataType::Map(inner, _) => max_fixed_width(std::slice::from_ref(inner)),
        _ => 0,
    };
    fields.iter().map(width).max().unwrap_or(0)
}

/// Whether a column's sample values repeat enough for Parquet dictionary encoding: at most [`MAX_DISTINCT_RATIO`] of
/// them are distinct. Always true for nested columns, which are not sampled.
fn benefits_from_dictionary(values: &ArrayRef) -> bool {
    // Exclude nulls from the sample size: Parquet does not store them, and their Arrow slots mostly hold one
    // placeholder value.
    let count = values.len() - values.null_count();
    if count < MIN_SAMPLE_VALUES {
        return true;
    }
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let mut sketch = CardinalitySketch::new();
    match values.data_type() {
        DataType::Int32 => {
            values.as_primitive::<Int32Type>().values().iter().for_each(|value| sketch.insert_number(*value as u64))
        }
        DataType::Int64 => {
            values.as_primitive::<Int64Type>().values().iter().for_each(|value| sketch.insert_number(*value as u64));
        }
        DataType::Float32 => {
            values
                .as_primitive::<Float32Type>()
                .values()
                .iter()
                .for_each(|value| sketch.insert_number(value.to_bits().into()));
        }
        DataType::Float64 => {
            values
                .as_primitive::<Float64Type>()
                .values()
                .iter()
                .for_each(|value| sketch.insert_number(value.to_bits()));
        }
        DataType::Timestamp(TimeUnit::Microsecond, _) => {
            let micros = values.as_primitive::<TimestampMicrosecondType>().values();
            micros.iter().for_each(|value| sketch.insert_number(*value as u64));
        }
        DataType::Decimal128(..) => {
            let unscaled = values.as_primitive::<Decimal128Type>().values();
            unscaled.iter().for_each(|value| sketch.insert_number(*value as u64));
        }
        DataType::Utf8 => values.as_string::<i32>().iter().for_each(|text| sketch.insert_hash(hasher.hash_one(text))),
        DataType::Binary => {
            values.as_binary::<i32>().iter().for_each(|bytes| sketch.insert_hash(hasher.hash_one(bytes)))
        }
        DataType::FixedSizeBinary(_) => {
            values.as_fixed_size_binary().iter().for_each(|bytes| sketch.insert_hash(hasher.hash_one(bytes)));
        }
        _ => return true,
    }
    sketch.estimate() <= count as f64 * MAX_DISTINCT_RATIO
}

/// Linear-counting sketch: estimates the number of distinct values from the bits that their hashes set.
struct CardinalitySketch(Vec<u64>);

impl CardinalitySketch {
    fn new() -> Self {
        Self(vec![0; SKETCH_BITS / 64])
    }

    #[inline]
    fn insert_number(&mut self, value: u64) {
        // MurmurHash3 finalizer, which spreads similar numbers over unrelated bits.
        let value = (value ^ (value >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
        let value = (value ^ (value >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        self.insert_hash(value ^ (value >> 33));
    }

    #[inline]
    fn insert_hash(&mut self, hash: u64) {
        let bit = hash as usize % SKETCH_BITS;
        self.0[bit / 64] |= 1 << (bit % 64);
    }

    fn estimate(&self) -> f64 {
        let set: u32 = self.0.iter().map(|word| word.count_ones()).sum();
        let bits = SKETCH_BITS as f64;
        // Estimate the number of distinct values by linear counting, which corrects for hash collisions. The sample is
        // too small to fill the bitmap, so the logarithm is finite.
        -bits * (1.0 - f64::from(set) / bits).ln()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{BooleanArray, Float64Array, Int64Array, StringArray};
    use arrow::datatypes::{Field, Schema};

    use super::*;

    #[test]
    fn cardinality_estimate_is_within_five_percent() {
        for distinct in [1_u64, 100, 5_000, SAMPLE_ROWS as u64] {
            let (mut rising, mut spread, mut texts) =
                (CardinalitySketch::new(), CardinalitySketch::new(), CardinalitySketch::new());
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            for index in 0..SAMPLE_ROWS as u64 {
                let value = index % distinct;
                rising.insert_number(1_700_000_000_000_000 + value);
                spread.insert_number((value as f64 / 100.0).to_bits());
                texts.insert_hash(hasher.hash_one(Some(value.to_string().as_str())));
            }
            for found in [rising.estimate(), spread.estimate(), texts.estimate()] {
                assert!((found / distinct as f64 - 1.0).abs() < 0.05, "{found} instead of {distinct}");
            }
        }
    }

    fn batch(rows: usize) -> RecordBatch {
        let fields = [
            (OFFSET_COLUMN, DataType::Int64),
            ("constant", DataType::Int64),
            ("number", DataType::Int64),
            ("label", DataType::Utf8),
            ("name", DataType::Utf8),
            ("price", DataType::Float64),
            ("amount", DataType::Float64),
            ("flag", DataType::Boolean),
            ("mostly null", DataType::Float64),
            (TIMESTAMP_COLUMN, DataType::Int64),
        ];
        let fields: Vec<Field> = fields.into_iter().map(|(name, kind)| Field::new(name, kind, true)).collect();
        let ints = |of: &dyn Fn(usize) -> usize| -> ArrayRef {
            Arc::new((0..rows).map(|row| Some(of(row) as i64)).collect::<Int64Array>())
        };
        let texts = |of: usize| -> ArrayRef {
            Arc::new((0..rows).map(|row| Some(format!("text {}", row % of))).collect::<StringArray>())
        };
        let floats = |of: usize| -> ArrayRef {
            Arc::new((0..rows).map(|row| Some((row % of) as f64 / 8.0)).collect::<Float64Array>())
        };
        let columns = vec![
            ints(&|row| row),
            ints(&|_| 7),
            ints(&|row| row * 137),
            texts(100),
            texts(usize::MAX),
            floats((rows / 2).max(1)),
            floats(usize::MAX),
            Arc::new((0..rows).map(|row| Some(row % 2 == 0)).collect::<BooleanArray>()),
            Arc::new((0..rows).map(|row| (row % 4 == 0).then_some(row as f64)).collect::<Float64Array>()),
            ints(&|row| row / 100),
        ];
        RecordBatch::try_new(Arc::new(Schema::new(fields)), columns).unwrap()
    }

    #[test]
    fn only_low_cardinality_columns_get_a_dictionary() {
        let dictionaries = |rows: usize| -> Vec<bool> {
            let batch = batch(rows);
            let properties = properties(&batch, &[]);
            let names = batch.schema_ref().fields().iter().map(|field| ColumnPath::from(vec![field.name().clone()]));
            names.map(|path| properties.dictionary_enabled(&path)).collect()
        };
        let expected = [false, true, false, true, false, true, false, true, false, false];
        assert_eq!(dictionaries(3 * SAMPLE_ROWS / 2), expected);
        assert_eq!(dictionaries(4 * MIN_SAMPLE_VALUES), expected);
        // The mostly-null column has too few values for a cardinality estimate here.
        assert_eq!(dictionaries(MIN_SAMPLE_VALUES), [false, true, false, true, false, true, false, true, true, false]);
        assert_eq!(dictionaries(MIN_SAMPLE_VALUES - 1), [false, true, true, true, true, true, true, true, true, false]);
    }

    #[test]
    fn fixed_width_statistics_are_not_truncated() {
        let wide = Field::new_list("l", Field::new("item", DataType::FixedSizeBinary(80), true), true);
        let wide = RecordBatch::new_empty(Arc::new(Schema::new(vec![wide])));
        assert_eq!(
            [batch(1), wide].map(|first| properties(&first, &[]).statistics_truncate_length()),
            [Some(64), Some(80)]
        );
    }
}
