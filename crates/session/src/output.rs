//! The output of a subscription: how its rows become WebSocket frames.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamcast_columnar::{
    ArrowRowEncoder, ArrowRowFormat, ColumnarError, MAX_ARROW_MESSAGE_BYTES, first_offset_in_message,
};
use streamcast_journal::{PageEncodeError, PageEncoder, StoredRow};
use streamcast_proto::{
    DiagnosticDisplayExt as _, OPCODE_BINARY, OPCODE_TEXT, RowFrameEncoder, RowProjection, RowProjector,
    WebSocketCloseReason, WireFormat, frame_opcode, frame_payload, iter_frames, offset_of_frame, parse_target,
    push_close_frame, push_frame, row_of_frame, timestamp_of_frame,
};

use crate::console_view::ConsoleView;
use crate::stream_table::ServedStream;

/// Size of the collected rows at which an Arrow message is completed. It leaves room for one more row and the schema, so
/// that few messages have to be split.
const ARROW_FLUSH_BYTES: usize = MAX_ARROW_MESSAGE_BYTES / 2;

/// Describes the frames that a subscriber receives. Subscribers with equal [keys](RowOutput::key) get equal bytes for
/// equal rows, so they can share feeds and replay pages.
#[derive(Debug)]
pub(crate) struct RowOutput {
    key: String,
    projection: Option<RowProjection>,
    /// The columns of Arrow messages; `None` for JSON frames.
    arrow: Option<ArrowRowFormat>,
    /// Set if the rows are console samples, of which the subscriber may see only a part.
    console_view: Option<ConsoleView>,
}

impl RowOutput {
    /// `arrow` must have been created for `projection`.
    pub(crate) fn new(stream: &ServedStream, projection: Option<RowProjection>, arrow: Option<ArrowRowFormat>) -> Self {
        let names = projection.as_ref().map(|projection| projection.names().collect::<Vec<_>>());
        let mut key = names.map(|names| format!("{names:?}")).unwrap_or_default();
        if arrow.is_some() {
            // Arrow messages have the columns of the current log, which a migration replaces.
            key += &format!("arrow {:?}", stream.floor);
        }
        Self { key, projection, arrow, console_view: None }
    }

    /// Console samples as JSON, with only the streams of `view`.
    pub(crate) fn for_console(view: ConsoleView) -> Self {
        Self { key: format!("{view:?}"), projection: None, arrow: None, console_view: Some(view) }
    }

    /// The fields that the subscriber receives; `None` for whole rows.
    #[inline]
    pub(crate) fn projection(&self) -> Option<&RowProjection> {
        self.projection.as_ref()
    }

    /// Whether rows are sent in Arrow messages.
    pub(crate) fn is_arrow(&self) -> bool {
        self.arrow.is_some()
    }

    /// Identifies the output; empty for whole rows as JSON.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// Starts encoding a sequence of rows.
    pub(crate) fn writer(self: &Arc<Self>) -> FrameWriter {
        FrameWriter {
            output: Arc::clone(self),
            projector: RowProjector::default(),
            framer: RowFrameEncoder::default(),
            arrow: None,
            frames: Vec::new(),
        }
    }

    /// Converts live JSON frames, which are already projected, to Arrow messages or a console view. Returns the new
    /// frames and the end position of each, or `None` if the frames are sent as they are.
    pub(crate) fn transcode(&self, json_frames: &[u8]) -> Option<(Vec<u8>, Vec<u32>)> {
        if let Some(view) = &self.console_view {
            return Some(view.restrict_frames(json_frames));
        }
        let mut messages = ArrowFrameEncoder::new(self.arrow.as_ref()?);
        let mut frames = Vec::new();
        for frame in iter_frames(json_frames) {
            messages.push(&mut frames, offset_of_frame(frame), timestamp_of_frame(frame), row_of_frame(frame));
        }
        if let Err(error) = messages.finish(&mut frames) {
            // Rows are validated when they are published, so this is a bug. End the subscriptions at the missing rows.
            tracing::error!(error = %error.coded(), "cannot encode rows as Arrow record batches");
            let reason = WebSocketCloseReason::InternalError;
            push_close_frame(&mut frames, reason.code(), &reason.reason());
        }
        let ends = iter_frames(&frames).scan(0, |end, frame| {
            *end += frame.len() as u32;
            Some(*end)
        });
        let ends = ends.collect();
        Some((frames, ends))
    }
}

impl ServedStream {
    /// Creates the Arrow format of the stream's rows, or of a projection of them.
    ///
    /// # Errors
    /// Fails if a table could not have these columns.
    pub fn arrow_format(&self, projection: Option<&RowProjection>) -> Result<ArrowRowFormat, ColumnarError> {
        let format = ArrowRowFormat::new(self.schema.as_ref(), projection)?.with_floor(self.floor);
        Ok(if self.durable() { format } else { format.without_offsets() })
    }
}

/// Whether the connection for this request target may negotiate permessage-deflate. Only JSON subscribers with a connection
/// of their own may: a compressed feed keeps only a short prefix of each frame, which holds the offset only in JSON.
pub(crate) fn is_compressible(raw_target: &[u8]) -> bool {
    parse_target(raw_target)
        .map_or_else(|invalid| !invalid.publish, |it| !it.publish && !it.multiplex && it.format == WireFormat::Json)
}

/// Returns the offset of the first row in `frames`, which start with a row frame or an Arrow message.
pub(crate) fn first_offset(frames: &[u8]) -> Option<i64> {
    match frame_opcode(frames) {
        OPCODE_TEXT => offset_of_frame(frames),
        _ => first_offset_in_message(frame_payload(frames)),
    }
}

/// Encodes rows as binary frames that each hold an Arrow IPC stream.
struct ArrowFrameEncoder {
    rows: ArrowRowEncoder,
    failure: Option<ColumnarError>,
}

impl ArrowFrameEncoder {
    fn new(format: &ArrowRowFormat) -> Self {
        Self { rows: ArrowRowEncoder::new(format), failure: None }
    }

    /// Adds a row, and appends a frame to `frames` once enough rows are collected.
    fn push(&mut self, frames: &mut Vec<u8>, offset: Option<i64>, ts_us: i64, row: &[u8]) {
        if self.failure.is_none() {
            self.rows.push(offset.unwrap_or(0), ts_us, row);
            if self.rows.bytes() >= ARROW_FLUSH_BYTES {
                self.failure = self.finish(frames).err();
            }
        }
    }

    /// Appends the frames of all collected rows.
    fn finish(&mut self, frames: &mut Vec<u8>) -> Result<(), ColumnarError> {
        self.failure.take().map_or(Ok(()), Err)?;
        self.rows.flush_messages(|message| push_frame(frames, OPCODE_BINARY, message))
    }
}

/// Encodes rows, in offset order, as the WebSocket frames of a [`RowOutput`].
pub(crate) struct FrameWriter {
    output: Arc<RowOutput>,
    projector: RowProjector,
    framer: RowFrameEncoder,
    /// Created for the first row of an Arrow output, so that the shard that requests a page does not allocate it.
    arrow: Option<Box<ArrowFrameEncoder>>,
    frames: Vec<u8>,
}

impl FrameWriter {
    /// Bytes by which a projection can enlarge a row, by adding null for each field that the row lacks.
    pub(crate) fn max_null_fill_bytes(&self) -> usize {
        self.output.projection().map_or(0, RowProjection::null_row_bytes)
    }

    /// Adds a row, given as canonical JSON with all its columns. `offset` is `None` on a live-only stream.
    #[inline]
    pub(crate) fn write(&mut self, offset: Option<i64>, ts_us: i64, row: &[u8]) {
        let row = self.projector.project(self.output.projection(), row);
        match &self.output.arrow {
            None => self.framer.push(&mut self.frames, offset, ts_us, row),
            Some(format) => {
                let arrow = self.arrow.get_or_insert_with(|| Box::new(ArrowFrameEncoder::new(format)));
                arrow.push(&mut self.frames, offset, ts_us, row);
            }
        }
    }
}

impl PageEncoder for FrameWriter {
    type Page = Vec<u8>;

    fn reserve(&mut self, bytes: usize) {
        if !self.output.is_arrow() {
            self.frames.reserve(bytes);
        }
    }

    #[inline]
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        if self.output.is_arrow() {
            // A row cannot be removed from Arrow arrays, so its size is estimated by its JSON.
            let fits = self.bytes() + row.json.len() <= max_bytes;
            if fits {
                self.write(Some(row.offset), row.ts_us, row.json);
            }
            return fits;
        }
        let before = self.frames.len();
        self.write(Some(row.offset), row.ts_us, row.json);
        let fits = self.frames.len() <= max_bytes;
        if !fits {
            self.frames.truncate(before);
        }
        fits
    }

    fn accepts_batches(&self) -> bool {
        self.output.arrow.as_ref().is_some_and(ArrowRowFormat::accepts_batches)
    }

    fn push_batch(&mut self, batch: &RecordBatch, max_bytes: usize) -> usize {
        let Some(format) = &self.output.arrow else { return 0 };
        let arrow = self.arrow.get_or_insert_with(|| Box::new(ArrowFrameEncoder::new(format)));
        arrow.rows.push_batch(batch, max_bytes.saturating_sub(self.frames.len()))
    }

    fn bytes(&self) -> usize {
        self.frames.len() + self.arrow.as_ref().map_or(0, |arrow| arrow.rows.bytes())
    }

    fn cache_key(&self) -> Option<&str> {
        Some(self.output.key())
    }

    fn finish(&mut self) -> Result<Vec<u8>, PageEncodeError> {
        if let Some(arrow) = &mut self.arrow {
            arrow.finish(&mut self.frames)?;
        }
        Ok(std::mem::take(&mut self.frames))
    }
}
