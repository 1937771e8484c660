//! The columns of a wide file, some at a time.
//!
//! What encodes or decodes a column is large before it has seen a value: two contexts of zstd, and a mebibyte for the differences
//! of integers. Little of that is touched, but on a heap that outlives many files all of it is in the end. With thousands of columns
//! it is far more than their rows take, so the rows are held, and the columns take turns.

use std::ops::Range;

use parquet::schema::types::SchemaDescriptor;

/// Leaves that are encoded or decoded together, at most.
const BAND_LEAVES: usize = 64;

/// The places of the top-level columns in runs of few leaves. The leaves of one column stay together, however many they are.
pub(super) fn of(schema: &SchemaDescriptor) -> Vec<Range<usize>> {
    let mut leaves = vec![0; schema.root_schema().get_fields().len()];
    (0..schema.num_columns()).for_each(|leaf| leaves[schema.get_column_root_idx(leaf)] += 1);
    let (mut bands, mut start, mut taken) = (Vec::new(), 0, 0);
    for (place, count) in leaves.iter().enumerate() {
        if taken > 0 && taken + count > BAND_LEAVES {
            bands.push(start..place);
            (start, taken) = (place, 0);
        }
        taken += count;
    }
    bands.push(start..leaves.len());
    bands
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::schema::parser::parse_message_type;

    use super::*;

    /// The bands of columns that have so many leaves.
    fn bands(columns: &[usize]) -> Vec<(usize, usize)> {
        let leaves = |count: usize| (0..count).map(|leaf| format!("required int64 l{leaf};")).collect::<String>();
        let columns =
            columns.iter().enumerate().map(|(at, count)| format!("required group c{at} {{{}}}", leaves(*count)));
        let schema = parse_message_type(&format!("message m {{{}}}", columns.collect::<String>())).unwrap();
        of(&SchemaDescriptor::new(Arc::new(schema))).into_iter().map(|band| (band.start, band.end)).collect()
    }

    #[test]
    fn bands_are_full_and_cut_no_column() {
        assert_eq!(bands(&[1; 64]), [(0, 64)]);
        assert_eq!(bands(&[1; 129]), [(0, 64), (64, 128), (128, 129)]);
        assert_eq!(bands(&[100, 1, 60, 4, 100, 1]), [(0, 1), (1, 3), (3, 4), (4, 5), (5, 6)]);
    }
}
