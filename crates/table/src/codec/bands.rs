//! Splits the columns of a wide Parquet file into bands that are encoded or decoded one after another.
//!
//! Each column codec allocates two zstd contexts and a 1 MiB delta buffer up front. With thousands of columns that far
//! exceeds the size of the rows, so it is cheaper to buffer the rows and create codecs for one band at a time.

use std::ops::Range;

use parquet::schema::types::SchemaDescriptor;

/// Maximum number of Parquet leaf columns that are encoded or decoded at the same time.
const BAND_LEAVES: usize = 64;

/// Partitions the top-level column indices into ranges of at most [`BAND_LEAVES`] leaves. A nested column is never
/// split, so a single large column may exceed the limit.
pub(crate) fn column_bands(schema: &SchemaDescriptor) -> Vec<Range<usize>> {
    let mut leaves = vec![0; schema.root_schema().get_fields().len()];
    (0..schema.num_columns()).for_each(|leaf| leaves[schema.get_column_root_idx(leaf)] += 1);
    let (mut bands, mut start, mut band_leaves) = (Vec::new(), 0, 0);
    for (index, count) in leaves.iter().enumerate() {
        if band_leaves > 0 && band_leaves + count > BAND_LEAVES {
            bands.push(start..index);
            (start, band_leaves) = (index, 0);
        }
        band_leaves += count;
    }
    bands.push(start..leaves.len());
    bands
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::schema::parser::parse_message_type;

    use super::*;

    /// Computes the bands of a schema whose columns have the given leaf counts.
    fn bands(columns: &[usize]) -> Vec<(usize, usize)> {
        let leaves = |count: usize| (0..count).map(|leaf| format!("required int64 l{leaf};")).collect::<String>();
        let columns =
            columns.iter().enumerate().map(|(at, count)| format!("required group c{at} {{{}}}", leaves(*count)));
        let schema = parse_message_type(&format!("message m {{{}}}", columns.collect::<String>())).unwrap();
        column_bands(&SchemaDescriptor::new(Arc::new(schema))).into_iter().map(|band| (band.start, band.end)).collect()
    }

    #[test]
    fn bands_are_full_and_never_split_a_column() {
        assert_eq!(bands(&[1; 64]), [(0, 64)]);
        assert_eq!(bands(&[1; 129]), [(0, 64), (64, 128), (128, 129)]);
        assert_eq!(bands(&[100, 1, 60, 4, 100, 1]), [(0, 1), (1, 3), (3, 4), (4, 5), (5, 6)]);
    }
}
