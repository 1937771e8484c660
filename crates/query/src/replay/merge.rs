//! Merges the sorted rows of a replay's streams, and encodes them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, DictionaryArray, Int8Array, Int64Array, RecordBatch, StringArray, TimestampNanosecondArray, UInt32Array,
    new_null_array,
};
use arrow::compute::take;
use arrow::datatypes::{DataType, Field, Fields, Schema, SchemaRef, TimeUnit};
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use serde_json::{Value, json};
use streamcast_columnar::{OFFSET_COLUMN, TIMESTAMP_COLUMN, UTC_ZONE};
use streamcast_proto::TimeBound;
use streamcast_proto::json::push_i64;
use streamcast_sys::now_us;

use super::input::{ReplayInput, StreamSelection, WithReplacedRows, invalid};
use super::request::{MergedReplay, NO_TIME, ReplayCursor, ReplayedStream, parse_bound};
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::output::OutputFormat;
use crate::sandbox::QueryControl;
use crate::scan::FileCache;
use crate::session::SessionTemplate;
use crate::source::StreamSource;
use crate::tables::readable_streams;

/// Maximum number of streams. Each has a query of its own, and in Arrow a column.
const MAX_STREAMS: usize = 64;

/// Maximum number of rows in one chunk of the response.
const CHUNK_ROWS: usize = 8_192;

/// The key of the response's description in the metadata of an Arrow schema.
const DESCRIPTION_KEY: &str = "streamcast.replay";

/// The columns of a replay as Arrow, before those of the streams. No stream can have the name of the first two.
const STREAM_COLUMN: &str = "_stream";
const TIME_COLUMN: &str = "_time";

/// A merged row: the position of its stream, and its own among the stream's current rows.
type Pick = (usize, usize);

struct ArrowOutput {
    writer: StreamWriter<Vec<u8>>,
    schema: SchemaRef,
    names: ArrayRef,
    /// The selected columns of each stream.
    structs: Vec<(Vec<usize>, Fields)>,
}

/// The response to a merged replay.
pub(crate) struct MergedRows {
    /// Sorted by name, which orders rows with equal times.
    inputs: Vec<ReplayInput>,
    times_ns: RangeInclusive<i64>,
    after: Option<ReplayCursor>,
    /// `None` for NDJSON.
    arrow: Option<ArrowOutput>,
    /// Output that precedes the next rows.
    pending: Vec<u8>,
    is_finished: bool,
}

/// Replaces each pattern by the readable streams that match it and are not named otherwise.
async fn expand(
    streams: &[ReplayedStream],
    source: &dyn StreamSource,
    request: &QueryRequest,
) -> Result<Vec<ReplayedStream>, QueryError> {
    let mut named = BTreeMap::new();
    for stream in streams.iter().filter(|it| !it.stream.ends_with('*')) {
        if named.insert(stream.stream.clone(), stream.clone()).is_some() {
            return Err(invalid(format_args!("stream {:?} is given twice", stream.stream)));
        }
    }
    for (prefix, pattern) in streams.iter().filter_map(|it| Some((it.stream.strip_suffix('*')?, it))).take(MAX_STREAMS)
    {
        for stream in readable_streams(source, request).await?.into_iter().filter(|name| name.starts_with(prefix)) {
            named.entry(stream.clone()).or_insert_with(|| ReplayedStream { stream, ..pattern.clone() });
        }
    }
    match (named.len(), streams.len()) {
        (1..=MAX_STREAMS, ..=MAX_STREAMS) => Ok(named.into_values().collect()),
        (count, _) => Err(invalid(format_args!("a replay takes 1 to {MAX_STREAMS} streams, and {count} match"))),
    }
}

impl MergedRows {
    /// Checks the request, and starts the query of each stream.
    pub(crate) async fn open(
        replay: &MergedReplay,
        request: &QueryRequest,
        (template, source, files): (&SessionTemplate, &dyn StreamSource, &Arc<FileCache>),
        control: &Arc<QueryControl>,
    ) -> Result<Self, QueryError> {
        if !matches!(request.format, OutputFormat::Ndjson | OutputFormat::Arrow) {
            return Err(invalid("the format of a replay is ndjson or arrow"));
        }
        let now_us = now_us();
        let since_ns = parse_bound(replay.since.as_deref(), now_us)?;
        let until_ns = parse_bound(replay.until.as_deref(), now_us)?;
        if since_ns.zip(until_ns).is_some_and(|(since_ns, until_ns)| since_ns > until_ns) {
            return Err(invalid("since is after until"));
        }
        let after: Option<ReplayCursor> = replay.after.as_deref().map(str::parse).transpose()?;
        // A row without a time is in no range.
        let first_ns = since_ns.unwrap_or(NO_TIME + i64::from(until_ns.is_some()));
        let times_ns =
            first_ns.max(after.as_ref().map_or(NO_TIME, |it| it.time_ns))..=until_ns.map_or(i64::MAX, |it| it - 1);
        let mut inputs = Vec::new();
        for mut stream in expand(&replay.streams, source, request).await? {
            let name = stream.stream.clone();
            if !(request.may_read)(&name, true) {
                return Err(QueryError::Forbidden(name));
            }
            let snapshot = source.snapshot_for_schema(&name).await?;
            let (time_column, generation) = source.time_column_and_generation(&name).await?;
            let end = stream.resolve_end(&snapshot, generation)?;
            let selection = StreamSelection::new(stream, &snapshot.schema, time_column)?;
            let (sql, as_of_offset) = (selection.sql(&times_ns), Some(end.saturating_sub(1)));
            let query = QueryRequest { sql, replay: None, as_of_offset, ..request.clone() };
            inputs.push(ReplayInput::new(
                selection,
                template.execute(&WithReplacedRows(source), &query, files, control).await?,
            ));
        }
        let time_text = |time_ns: Option<i64>| time_ns.map(|it| TimeBound::from_nanos(it.into()).to_string());
        let streams: Vec<_> = inputs.iter().map(|input| &input.selection.request).collect();
        let schemas: Vec<_> = inputs.iter().map(|input| input.selection.schema()).collect();
        let applied = json!({"streams": streams, "since": time_text(since_ns), "until": time_text(until_ns)});
        let description = json!({"replay": applied, "schemas": schemas});
        let (arrow, pending) = match request.format {
            OutputFormat::Arrow => (Some(ArrowOutput::new(&inputs, &description)?), Vec::new()),
            _ => (None, format!("{description}\n").into_bytes()),
        };
        Ok(Self { inputs, times_ns, after, arrow, pending, is_finished: false })
    }

    /// Returns the next part of the response, which ends after a row. The last part has the end marker.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, QueryError> {
        if self.is_finished {
            return Ok(None);
        }
        for input in &mut self.inputs {
            let name = input.selection.request.stream.clone();
            let after = self.after.as_ref().map(|it| (it.time_ns, it.stream.as_str(), it.offset));
            let times_ns = &self.times_ns;
            let is_wanted = |time_ns, offset| times_ns.contains(&time_ns) && after < Some((time_ns, &name, offset));
            input.refill(self.arrow.is_none(), is_wanted).await?;
        }
        let picks = self.merge();
        self.is_finished = picks.is_empty();
        let mut chunk = std::mem::take(&mut self.pending);
        match &mut self.arrow {
            Some(arrow) => chunk = arrow.encode(&self.inputs, &picks).map_err(QueryError::from_arrow)?,
            None if self.is_finished => chunk.extend_from_slice(b"{\"end\":true}\n"),
            None => self.print(&picks, &mut chunk),
        }
        Ok(Some(chunk))
    }

    /// Takes rows in order until a stream needs its next batch.
    fn merge(&mut self) -> Vec<Pick> {
        let next_time = |input: &ReplayInput| input.rows.remaining.last().map(|row| input.rows.times_ns[*row as usize]);
        let heads = self.inputs.iter().enumerate().filter_map(|(at, input)| Some(Reverse((next_time(input)?, at))));
        let (mut heads, mut picks) = (heads.collect::<BinaryHeap<_>>(), Vec::new());
        while picks.len() < CHUNK_ROWS
            && let Some(mut head) = heads.peek_mut()
        {
            let at = head.0.1;
            picks.extend(self.inputs[at].rows.remaining.pop().map(|row| (at, row as usize)));
            let Some(time_ns) = next_time(&self.inputs[at]) else { break };
            head.0.0 = time_ns;
        }
        picks
    }

    /// Appends a line `[stream, time, [offset, timestamp, row]]` for each row.
    fn print(&mut self, picks: &[Pick], out: &mut Vec<u8>) {
        let starts: Vec<_> = self.inputs.iter().map(|it| format!("[{},", json!(it.selection.request.stream))).collect();
        for &(at, row) in picks {
            let input = &mut self.inputs[at];
            out.extend_from_slice(starts[at].as_bytes());
            match input.rows.times_ns[row] {
                NO_TIME => out.extend_from_slice(b"null"),
                time_ns => push_i64(out, time_ns),
            }
            out.extend_from_slice(b",[");
            for number in [input.rows.offsets[row], input.rows.stamps[row]] {
                push_i64(out, number);
                out.push(b',');
            }
            out.extend_from_slice(input.json(row));
            out.extend_from_slice(b"]]\n");
        }
    }
}

impl ArrowOutput {
    fn new(inputs: &[ReplayInput], description: &Value) -> Result<Self, QueryError> {
        let structs = inputs.iter().map(|input| input.selection.arrow_fields()).collect::<Result<Vec<_>, _>>()?;
        let names = inputs.iter().map(|input| input.selection.request.stream.as_str());
        let mut fields = vec![
            Field::new_dictionary(STREAM_COLUMN, DataType::Int8, DataType::Utf8, false),
            Field::new(TIME_COLUMN, DataType::Timestamp(TimeUnit::Nanosecond, Some(UTC_ZONE.into())), true),
            Field::new(OFFSET_COLUMN, DataType::Int64, false),
            Field::new(TIMESTAMP_COLUMN, DataType::Int64, false),
        ];
        fields.extend(names.clone().zip(&structs).map(|(name, (_, it))| Field::new_struct(name, it.clone(), true)));
        let metadata = std::collections::HashMap::from([(DESCRIPTION_KEY.to_owned(), description.to_string())]);
        let schema = Arc::new(Schema::new_with_metadata(fields, metadata));
        let writer = StreamWriter::try_new(Vec::new(), &schema).map_err(QueryError::from_arrow)?;
        Ok(Self { writer, schema, names: Arc::new(StringArray::from_iter_values(names)), structs })
    }

    /// Encodes one record batch. An empty one marks the end.
    fn encode(&mut self, inputs: &[ReplayInput], picks: &[Pick]) -> Result<Vec<u8>, ArrowError> {
        let rows = || picks.iter().map(|&(at, row)| (&inputs[at].rows, row));
        let streams = Int8Array::from_iter_values(picks.iter().map(|(at, _)| *at as i8));
        let times = rows().map(|(rows, row)| Some(rows.times_ns[row]).filter(|time_ns| *time_ns != NO_TIME));
        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(DictionaryArray::try_new(streams, self.names.clone())?),
            Arc::new(TimestampNanosecondArray::from_iter(times).with_timezone(UTC_ZONE)),
            Arc::new(Int64Array::from_iter_values(rows().map(|(rows, row)| rows.offsets[row]))),
            Arc::new(Int64Array::from_iter_values(rows().map(|(rows, row)| rows.stamps[row]))),
        ];
        for (position, (input, selected)) in inputs.iter().zip(&self.structs).enumerate() {
            let own: UInt32Array = picks.iter().map(|&(at, row)| (at == position).then_some(row as u32)).collect();
            columns.push(match own.iter().flatten().next() {
                Some(_) => take(&input.to_struct(selected)?, &own, None)?,
                None => new_null_array(&DataType::Struct(selected.1.clone()), picks.len()),
            });
        }
        self.writer.write(&RecordBatch::try_new(self.schema.clone(), columns)?)?;
        if picks.is_empty() {
            self.writer.finish()?;
        }
        Ok(std::mem::take(self.writer.get_mut()))
    }
}
