//! Streams made of Parquet files in a temporary directory and of rows in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use streamcast_columnar::TableLayout;
use streamcast_proto::Schema;
use streamcast_query::{
    LogSnapshot, OutputFormat, QueryEngine, QueryError, QueryLimits, QueryRequest, RowPage, RowPageReader,
    StreamSnapshot, StreamSource, UnsealedRows,
};
use streamcast_store::ObjectStoreClient;
use streamcast_table::{DataFile, FileNameFormat, JsonToParquetWriter, ParquetWriteOptions};
use tempfile::TempDir;

/// 2025-01-01T00:00:00Z. The row at offset `n` is stamped `n` seconds later, unless a test sets another start.
pub(crate) const START_US: i64 = 1_735_689_600_000_000;

pub(crate) const TRADES: &str = r#"{"symbol": {"type": "string"},
    "price": {"type": "string", "format": "decimal(18,2)"},
    "tradeTime": {"type": "integer", "format": "epoch-ms"}}"#;

/// Returns a row of [`TRADES`]. Its price is its offset plus 0.12, and its time is that many seconds after the start.
pub(crate) fn trade(offset: i64) -> String {
    let (symbol, time) = (["A", "B"][offset as usize % 2], START_US / 1000 + offset * 1000);
    format!(r#"{{"symbol":"{symbol}","price":"{offset}.12","tradeTime":{time}}}"#)
}

/// Compiles an object schema in which the properties without a `null` type are required.
pub(crate) fn schema(properties: &str) -> Arc<Schema> {
    let parsed: serde_json::Value = streamcast_proto::json::deserialize(properties).unwrap();
    let required = parsed.as_object().unwrap().iter().filter(|(_, property)| property["type"].is_string());
    let required: Vec<&String> = required.map(|(name, _)| name).collect();
    let document = serde_json::json!({"type": "object", "properties": parsed, "required": required});
    Arc::new(Schema::compile(&document, true).unwrap())
}

#[derive(Default)]
pub(crate) struct MemoryRows {
    rows: BTreeMap<i64, (i64, String)>,
    pub(crate) rows_read: AtomicUsize,
}

#[async_trait]
impl RowPageReader for MemoryRows {
    async fn read_page(&self, offsets: Range<i64>) -> Result<RowPage, QueryError> {
        let mut page = RowPage::default();
        page.next_offset = offsets.end;
        for (offset, (ts_us, json)) in self.rows.range(offsets).take(1000) {
            page.push(*offset, *ts_us, json.as_bytes());
            self.rows_read.fetch_add(1, Relaxed);
        }
        Ok(page)
    }

    async fn skip_before(&self, offsets: Range<i64>, ts_us: i64) -> Result<i64, QueryError> {
        Ok(self.rows.range(offsets.clone()).find(|(_, row)| row.0 >= ts_us).map_or(offsets.end, |(offset, _)| *offset))
    }
}

#[derive(Clone)]
pub(crate) struct TestStream {
    directory: Arc<TempDir>,
    pub(crate) start_us: i64,
    pub(crate) logs: Vec<(Arc<Schema>, Vec<DataFile>)>,
    pub(crate) unsealed: Arc<MemoryRows>,
    pub(crate) offsets: Range<i64>,
    pub(crate) erased: Vec<Range<i64>>,
    pub(crate) options: ParquetWriteOptions,
}

impl TestStream {
    pub(crate) fn new(schema: Arc<Schema>) -> Self {
        Self {
            directory: Arc::new(tempfile::tempdir().unwrap()),
            start_us: START_US,
            logs: vec![(schema, Vec::new())],
            unsealed: Arc::default(),
            offsets: 1..1,
            erased: Vec::new(),
            options: ParquetWriteOptions::new(&[]),
        }
    }

    /// Returns [`TRADES`] with `files` files and an unsealed part, each of `rows` rows.
    pub(crate) fn trades(files: usize, rows: i64) -> Self {
        (0..files).fold(Self::new(schema(TRADES)), |stream, _| stream.file(rows, trade)).unsealed(rows, trade)
    }

    pub(crate) fn migrate(mut self, schema: Arc<Schema>) -> Self {
        self.logs.push((schema, Vec::new()));
        self
    }

    fn append(&mut self, rows: i64) -> impl Iterator<Item = (i64, i64)> + use<> {
        self.offsets.end += rows;
        let start_us = self.start_us;
        (self.offsets.end - rows..self.offsets.end).map(move |offset| (offset, start_us + offset * 1_000_000))
    }

    pub(crate) fn file(mut self, rows: i64, row: impl Fn(i64) -> String) -> Self {
        let positions = self.append(rows);
        let (schema, files) = self.logs.last_mut().unwrap();
        let layout = TableLayout::new(schema).unwrap();
        let mut writer = JsonToParquetWriter::create(&layout, self.directory.path(), &self.options).unwrap();
        positions.for_each(|(offset, ts_us)| writer.push(offset, ts_us, row(offset).as_bytes()).unwrap());
        files.push(writer.finish_named(FileNameFormat::StartAndEnd).unwrap());
        self
    }

    pub(crate) fn unsealed(mut self, rows: i64, row: impl Fn(i64) -> String) -> Self {
        let rows = self.append(rows).map(|(offset, ts_us)| (offset, (ts_us, row(offset)))).collect();
        Self { unsealed: Arc::new(MemoryRows { rows, ..MemoryRows::default() }), ..self }
    }

    pub(crate) fn path(&self, file: usize) -> &Path {
        Path::new(self.logs[0].1[file].uri.trim_start_matches("file://"))
    }
}

struct TestSource(BTreeMap<String, TestStream>);

#[async_trait]
impl StreamSource for TestSource {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        Ok(self.0.keys().cloned().collect())
    }

    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        let TestStream { logs, unsealed, offsets, erased, .. } = self.0[stream].clone();
        let mut logs: Vec<_> = logs
            .into_iter()
            .map(|(schema, files)| LogSnapshot { schema, field_ids: Vec::new(), files, unsealed: None })
            .collect();
        let live = logs.last_mut().unwrap();
        let first = unsealed.rows.keys().next().copied();
        live.unsealed = first.map(|first| UnsealedRows { offsets: first..offsets.end, reader: unsealed });
        let (schema, store) = (live.schema.clone(), ObjectStoreClient::default());
        Ok(StreamSnapshot { schema, offsets, erased, latest_by: None, logs, store, guard: None })
    }
}

/// An engine and its streams.
pub(crate) struct Database {
    pub(crate) engine: QueryEngine,
    pub(crate) source: Arc<dyn StreamSource>,
}

impl Database {
    pub(crate) fn new(streams: &[(&str, &TestStream)]) -> Self {
        Self::with_limits(streams, QueryLimits { threads: 2, ..QueryLimits::default() })
    }

    pub(crate) fn with_limits(streams: &[(&str, &TestStream)], limits: QueryLimits) -> Self {
        let streams = streams.iter().map(|(name, stream)| ((*name).to_owned(), (*stream).clone()));
        Self { engine: QueryEngine::new(limits), source: Arc::new(TestSource(streams.collect())) }
    }

    pub(crate) fn run(&self, request: QueryRequest) -> Result<Vec<u8>, QueryError> {
        let chunks = async { self.engine.execute(self.source.clone(), request).await?.try_collect::<Vec<_>>().await };
        Ok(streamcast_sys::block_on(chunks).unwrap()?.concat())
    }

    #[track_caller]
    pub(crate) fn text(&self, sql: &str, format: OutputFormat) -> String {
        match self.run(QueryRequest::new(sql, format)) {
            Ok(bytes) => String::from_utf8(bytes).unwrap(),
            Err(error) => panic!("{sql}: {error:?}"),
        }
    }

    /// Returns the rows as CSV lines without the header, joined by spaces.
    #[track_caller]
    pub(crate) fn rows(&self, sql: &str) -> String {
        self.text(sql, OutputFormat::Csv).lines().skip(1).collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    pub(crate) fn error(&self, sql: &str) -> QueryError {
        match self.run(QueryRequest::new(sql, OutputFormat::Csv)) {
            Ok(_) => panic!("no error: {sql:.200}"),
            Err(error) => error,
        }
    }

    /// Checks the rows of each query, and reports all differences at once.
    #[track_caller]
    pub(crate) fn assert_rows(&self, cases: &[(&str, &str)]) {
        let differences = cases.iter().filter_map(|(sql, expected)| {
            let found = self.run(QueryRequest::new(*sql, OutputFormat::Csv));
            let found = found.map(|csv| String::from_utf8_lossy(&csv).lines().skip(1).collect::<Vec<_>>().join(" "));
            (found.as_deref() != Ok(expected)).then(|| format!("{sql}\n  expected {expected:?}\n  found {found:?}\n"))
        });
        let differences: String = differences.collect();
        assert!(differences.is_empty(), "{differences}");
    }
}
