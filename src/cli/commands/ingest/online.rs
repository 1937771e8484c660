//! `ingest` into a running broker: reads the files here, and sends their rows in chunks through the admin API.
//!
//! The rows take the path of published ones, so subscribers receive them and other publishers continue.

use std::time::Duration;

use streamcast_columnar::TableLayout;
use streamcast_lake::LifecycleError;
use streamcast_proto::Schema;
use streamcast_streams::{AdminErrorKind, AdminRequest, AppendedRows, StreamDetails, StreamState};

use super::Load;
use super::input::{CHUNK_BYTES, LoadError, check_input, read_input};
use crate::cli::admin::{AdminCallError, BrokerConnection};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::offline::lifecycle_failure;
use crate::cli::print::print_stderr;

/// Number of times that a chunk is sent while the broker answers that it is temporarily unavailable.
const MAX_ATTEMPTS: u32 = 60;

/// Pause between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Loads the files into the stream on `broker`.
pub(super) fn run(broker: &BrokerConnection, load: &Load<'_>) -> CliResult<AppendedRows> {
    let name = load.request.stream.to_owned();
    let stream: StreamDetails =
        broker.call(AdminRequest::Show { stream: name.clone() }, &|_| {}).map_err(AdminCallError::report)?;
    let (summary, max_rows) = (stream.summary, stream.max_append_rows);
    if summary.state == StreamState::Retired {
        return Err(lifecycle_failure(LifecycleError::Retired { stream: name }));
    }
    let (Some(stream_id), Some(schema), Some(max_rows)) = (summary.stream_id, summary.schema, max_rows) else {
        return Err(CliExitCode::Usage.report(&CliError::NotLoadable { stream: name, state: summary.state }));
    };
    let schema = Schema::compile(&schema, true).or_exit(CliExitCode::Broker)?;
    let layout = TableLayout::new(&schema).or_exit(CliExitCode::Broker)?;
    let end_offset = summary.end_offset.unwrap_or_default();
    let mut sender = ChunkSender {
        broker,
        load,
        stream_id,
        max_rows: max_rows.into(),
        chunk: Vec::new(),
        chunk_rows: 0,
        read: (0, 0),
        committed: (0, 0),
        loaded: AppendedRows { rows: 0, first_offset: end_offset, end_offset },
    };
    // Subscribers cannot take rows back, so an invalid file must fail before its first row is sent.
    let checked =
        load.with_row_limit(stream.max_row_bytes, |load| check_input(load, &layout, stream.validator.as_deref()));
    let Err(error) = checked.and_then(|()| sender.send_all(&layout)) else {
        return Ok(sender.loaded);
    };
    load.report_partial(Some(sender.loaded), sender.committed);
    if matches!(&error, LoadError::Broker(error) if error.is_outcome_unknown()) {
        print_stderr(format_args!(
            "the next {} rows may be loaded too; check the end of the stream",
            sender.chunk_rows
        ));
    }
    Err(error.report())
}

/// Collects rows into chunks and commits one chunk at a time.
struct ChunkSender<'a> {
    broker: &'a BrokerConnection,
    load: &'a Load<'a>,
    stream_id: String,
    max_rows: u64,
    chunk: Vec<u8>,
    chunk_rows: u64,
    /// Input position after the last row that was read: a file's index, and the rows read from that file.
    read: (usize, u64),
    /// Input position after the last committed chunk.
    committed: (usize, u64),
    loaded: AppendedRows,
}

impl ChunkSender<'_> {
    fn send_all(&mut self, layout: &TableLayout) -> Result<(), LoadError> {
        let mut skip = self.load.request.skip_rows;
        read_input(self.load, layout, |source, batch| {
            batch.for_each_json(layout, |row| {
                self.read = (source, if self.read.0 == source { self.read.1 + 1 } else { 1 });
                if skip > 0 {
                    skip -= 1;
                    return Ok(());
                }
                self.chunk.extend_from_slice(row);
                self.chunk.push(b'\n');
                self.chunk_rows += 1;
                if self.chunk_rows >= self.max_rows || self.chunk.len() >= CHUNK_BYTES { self.send() } else { Ok(()) }
            })?;
            Ok(self.loaded.rows)
        })?;
        if self.chunk_rows > 0 { self.send() } else { Ok(()) }
    }

    fn send(&mut self) -> Result<(), LoadError> {
        let mut attempt = 0;
        let appended: AppendedRows = loop {
            if self.load.is_interrupted() {
                return Err(LoadError::Interrupted);
            }
            let (stream, stream_id) = (self.load.request.stream.to_owned(), self.stream_id.clone());
            let rows = String::from_utf8_lossy(&self.chunk).into_owned();
            attempt += 1;
            match self.broker.call(AdminRequest::Append { stream, stream_id, rows }, &|_| {}) {
                // Nothing was stored. The stream may be paused for a migration, or its write queue may be full.
                Err(AdminCallError::Operation(error))
                    if error.kind == AdminErrorKind::Unavailable && attempt < MAX_ATTEMPTS =>
                {
                    std::thread::sleep(RETRY_DELAY);
                }
                result => break result.map_err(LoadError::Broker)?,
            }
        };
        let first_offset = if self.loaded.rows == 0 { appended.first_offset } else { self.loaded.first_offset };
        self.loaded = AppendedRows { rows: self.loaded.rows + appended.rows, first_offset, ..appended };
        (self.committed, self.chunk_rows) = (self.read, 0);
        self.chunk.clear();
        Ok(())
    }
}
