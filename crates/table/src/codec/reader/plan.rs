//! Read planning: selects and orders the row groups for an offset range, and sizes decode batches.

use parquet::basic::{ConvertedType, Encoding, Type};
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::statistics::Statistics;

use crate::codec::writer::encodings::is_written_by_us;

/// Row groups that must be read together because their offset ranges overlap: a single group, or all groups of a
/// sorted file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OverlappingRowGroups {
    /// Indices of the row groups within the Parquet file.
    pub groups: Vec<usize>,
    /// Lowest and highest row offset in the row groups, inclusive.
    pub extent: (i64, i64),
}

/// Selects the Parquet row groups with offsets in `from..until`, in offset order, and combines those whose offset
/// ranges overlap. `extents` has each row group's inclusive offset range, or `None` for an empty group.
pub(crate) fn clusters(extents: &[Option<(i64, i64)>], from: i64, until: i64) -> Vec<OverlappingRowGroups> {
    let mut groups: Vec<(usize, (i64, i64))> =
        extents.iter().enumerate().filter_map(|(group, extent)| Some((group, (*extent)?))).collect();
    groups.sort_by_key(|(_, extent)| *extent);
    let mut clusters: Vec<OverlappingRowGroups> = Vec::new();
    for (group, extent) in groups.into_iter().filter(|(_, (first, last))| *last >= from && *first < until) {
        match clusters.last_mut() {
            Some(cluster) if cluster.extent.1 >= extent.0 => {
                cluster.groups.push(group);
                cluster.extent.1 = cluster.extent.1.max(extent.1);
            }
            _ => clusters.push(OverlappingRowGroups { groups: vec![group], extent }),
        }
    }
    clusters
}

/// Target decoded size of one batch in bytes.
const BATCH_BYTES: u64 = 512 << 10;

/// Maximum number of rows decoded per batch.
const BATCH_ROWS: u64 = 4096;

/// Returns the number of rows to decode per batch for a row group.
pub(crate) fn batch_rows(group: &RowGroupMetaData) -> usize {
    let rows = u64::try_from(group.num_rows()).unwrap_or(0).max(1);
    let target_rows = BATCH_BYTES / (decoded_bytes(group) / rows).max(1);
    target_rows.clamp(1, BATCH_ROWS) as usize
}

/// Whether rows of this row group can be skipped safely. The delta decoder of parquet 58 fails to skip the large
/// miniblocks of other writers such as DuckDB, and runs of equal deltas that overflow 32 bits.
pub(crate) fn can_skip(metadata: &ParquetMetaData, group: usize) -> bool {
    metadata.row_group(group).columns().iter().all(|chunk| match chunk.statistics() {
        _ if chunk.encodings().all(|encoding| encoding != Encoding::DELTA_BINARY_PACKED) => true,
        _ if !is_written_by_us(metadata) => false,
        Some(Statistics::Int32(known)) => deltas_fit_i32(known.min_opt().copied(), known.max_opt().copied()),
        _ => chunk.column_type() == Type::INT64,
    })
}

/// Whether `max - min` fits in an `i32`; true if there are no values.
fn deltas_fit_i32(min: Option<i32>, max: Option<i32>) -> bool {
    min.zip(max).is_none_or(|(min, max)| max.checked_sub(min).is_some())
}

/// Approximate fixed memory of one column decoder in bytes, measured with 1,000 columns.
pub(crate) const DECODER_BYTES: usize = 32 << 10;

/// Parquet row groups with at most this many leaf columns are always decoded batch by batch, never all at once.
const MAX_CHEAP_DECODERS: usize = 256;

/// Whether decoding a whole row group takes less memory than keeping a decoder per column.
pub(crate) fn should_materialize(group: &RowGroupMetaData) -> bool {
    if group.num_columns() <= MAX_CHEAP_DECODERS || has_unsized_dictionary_strings(group) {
        return false;
    }
    // Estimate the Arrow memory per value separately: nulls and dictionary indices are tiny in Parquet pages but take
    // their full width in Arrow arrays.
    let slots = group.columns().iter().map(|chunk| {
        let values = chunk.num_values().max(group.num_rows()).unsigned_abs();
        values.saturating_mul(chunk.column_descr().type_length().max(8).unsigned_abs().into())
    });
    slots.fold(decoded_bytes(group), u64::saturating_add) < (group.num_columns() * DECODER_BYTES) as u64
}

/// Whether a row group has dictionary-encoded strings of unknown decoded size, so that [`decoded_bytes`] may
/// underestimate.
pub(crate) fn has_unsized_dictionary_strings(group: &RowGroupMetaData) -> bool {
    group.columns().iter().any(|chunk| {
        chunk.column_type() == Type::BYTE_ARRAY
            && chunk.dictionary_page_offset().is_some()
            && chunk.unencoded_byte_array_data_bytes().is_none()
    })
}

/// Estimates the decoded size of a row group in bytes from its metadata.
pub(crate) fn decoded_bytes(group: &RowGroupMetaData) -> u64 {
    let sizes = group
        .columns()
        .iter()
        .map(|chunk| chunk.uncompressed_size().max(chunk.unencoded_byte_array_data_bytes().unwrap_or(0)).max(0) as u64);
    sizes.sum()
}

/// Estimates the size of a row group as Arrow arrays, in bytes. Unlike [`decoded_bytes`], it counts the full width of
/// nulls and of delta or dictionary encoded values.
pub(crate) fn arrow_bytes(group: &RowGroupMetaData) -> u64 {
    let sizes = group.columns().iter().map(|chunk| {
        let column = chunk.column_descr();
        let (width, text_bytes) = match chunk.column_type() {
            _ if column.converted_type() == ConvertedType::DECIMAL => (16, 0),
            Type::BOOLEAN => (1, 0),
            Type::INT32 | Type::FLOAT => (4, 0),
            Type::INT64 | Type::INT96 | Type::DOUBLE => (8, 0),
            Type::FIXED_LEN_BYTE_ARRAY => (u64::from(column.type_length().unsigned_abs()), 0),
            Type::BYTE_ARRAY => (4, chunk.unencoded_byte_array_data_bytes().unwrap_or(chunk.uncompressed_size())),
        };
        // Each enclosing list adds an offset, and each nullable level a validity bit.
        let levels = 4 * column.max_rep_level().unsigned_abs() + column.max_def_level().unsigned_abs().div_ceil(8);
        let slots = chunk.num_values().unsigned_abs().saturating_mul(width + u64::from(levels));
        slots.saturating_add(text_bytes.unsigned_abs())
    });
    sizes.fold(0, u64::saturating_add)
}

/// Returns the start and length in bytes of a row group's pages.
pub(crate) fn byte_range(metadata: &ParquetMetaData, group: usize) -> Option<(u64, u64)> {
    let ranges = metadata.row_groups().get(group)?.columns().iter().map(|chunk| chunk.byte_range());
    let (start, end) = ranges
        .map(|(start, length)| (start, start.saturating_add(length)))
        .reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;
    Some((start, end - start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(groups: &[usize], extent: (i64, i64)) -> OverlappingRowGroups {
        OverlappingRowGroups { groups: groups.to_vec(), extent }
    }

    #[test]
    fn row_groups_are_ordered_by_offset() {
        let extents = [Some((21, 30)), Some((1, 10)), None, Some((11, 20))];
        let all = clusters(&extents, i64::MIN, i64::MAX);
        assert_eq!(all, [cluster(&[1], (1, 10)), cluster(&[3], (11, 20)), cluster(&[0], (21, 30))]);
        assert_eq!(clusters(&extents, 10, 11), [cluster(&[1], (1, 10))]);
        assert_eq!(clusters(&extents, 31, 100), []);
        assert_eq!(clusters(&extents, 15, 22), [cluster(&[3], (11, 20)), cluster(&[0], (21, 30))]);
    }

    #[test]
    fn overlapping_groups_are_read_together() {
        let extents = [Some((1, 10)), Some((5, 20)), Some((20, 25)), Some((26, 30))];
        let all = clusters(&extents, i64::MIN, i64::MAX);
        assert_eq!(all, [cluster(&[0, 1, 2], (1, 25)), cluster(&[3], (26, 30))]);
    }
}
