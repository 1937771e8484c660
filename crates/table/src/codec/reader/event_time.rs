//! Searches a Parquet file by event time, with the bounds of its row groups.

use std::ops::{Range, RangeInclusive};

use parquet::file::metadata::RowGroupMetaData;
use parquet::file::statistics::Statistics;
use streamcast_columnar::{OFFSET_COLUMN, TableLayout, catch_decode_panic};
use streamcast_proto::{Column, EventTimeColumn, Schema};

use super::parquet_file::ParquetFile;
use super::row_reader::ParquetRowReader;
use super::source::ParquetSource;
use crate::codec::error::ParquetCodecError;
use crate::codec::stats::file_stats::group_int_bounds;

/// The offsets and event times of one row group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowGroupTimeBounds {
    /// Bounds on the rows' offsets. The groups of a sorted file overlap.
    pub offsets: Range<i64>,
    /// Bounds on the event times, in nanoseconds since the Unix epoch; `None` if no row has one.
    pub times_ns: Option<RangeInclusive<i128>>,
    /// Whether a row may lack an event time.
    pub has_untimed_rows: bool,
}

/// Returns the bounds of a file's row groups, ordered by their first offset. `layout` is that of the file's log, which
/// may not declare the event-time `column`. Bounds that the footer does not give include every time.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the footer is corrupt or cannot be fetched.
pub fn read_time_bounds(
    source: ParquetSource,
    layout: &TableLayout,
    column: &str,
) -> Result<Vec<RowGroupTimeBounds>, ParquetCodecError> {
    let name = source.name().to_owned();
    catch_decode_panic(|| time_bounds(&ParquetFile::open(source, layout)?, column))
        .map_err(|reason| ParquetCodecError::file(&name, reason))
}

/// Returns the lowest offset from `from` on whose row has an event time after `time_us`, if any. A row without an event
/// time counts with the broker's timestamp. Reads no row group whose bounds rule it out.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the file cannot be read.
pub fn first_offset_after_event_time(
    source: ParquetSource,
    layout: &TableLayout,
    column: &str,
    from: i64,
    time_us: i64,
) -> Result<Option<i64>, ParquetCodecError> {
    let time_ns = i128::from(time_us) * 1_000;
    let may_be_later = |group: &&RowGroupTimeBounds| {
        group.has_untimed_rows || group.times_ns.as_ref().is_some_and(|times_ns| *times_ns.end() > time_ns)
    };
    let groups = read_time_bounds(source.clone(), layout, column)?;
    let Some(first) = groups.iter().filter(|group| group.offsets.end > from).find(may_be_later) else {
        return Ok(None);
    };
    let schema = layout.schema();
    let column = find_column(schema, column).and_then(|found| EventTimeColumn::resolve(&found.name, Some(schema)).ok());
    let mut rows = ParquetRowReader::open(source, layout, first.offsets.start.max(from), i64::MAX)?;
    while let Some(row) = rows.peek()? {
        let event_ns = column.as_ref().and_then(|column| column.read_ns(row.line));
        if event_ns.map_or(row.ts_us > time_us, |event_ns| event_ns > time_ns) {
            return Ok(Some(row.offset));
        }
        rows.advance();
    }
    Ok(None)
}

/// Finds a column in the schema of any log. A migration can change the case of its name.
fn find_column<'s>(schema: &'s Schema, name: &str) -> Option<&'s Column> {
    schema.columns().iter().find(|column| column.name.eq_ignore_ascii_case(name))
}

fn time_bounds(file: &ParquetFile, column: &str) -> Result<Vec<RowGroupTimeBounds>, String> {
    let schema = file.layout().schema();
    let declared = find_column(schema, column);
    let is_absent = declared.is_none() && !schema.is_any_object();
    let leaf = declared.and_then(|declared| {
        let unit_ns = EventTimeColumn::resolve(&declared.name, Some(schema)).ok()?.unit_ns();
        Some((file.leaf_index(&declared.name)?, i128::from(unit_ns)))
    });
    let bounds_of = |group: &RowGroupMetaData, offsets| {
        let statistics = leaf.and_then(|(index, _)| group.columns().get(index)?.statistics());
        let nulls = statistics.and_then(Statistics::null_count_opt);
        let known = leaf.and_then(|(index, unit_ns)| {
            let (min, max) = group_int_bounds(group, index)?;
            Some(i128::from(min) * unit_ns..=i128::from(max) * unit_ns)
        });
        let is_all_null = is_absent || nulls == Some(group.num_rows().unsigned_abs());
        let times_ns = (!is_all_null).then(|| known.unwrap_or(i128::MIN..=i128::MAX));
        RowGroupTimeBounds { offsets, times_ns, has_untimed_rows: nulls != Some(0) }
    };
    let mut all = Vec::new();
    for (group, extent) in file.metadata().row_groups().iter().zip(file.extents(OFFSET_COLUMN)?) {
        all.extend(extent.map(|(first, last)| bounds_of(group, first..last.saturating_add(1))));
    }
    all.sort_by_key(|bounds| bounds.offsets.start);
    Ok(all)
}
