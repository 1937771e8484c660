//! One stream of a merged replay: a query that sorts its rows, and their conversion to the form that subscribers get.

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch, StructArray};
use arrow::buffer::ScalarBuffer;
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, Fields, Int64Type, TimeUnit};
use arrow::error::ArrowError;
use async_trait::async_trait;
use datafusion::execution::SendableRecordBatchStream;
use futures_util::TryStreamExt as _;
use streamcast_columnar::{ColumnJsonPrinter, OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout};
use streamcast_proto::{
    ColumnDataType, CompiledFilter, KeyChange, ParsedRowFilter, RowBatch, RowProjection, RowProjector, Schema,
    TimeBound, json,
};

use super::request::{NO_TIME, ReplayedStream, json_text};
use crate::error::QueryError;
use crate::output::split_batch;
use crate::source::{StreamSnapshot, StreamSource};

/// A longer list of keys is not repeated in SQL, where it would take longer to plan than it saves.
const MAX_LIST_BYTES_IN_SQL: usize = 16 << 10;

pub(super) fn invalid(error: impl std::fmt::Display) -> QueryError {
    QueryError::Invalid(error.to_string())
}

fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Casts without replacing values by null.
fn convert(array: &dyn Array, to: &DataType) -> Result<ArrayRef, QueryError> {
    cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() }).map_err(QueryError::from_arrow)
}

/// A source whose views keep the rows that later ones have replaced, as their subscribers got them.
pub(super) struct WithReplacedRows<'a>(pub(super) &'a dyn StreamSource);

#[async_trait]
impl StreamSource for WithReplacedRows<'_> {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        self.0.stream_names().await
    }

    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        Ok(StreamSnapshot { latest_by: None, ..self.0.snapshot(stream).await? })
    }
}

/// Consecutive sorted rows of one stream.
#[derive(Default)]
pub(super) struct SortedRows {
    pub(super) times_ns: Vec<i64>,
    pub(super) offsets: ScalarBuffer<i64>,
    pub(super) stamps: ScalarBuffer<i64>,
    /// The positions of the rows that match the filter, descending, so that the next one is last.
    pub(super) remaining: Vec<u32>,
    /// Each row as canonical JSON, if the output or the filter needs that.
    pub(super) json: RowBatch,
    /// The declared columns, as the table stores them.
    columns: Vec<ArrayRef>,
}

/// The rows of one stream that a replay selects.
pub(super) struct StreamSelection {
    /// The request with its end resolved and its change applied.
    pub(super) request: ReplayedStream,
    layout: TableLayout,
    time_column: String,
    filter: Option<(ParsedRowFilter, CompiledFilter)>,
    projection: Option<RowProjection>,
}

impl StreamSelection {
    pub(super) fn new(
        mut request: ReplayedStream,
        schema: &Schema,
        time_column: Option<String>,
    ) -> Result<Self, QueryError> {
        let declared = Some(schema).filter(|schema| !schema.is_any_object());
        let compile = |filter: &ParsedRowFilter| CompiledFilter::compile(filter, declared);
        let mut text = request.filter.as_ref().map(json_text);
        if let Some(change) = request.change.take() {
            let change: KeyChange = json::deserialize(&json_text(&change)).map_err(invalid)?;
            if change.snapshot {
                return Err(invalid("a merged replay has no snapshots"));
            }
            text = Some(change.apply(text.as_deref(), compile).map_err(invalid)?.filter);
        }
        let parsed = text.as_deref().map(|text| ParsedRowFilter::parse(text).map(ParsedRowFilter::with_empty_lists));
        let filter = parsed.map(|parsed| parsed.and_then(|parsed| compile(&parsed).map(|it| (parsed, it))));
        let projection = request.columns.as_ref().map(|names| RowProjection::parse(&names.join(","), declared));
        Ok(Self {
            request: ReplayedStream { filter: text.map(Into::into), ..request },
            layout: TableLayout::new(schema).map_err(invalid)?,
            time_column: time_column.unwrap_or_else(|| TIMESTAMP_COLUMN.to_owned()),
            filter: filter.transpose().map_err(invalid)?,
            projection: projection.transpose().map_err(invalid)?,
        })
    }

    /// The JSON Schema of the selected rows; `None` without one.
    pub(super) fn schema(&self) -> Option<&str> {
        let declared = Some(self.layout.schema()).filter(|schema| !schema.is_any_object());
        self.projection.as_ref().map_or(declared, RowProjection::schema).map(Schema::canonical)
    }

    /// Returns a query for a superset of the selected rows within `times_ns`, in their order. Its last column is the time.
    pub(super) fn sql(&self, times_ns: &RangeInclusive<i64>) -> String {
        let schema = self.layout.schema();
        let time = match schema.find(&self.time_column) {
            Some(_) => identifier(&self.time_column),
            None => self.time_column.split('.').map(identifier).collect::<Vec<_>>().join("."),
        };
        let mut sql =
            format!("SELECT *, {time} AS \"replay time\" FROM {} WHERE true", identifier(&self.request.stream));
        // Whole seconds compare with a column of any unit. Writing to a `String` cannot fail.
        let second =
            |time_ns: i64| TimeBound::from_nanos(i128::from(time_ns.div_euclid(1_000_000_000)) * 1_000_000_000);
        if *times_ns.start() > NO_TIME + 1 {
            let _ = write!(sql, " AND {time} >= TIMESTAMPTZ '{}'", second(*times_ns.start()));
        }
        if let Some(end_ns) = times_ns.end().checked_add(1_000_000_000) {
            let _ = write!(sql, " AND {time} < TIMESTAMPTZ '{}'", second(end_ns));
        }
        for (name, values) in self.filter.iter().flat_map(|(parsed, _)| parsed.string_lists()) {
            let is_text = schema.find(name).is_some_and(|at| schema.columns()[at].kind == ColumnDataType::String);
            let literals: Vec<_> = values.iter().map(|value| format!("'{}'", value.replace('\'', "''"))).collect();
            let list = literals.join(",");
            if values.is_empty() {
                sql += " AND false";
            } else if is_text && !schema.is_any_object() && sql.len() + list.len() <= MAX_LIST_BYTES_IN_SQL {
                let _ = write!(sql, " AND {} IN ({list})", identifier(name));
            }
        }
        sql + &format!(" ORDER BY {time} NULLS FIRST, {OFFSET_COLUMN}")
    }

    /// Returns the position of each selected column among the declared ones, and the fields of the stream's struct.
    pub(super) fn arrow_fields(&self) -> Result<(Vec<usize>, Fields), QueryError> {
        let schema = self.layout.schema();
        let position = |name: &String| {
            let found = schema.find(name).filter(|_| !schema.is_any_object());
            found.ok_or_else(|| invalid(format_args!("a replay as Arrow selects only declared columns, not {name:?}")))
        };
        let all = || Ok((0..schema.columns().len()).collect());
        let positions: Vec<_> =
            self.request.columns.as_ref().map_or_else(all, |it| it.iter().map(position).collect())?;
        let fields = positions.iter().map(|at| self.layout.arrow().field(at + 1));
        let fields = fields.map(|field| Field::new(field.name(), field.data_type().clone(), true)).collect();
        Ok((positions, fields))
    }

    fn prepare(&self, batch: &RecordBatch, wants_json: bool) -> Result<SortedRows, QueryError> {
        let [offsets, declared @ .., stamps, times] = batch.columns() else {
            return Err(QueryError::Internal("a replay's query has too few columns".to_owned()));
        };
        let fields = self.layout.arrow().fields();
        if fields.len() + 1 != batch.num_columns() {
            return Err(QueryError::Unavailable(format!("stream {:?} was migrated meanwhile", self.request.stream)));
        }
        let integers =
            |array: &dyn Array| convert(array, &DataType::Int64).map(|it| it.as_primitive::<Int64Type>().clone());
        let times = integers(&convert(times, &DataType::Timestamp(TimeUnit::Nanosecond, None))?)?;
        let columns = declared.iter().zip(&fields[1..]).map(|(array, field)| convert(array, field.data_type()));
        let mut rows = SortedRows {
            times_ns: times.iter().map(|time| time.unwrap_or(NO_TIME)).collect(),
            offsets: integers(offsets)?.values().clone(),
            stamps: integers(stamps)?.values().clone(),
            remaining: (0..batch.num_rows() as u32).rev().collect(),
            json: RowBatch::default(),
            columns: columns.collect::<Result<_, _>>()?,
        };
        if wants_json || self.filter.is_some() {
            rows.json = self.print(&rows.columns, batch.num_rows())?;
        }
        if let Some((_, filter)) = &self.filter {
            rows.remaining.retain(|&row| filter.matches(rows.json.row(row as usize)));
        }
        Ok(rows)
    }

    fn print(&self, arrays: &[ArrayRef], count: usize) -> Result<RowBatch, QueryError> {
        let (schema, mut rows, mut text) = (self.layout.schema(), RowBatch::default(), Vec::new());
        if schema.is_any_object() {
            arrays[0].as_string::<i32>().iter().for_each(|entry| rows.push(entry.unwrap_or("{}").as_bytes()));
            return Ok(rows);
        }
        let printers = schema.columns().iter().zip(arrays).map(|(column, array)| {
            // A row of an earlier log may lack a required column.
            let mut column = column.clone();
            column.nullable = true;
            ColumnJsonPrinter::for_column(&column, array)
        });
        let printers = printers.collect::<Result<Vec<_>, _>>().map_err(QueryError::Internal)?;
        for row in 0..count {
            text.clear();
            for (column, printer) in schema.columns().iter().zip(&printers) {
                text.extend_from_slice(column.key_prefix());
                printer.push(row, &mut text);
            }
            text.push(b'}');
            rows.push(&text);
        }
        Ok(rows)
    }
}

/// A stream whose sorted rows are being read.
pub(super) struct ReplayInput {
    pub(super) selection: StreamSelection,
    /// `None` after the last batch.
    batches: Option<SendableRecordBatchStream>,
    /// The parts of the last batch that are still to be prepared, the next one last.
    slices: Vec<RecordBatch>,
    pub(super) rows: SortedRows,
    projector: RowProjector,
}

impl ReplayInput {
    pub(super) fn new(selection: StreamSelection, batches: SendableRecordBatchStream) -> Self {
        let (rows, projector) = (SortedRows::default(), RowProjector::default());
        Self { selection, batches: Some(batches), slices: Vec::new(), rows, projector }
    }

    /// Reads until there is a row for which `is_wanted` accepts the time and the offset, or the stream has no more.
    pub(super) async fn refill(
        &mut self,
        wants_json: bool,
        is_wanted: impl Fn(i64, i64) -> bool,
    ) -> Result<(), QueryError> {
        while self.rows.remaining.is_empty() {
            if let Some(slice) = self.slices.pop() {
                self.rows = self.selection.prepare(&slice, wants_json)?;
                let SortedRows { times_ns, offsets, remaining, .. } = &mut self.rows;
                remaining.retain(|&row| is_wanted(times_ns[row as usize], offsets[row as usize]));
                continue;
            }
            let Some(batches) = &mut self.batches else { break };
            match batches.try_next().await.map_err(QueryError::from_datafusion)? {
                Some(batch) => {
                    self.slices.extend(split_batch(batch));
                    self.slices.reverse();
                }
                None => self.batches = None,
            }
        }
        Ok(())
    }

    /// Returns a current row as a subscriber gets it.
    pub(super) fn json(&mut self, row: usize) -> &[u8] {
        self.projector.project(self.selection.projection.as_ref(), self.rows.json.row(row))
    }

    /// Returns the current rows as a struct of the columns at `positions`.
    pub(super) fn to_struct(&self, (positions, fields): &(Vec<usize>, Fields)) -> Result<StructArray, ArrowError> {
        StructArray::try_new(fields.clone(), positions.iter().map(|at| self.rows.columns[*at].clone()).collect(), None)
    }
}
