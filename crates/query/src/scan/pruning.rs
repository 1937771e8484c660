//! Skips files, unsealed ranges, row groups and pages whose statistics rule out a match.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt64Array};
use arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::{Column, ScalarValue};
use datafusion::datasource::physical_plan::parquet::{
    PagePruningAccessPlanFilter, ParquetAccessPlan, ParquetFileMetrics, RowGroupAccess, RowGroupAccessPlanFilter,
};
use datafusion::physical_expr::utils::{collect_columns, conjunction_opt, reassign_expr_columns};
use datafusion::physical_expr_common::physical_expr::{snapshot_generation, snapshot_physical_expr};
use datafusion::physical_optimizer::pruning::{PruningPredicate, PruningPredicateBuilder};
use datafusion::physical_plan::PhysicalExpr;
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use parquet::file::metadata::ParquetMetaData;
use streamcast_table::{ColumnStats, UNKNOWN_TIMESTAMPS};

use super::columns::OFFSET_INDEX;
use super::prunable::prunable_part;
use super::table::{ScanUnit, TableState};

/// Candidates that [`ScanPruner::lowest_matching_stamp`] tests at once.
const SEARCH_FANOUT: i64 = 32;

/// Stamps are searched up to this time (the year 2255), with a resolution of about a millisecond.
const SEARCH_END_US: i64 = 1 << 53;
const SEARCH_RESOLUTION_US: i64 = 1 << 10;

/// The filter of a scan, compiled for statistics. Filters that cannot be compiled prune nothing.
#[derive(Debug, Clone)]
pub(super) struct ScanPruner {
    schema: SchemaRef,
    filter: Option<Arc<dyn PhysicalExpr>>,
    /// Filters that tighten while the query runs: the threshold of an `ORDER BY … LIMIT`.
    pub(super) dynamic_filters: Vec<Arc<dyn PhysicalExpr>>,
    /// Version of `dynamic_filters` that `compiled` includes.
    generation: u64,
    compiled: Option<Arc<(PruningPredicate, PagePruningAccessPlanFilter)>>,
}

impl ScanPruner {
    pub(super) fn new(filter: Option<Arc<dyn PhysicalExpr>>, schema: &SchemaRef) -> Self {
        let mut pruner =
            Self { schema: schema.clone(), filter, dynamic_filters: vec![], generation: 0, compiled: None };
        pruner.compile();
        pruner
    }

    fn compile(&mut self) {
        let dynamic = self.dynamic_filters.iter().filter_map(|filter| {
            snapshot_physical_expr(filter.clone()).and_then(|filter| reassign_expr_columns(filter, &self.schema)).ok()
        });
        self.compiled = conjunction_opt(self.filter.iter().cloned().chain(dynamic)).and_then(|filter| {
            let filter = prunable_part(&filter, &self.schema);
            let builder = PruningPredicateBuilder::new().with_file_schema(self.schema.clone());
            let predicate = builder.try_build(filter.clone()).ok()?;
            let pages = PagePruningAccessPlanFilter::new(&filter, self.schema.clone());
            (!predicate.always_true()).then(|| Arc::new((predicate, pages)))
        });
    }

    /// Includes the current values of the dynamic filters. Returns whether they have changed.
    pub(super) fn refresh(&mut self) -> bool {
        let generation = self.dynamic_filters.iter().map(snapshot_generation).fold(0, u64::wrapping_add);
        let has_changed = std::mem::replace(&mut self.generation, generation) != generation;
        if has_changed {
            self.compile();
        }
        has_changed
    }

    /// Returns for each unit whether it may have a matching row.
    pub(super) fn match_units(&self, table: &TableState, units: &[ScanUnit]) -> Vec<bool> {
        let compiled = self.compiled.as_ref().filter(|_| !units.is_empty());
        let matches = compiled.and_then(|compiled| compiled.0.prune(&UnitStatistics { table, units }).ok());
        matches.unwrap_or_else(|| vec![true; units.len()])
    }

    /// Returns a stamp below which no row matches. It searches for the longest range of stamps from the beginning of
    /// time that the filter prunes, and thus handles every form of filter that prunes files.
    pub(super) fn lowest_matching_stamp(&self, table: &TableState, log: usize, offsets: &Range<i64>) -> Option<i64> {
        let stamp = table.schema.field(table.stamp_index()).name();
        collect_columns(self.filter.as_ref()?).iter().find(|column| column.name() == stamp)?;
        let (mut lowest, mut step) = (0, SEARCH_END_US);
        while step > SEARCH_RESOLUTION_US {
            step /= SEARCH_FANOUT;
            let candidates = (1..SEARCH_FANOUT).map(|index| {
                let ts_us = (0, lowest + index * step - 1);
                ScanUnit { log, file: None, part: (0, 1), rows: None, offsets: offsets.clone(), ts_us }
            });
            let matches = self.match_units(table, &candidates.collect::<Vec<_>>());
            lowest += step * matches.iter().take_while(|is_match| !**is_match).count() as i64;
        }
        (lowest > 0).then_some(lowest)
    }

    /// Returns the rows to read of each row group in `groups`; the others are skipped. `schema` has the file's columns
    /// with their names and types in the table.
    pub(super) fn match_row_groups(
        &self,
        metadata: &ParquetMetaData,
        schema: &Schema,
        groups: &Range<usize>,
    ) -> Vec<RowGroupAccess> {
        let mut plan = ParquetAccessPlan::new_none(metadata.num_row_groups());
        groups.clone().for_each(|group| plan.scan(group));
        let Some((predicate, pages)) = self.compiled.as_deref() else { return plan.into_inner() };
        let metrics = ParquetFileMetrics::new(0, "", &ExecutionPlanMetricsSet::new());
        let leaves = metadata.file_metadata().schema_descr();
        let mut filter = RowGroupAccessPlanFilter::new(plan);
        filter.prune_by_statistics_with_metadata(schema, metadata, predicate, &metrics);
        pages.prune_plan_with_page_index(filter.build(), schema, leaves, metadata, &metrics).into_inner()
    }
}

/// Returns the least or the greatest value that the table's column `column` can have in each unit, or null if unknown.
pub(super) fn unit_bounds(table: &TableState, units: &[ScanUnit], column: usize, is_upper: bool) -> Option<ArrayRef> {
    UnitStatistics { table, units }.bounds(&Column::from_name(table.schema.field(column).name()), is_upper)
}

/// The statistics of scan units: offsets, stamps and the column bounds from the catalog or the Iceberg manifests.
struct UnitStatistics<'a> {
    table: &'a TableState,
    units: &'a [ScanUnit],
}

impl UnitStatistics<'_> {
    fn column_stats(&self, unit: &ScanUnit, column: usize) -> Option<&ColumnStats> {
        let log = &self.table.logs[unit.log];
        let field_id = log.layout.field_id(log.positions[column]?);
        self.table.data_file(unit)?.columns.iter().find(|stats| stats.field_id == field_id)
    }

    fn rows(&self, unit: &ScanUnit) -> u64 {
        self.table.data_file(unit).map_or(unit.offsets.end.abs_diff(unit.offsets.start), |file| file.rows)
    }

    fn bounds(&self, column: &Column, is_upper: bool) -> Option<ArrayRef> {
        let (index, field) = self.table.schema.column_with_name(&column.name)?;
        let unknown = ScalarValue::try_from(field.data_type()).ok()?;
        let bound = |unit: &ScanUnit| {
            let number = |(lower, upper): (i64, i64)| {
                decode_bound(&(if is_upper { upper } else { lower }).to_le_bytes(), field.data_type())
            };
            if index == OFFSET_INDEX {
                return number((unit.offsets.start, unit.offsets.end - 1));
            }
            if index == self.table.stamp_index() {
                return number(unit.ts_us).filter(|_| unit.ts_us != UNKNOWN_TIMESTAMPS);
            }
            let stats = self.column_stats(unit, index)?;
            let bytes = if is_upper { stats.upper.as_ref() } else { stats.lower.as_ref() }?;
            match self.table.logs[unit.log].field(index)?.data_type() {
                // A migration may have widened these types since the file was written.
                stored @ (DataType::Int32 | DataType::Float32 | DataType::Decimal128(..)) => {
                    decode_bound(bytes, stored)?.cast_to(field.data_type()).ok()
                }
                _ => decode_bound(bytes, field.data_type()),
            }
        };
        ScalarValue::iter_to_array(self.units.iter().map(|unit| bound(unit).unwrap_or_else(|| unknown.clone()))).ok()
    }
}

impl PruningStatistics for UnitStatistics<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, false)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.bounds(column, true)
    }

    fn num_containers(&self) -> usize {
        self.units.len()
    }

    fn null_counts(&self, column: &Column) -> Option<ArrayRef> {
        let index = self.table.schema.index_of(&column.name).ok()?;
        let counts = self.units.iter().map(|unit| match self.table.logs[unit.log].positions[index] {
            None if self.table.logs[unit.log].is_untyped => None,
            None => Some(self.rows(unit)),
            // A count of zero without bounds may mean that the file has no statistics.
            Some(_) => {
                self.column_stats(unit, index).filter(|it| it.lower.is_some() || it.nulls > 0).map(|it| it.nulls)
            }
        });
        Some(Arc::new(counts.collect::<UInt64Array>()))
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        Some(Arc::new(UInt64Array::from_iter_values(self.units.iter().map(|unit| self.rows(unit)))))
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}

/// Decodes a bound in Iceberg's single-value serialization.
fn decode_bound(bytes: &[u8], data_type: &DataType) -> Option<ScalarValue> {
    use arrow::datatypes::TimeUnit::{Microsecond, Millisecond, Nanosecond, Second};
    let long = || bytes.try_into().ok().map(i64::from_le_bytes);
    Some(match data_type {
        DataType::Boolean => ScalarValue::from(*bytes.first()? != 0),
        DataType::Int32 => i32::from_le_bytes(bytes.try_into().ok()?).into(),
        DataType::Date32 => ScalarValue::Date32(bytes.try_into().ok().map(i32::from_le_bytes)),
        DataType::Int64 => ScalarValue::Int64(long()),
        DataType::Float32 => f32::from_le_bytes(bytes.try_into().ok()?).into(),
        DataType::Float64 => f64::from_le_bytes(bytes.try_into().ok()?).into(),
        DataType::Utf8View => ScalarValue::Utf8View(Some(std::str::from_utf8(bytes).ok()?.to_owned())),
        DataType::Timestamp(Second, zone) => ScalarValue::TimestampSecond(long(), zone.clone()),
        DataType::Timestamp(Millisecond, zone) => ScalarValue::TimestampMillisecond(long(), zone.clone()),
        DataType::Timestamp(Microsecond, zone) => ScalarValue::TimestampMicrosecond(long(), zone.clone()),
        DataType::Timestamp(Nanosecond, zone) => ScalarValue::TimestampNanosecond(long(), zone.clone()),
        DataType::Decimal128(precision, scale) if bytes.len() <= size_of::<i128>() => {
            let (first, rest) = bytes.split_first()?;
            let unscaled = rest.iter().fold(i128::from(first.cast_signed()), |sum, byte| sum << 8 | i128::from(*byte));
            ScalarValue::Decimal128(Some(unscaled), *precision, *scale)
        }
        _ => return None,
    })
}
