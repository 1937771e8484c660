//! Parses publish frames into canonical JSON rows (docs/reference/protocol.md#publishing).
//!
//! There are three paths, tried in order:
//! 1. Rows in or near canonical form, with their members in any order, are validated and copied without parsing.
//! 2. Other frames are parsed by simd-json into reused buffers.
//! 3. Frames that simd-json rejects (invalid JSON, integers beyond 64 bits, deep nesting) go to the strict parser,
//!    which is authoritative. So do frames with a number whose source text simd-json would discard: a float in a
//!    decimal column, or a long float in a stream without a schema.
//!
//! Both parsers feed the same encoder.

use simd_json::{Buffers, INPUT_PADDING, Tape};

use super::batch::RowBatch;
use crate::json;
use crate::json::{JsonValue, MAX_DEPTH};
use crate::row::decimal_literals::restore_decimal_literals;
use crate::row::encode::{RowEncodeError, push_canonical_row, push_canonical_value};
use crate::row::explain::explain_invalid_rows;
use crate::row::fast_path::CanonicalJsonScanner;
use crate::row::fast_path::member_order::{MemberOrder, ReorderBuffers};
use crate::row::node::{BigInteger, JsonNode, JsonValueView, SimdJsonNode, collect_members};
use crate::schema::Schema;
use crate::wire::row::check_row_size;

/// Fixed part of the size limit for a publish frame's rows after re-encoding; the limit is this plus four times the
/// frame's size. Rows can grow because omitted columns are written as `null`.
pub(crate) const ROW_EXPANSION_ALLOWANCE_BYTES: usize = 16 * 1024 * 1024;

/// Depth limit for simd-json, which counts depth differently. Up to this limit it agrees with the strict parser.
const SIMD_MAX_DEPTH: usize = MAX_DEPTH - 2;

/// Initial size of the parser's buffers. They grow for larger frames.
const INITIAL_BUFFER_BYTES: usize = 16 * 1024;

/// After parsing a frame larger than this, the parser frees its buffers, which are several times the frame's size.
const MAX_RETAINED_FRAME_BYTES: usize = 256 * 1024;

/// Format of a connection's publish frames: with or without sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublishFrameFormat {
    /// Publishing without sequence numbers: each frame is a row or an array of rows.
    Plain,
    /// Exactly-once publishing: each frame is `[seq, row]` or `[seq, [row, …]]`, where `seq` is the first row's
    /// sequence number.
    ExactlyOnce,
}

/// Sequence number of the first row in an exactly-once publish frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SequenceNumber {
    /// A sequence number that fits in a `u64`; at least 1.
    Small(u64),
    /// A sequence number above `u64::MAX`, as decimal digits. It cannot be the next expected number, so the broker
    /// always replies with a `gap` error.
    Huge(String),
}

/// A parsed and validated publish frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishFrame {
    /// Sequence number of the first row; `None` unless the publisher is exactly-once.
    pub first_seq: Option<SequenceNumber>,
    /// The published rows, re-encoded as canonical JSON; never empty.
    pub rows: RowBatch,
}

/// Error returned for an invalid publish frame. The message becomes the `detail` of the reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishFrameError {
    /// Error: the publish frame is not valid JSON, or is neither a row nor an array of rows.
    #[error("{0}")]
    BadFrame(String),
    /// Error: a published row does not match the stream's schema, or the encoded rows are too large.
    #[error("{0}")]
    Rejected(String),
}

/// Parser of publish frames. It owns reusable simd-json buffers, so keep one per shard.
pub struct PublishFrameParser {
    input: Vec<u8>,
    buffers: Buffers,
    tape: Tape<'static>,
    /// Member order of the callers that do not keep their own.
    order: MemberOrder,
    reorder_buffers: ReorderBuffers,
    max_row_bytes: usize,
}

impl std::fmt::Debug for PublishFrameParser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrameParser").field("capacity_bytes", &self.input.capacity()).finish_non_exhaustive()
    }
}

impl Default for PublishFrameParser {
    fn default() -> Self {
        PublishFrameParser::new()
    }
}

impl PublishFrameParser {
    /// Creates a publish frame parser with buffers sized for a typical frame.
    #[must_use]
    pub fn new() -> Self {
        PublishFrameParser {
            input: Vec::with_capacity(INITIAL_BUFFER_BYTES + INPUT_PADDING),
            buffers: Buffers::with_max_depth(INITIAL_BUFFER_BYTES, SIMD_MAX_DEPTH),
            tape: Tape(Vec::new()),
            order: MemberOrder::default(),
            reorder_buffers: ReorderBuffers::default(),
            max_row_bytes: usize::MAX,
        }
    }

    /// Rejects, from now on, the rows that fail [`check_row_size`]. A new parser has no such limit.
    pub fn limit_rows(&mut self, max_row_bytes: u32) -> &mut Self {
        self.max_row_bytes = max_row_bytes as usize;
        self
    }

    /// Parses one publish frame, validates its rows and encodes them as canonical JSON.
    ///
    /// # Errors
    /// [`PublishFrameError::BadFrame`] takes precedence over [`PublishFrameError::Rejected`]. One invalid row rejects
    /// the whole frame.
    pub fn parse(
        &mut self,
        schema: Option<&Schema>,
        mode: PublishFrameFormat,
        payload: &[u8],
    ) -> Result<PublishFrame, PublishFrameError> {
        let mut order = std::mem::take(&mut self.order);
        let parsed = self.parse_from(&mut order, schema, mode, payload);
        self.order = order;
        parsed
    }

    /// Like [`Self::parse`], for a parser that several publishers share. Each keeps its own `order` between frames.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn parse_from(
        &mut self,
        order: &mut MemberOrder,
        schema: Option<&Schema>,
        mode: PublishFrameFormat,
        payload: &[u8],
    ) -> Result<PublishFrame, PublishFrameError> {
        let copied = schema.and_then(|schema| copy_rows(schema, mode, payload, (order, &mut self.reorder_buffers)));
        self.reorder_buffers.limit_capacity(MAX_RETAINED_FRAME_BYTES);
        let frame = match copied {
            Some(frame) => frame,
            None => self.parse_simd(schema, mode, payload).unwrap_or_else(|| parse_strict(schema, mode, payload))?,
        };
        self.check(schema, frame)
    }

    /// Like [`Self::parse`] for a plain frame, but returns `None` unless all its rows are valid and in or near canonical
    /// form. It needs no buffers of the frame's size.
    pub fn copy(&mut self, schema: &Schema, payload: &[u8]) -> Option<RowBatch> {
        let copied =
            copy_rows(schema, PublishFrameFormat::Plain, payload, (&mut self.order, &mut self.reorder_buffers));
        self.reorder_buffers.limit_capacity(MAX_RETAINED_FRAME_BYTES);
        self.check(Some(schema), copied?).ok().map(|frame| frame.rows)
    }

    /// Checks the size and the constraints of canonical rows.
    fn check(&self, schema: Option<&Schema>, frame: PublishFrame) -> Result<PublishFrame, PublishFrameError> {
        if check_row_size(frame.rows.body.len(), self.max_row_bytes).is_err() {
            for (index, row) in frame.rows.iter().enumerate() {
                check_row_size(row.len(), self.max_row_bytes).map_err(|error| match frame.rows.count() {
                    1 => PublishFrameError::Rejected(error.to_string()),
                    _ => PublishFrameError::Rejected(format!("row {index}: {error}")),
                })?;
            }
        }
        if let Some(Schema { columns, constraints: Some(constraints), .. }) = schema {
            for (index, row) in frame.rows.iter().enumerate() {
                let checked = constraints.check_fields(columns, row);
                checked
                    .map_err(|violation| PublishFrameError::Rejected(violation.describe(index, frame.rows.count())))?;
            }
        }
        Ok(frame)
    }

    /// Parses a frame with simd-json. Returns `None` if simd-json fails, in which case the strict parser decides.
    fn parse_simd(
        &mut self,
        schema: Option<&Schema>,
        mode: PublishFrameFormat,
        payload: &[u8],
    ) -> Option<Result<PublishFrame, PublishFrameError>> {
        if schema.is_none() && json::may_hold_long_float(payload) {
            return None;
        }
        self.input.clear();
        self.input.extend_from_slice(payload);
        self.input.resize(payload.len() + INPUT_PADDING, b' ');
        // If the JSON payload has no backslash, none of its strings needs escaping, so the encoder can copy them
        // without checking.
        let escape_free = memchr::memchr(b'\\', payload).is_none();
        let mut tape = std::mem::replace(&mut self.tape, Tape(Vec::new())).reset();
        let parsed = simd_json::fill_tape_padded(&mut self.input, payload.len(), &mut self.buffers, &mut tape);
        let result = match (parsed, SimdJsonNode::root(&tape)) {
            (Ok(()), Some(root)) if schema.is_some_and(|schema| schema.columns.has_decimals) => {
                encode_frame(root, schema, mode, escape_free, payload.len()).ok().map(Ok)
            }
            (Ok(()), Some(root)) => Some(encode_or_explain(root, schema, mode, escape_free, payload.len())),
            _ => None,
        };
        self.tape = tape.reset();
        if payload.len() > MAX_RETAINED_FRAME_BYTES {
            *self = Self { max_row_bytes: self.max_row_bytes, ..Self::new() };
        }
        result
    }
}

/// Copies a frame whose rows are in or near canonical form. Returns `None` if the frame needs a parser.
fn copy_rows(
    schema: &Schema,
    mode: PublishFrameFormat,
    payload: &[u8],
    (order, buffers): (&mut MemberOrder, &mut ReorderBuffers),
) -> Option<PublishFrame> {
    let mut text = CanonicalJsonScanner::new(payload);
    let first_seq = match mode {
        PublishFrameFormat::Plain => None,
        PublishFrameFormat::ExactlyOnce => {
            let seq = if text.skip(b'[') { text.sequence_number()? } else { return None };
            Some(SequenceNumber::Small(if text.skip_comma() { seq } else { return None }))
        }
    };
    let is_array = text.skip(b'[');
    let mut rows = RowBatch::for_frame(payload.len());
    // Subtract one byte from the size limit, to leave space for the newline that terminates each encoded row.
    let max_bytes = canonical_size_limit(payload.len()) - 1;
    text.copy_row_in_any_order(schema, (order, buffers), &mut rows.body, max_bytes)?;
    rows.ends.reserve(payload.len() / rows.body.len() + 1);
    rows.finish_row();
    while is_array && text.skip_comma() {
        text.copy_row_in_any_order(schema, (order, buffers), &mut rows.body, max_bytes)?;
        rows.finish_row();
    }
    let closed = (!is_array || text.skip(b']')) && (mode == PublishFrameFormat::Plain || text.skip(b']'));
    (closed && text.is_at_end()).then(|| PublishFrame { first_seq, rows: rows.shrink_if_sparse() })
}

fn parse_strict(
    schema: Option<&Schema>,
    mode: PublishFrameFormat,
    payload: &[u8],
) -> Result<PublishFrame, PublishFrameError> {
    let bad_frame = |error: json::JsonError| PublishFrameError::BadFrame(error.to_string());
    let mut value = json::parse(payload).map_err(bad_frame)?;
    if let Some(schema) = schema.filter(|schema| schema.columns.has_decimals) {
        restore_decimal_literals(&schema.columns, &mut value, json::parse_floats_as_text(payload).map_err(bad_frame)?);
    }
    encode_or_explain(&value, schema, mode, false, payload.len())
}

/// Encodes the rows of a parsed publish frame as canonical JSON. If the frame is invalid, builds the error message for
/// the publisher instead.
fn encode_or_explain<'a, N: JsonNode<'a>>(
    root: N,
    schema: Option<&Schema>,
    mode: PublishFrameFormat,
    escape_free: bool,
    payload_bytes: usize,
) -> Result<PublishFrame, PublishFrameError> {
    encode_frame(root, schema, mode, escape_free, payload_bytes).map_err(|failure| match failure {
        FrameEncodeError::Shape(detail) => PublishFrameError::BadFrame(detail.to_owned()),
        FrameEncodeError::TooLarge => PublishFrameError::Rejected(format!(
            "the frame's rows exceed {} bytes in canonical form; publish fewer rows per frame, or shorter lists",
            canonical_size_limit(payload_bytes)
        )),
        FrameEncodeError::Row => PublishFrameError::Rejected(
            schema
                .and_then(|schema| explain_invalid_rows(schema, &collect_rows(root, mode)))
                .unwrap_or_else(|| "a row does not match the schema".to_owned()),
        ),
    })
}

/// Returns the size limit in bytes for the canonical rows of a frame of `payload_bytes`. Capped at 4 GiB because
/// row positions are `u32`.
#[must_use]
pub fn canonical_size_limit(payload_bytes: usize) -> usize {
    payload_bytes.saturating_mul(4).saturating_add(ROW_EXPANSION_ALLOWANCE_BYTES).min(u32::MAX as usize)
}

/// Collects the rows of a well-formed frame as owned JSON members.
fn collect_rows<'a, N: JsonNode<'a>>(root: N, mode: PublishFrameFormat) -> Vec<Vec<(String, JsonValue)>> {
    let rows = match (mode, root.view()) {
        (PublishFrameFormat::ExactlyOnce, JsonValueView::Array(mut pair)) => pair.nth(1).unwrap_or(root),
        _ => root,
    };
    match rows.view() {
        JsonValueView::Object(entries) => vec![collect_members::<N>(entries)],
        JsonValueView::Array(items) => items
            .filter_map(|item| match item.view() {
                JsonValueView::Object(entries) => Some(collect_members::<N>(entries)),
                _ => None,
            })
            .collect(),
        _ => Vec::new(),
    }
}

enum FrameEncodeError {
    Shape(&'static str),
    Row,
    TooLarge,
}

const ROW_SHAPE: FrameEncodeError =
    FrameEncodeError::Shape("a frame must be an object or a non-empty array of objects");
const NUMBERED_SHAPE: FrameEncodeError = FrameEncodeError::Shape(
    "an exactly-once frame must be [seq, row] or [seq, [row, ...]] with a positive integer seq",
);

fn encode_frame<'a, N: JsonNode<'a>>(
    root: N,
    schema: Option<&Schema>,
    mode: PublishFrameFormat,
    escape_free: bool,
    payload_bytes: usize,
) -> Result<PublishFrame, FrameEncodeError> {
    let (first_seq, rows) = match (mode, root.view()) {
        (PublishFrameFormat::Plain, _) => (None, root),
        (PublishFrameFormat::ExactlyOnce, JsonValueView::Array(mut pair)) => {
            match (pair.next(), pair.next(), pair.next()) {
                (Some(number), Some(rows), None) => (Some(parse_sequence_number(number).ok_or(NUMBERED_SHAPE)?), rows),
                _ => return Err(NUMBERED_SHAPE),
            }
        }
        (PublishFrameFormat::ExactlyOnce, _) => return Err(NUMBERED_SHAPE),
    };
    let shape_error = || if mode == PublishFrameFormat::Plain { ROW_SHAPE } else { NUMBERED_SHAPE };
    let mut encoder = RowBatchJsonEncoder {
        batch: RowBatch::for_frame(payload_bytes),
        schema,
        escape_free,
        limit_bytes: canonical_size_limit(payload_bytes),
    };
    match rows.view() {
        JsonValueView::Object(entries) => encoder.push(rows, entries)?,
        JsonValueView::Array(items) => {
            // Check that every array item is an object before encoding any, because a `bad_frame` error takes
            // precedence over a schema violation in an earlier row.
            let mut count = 0;
            for item in items.clone() {
                if !matches!(item.view(), JsonValueView::Object(_)) {
                    return Err(shape_error());
                }
                count += 1;
            }
            if count == 0 {
                return Err(shape_error());
            }
            encoder.batch.ends.reserve(count);
            for item in items {
                if let JsonValueView::Object(entries) = item.view() {
                    encoder.push(item, entries)?;
                }
            }
        }
        _ => return Err(shape_error()),
    }
    Ok(PublishFrame { first_seq, rows: encoder.batch.shrink_if_sparse() })
}

/// Reads the sequence number of an exactly-once frame, which must be a positive integer.
fn parse_sequence_number<'a, N: JsonNode<'a>>(number: N) -> Option<SequenceNumber> {
    match number.view() {
        JsonValueView::Int(value) if value >= 1 => Some(SequenceNumber::Small(value.unsigned_abs())),
        JsonValueView::BigInt(BigInteger::Unsigned(value)) => Some(SequenceNumber::Small(value)),
        JsonValueView::BigInt(BigInteger::Digits(digits)) if !digits.starts_with('-') => {
            Some(digits.parse().map_or_else(|_| SequenceNumber::Huge(digits.to_owned()), SequenceNumber::Small))
        }
        _ => None,
    }
}

struct RowBatchJsonEncoder<'s> {
    batch: RowBatch,
    schema: Option<&'s Schema>,
    escape_free: bool,
    limit_bytes: usize,
}

impl RowBatchJsonEncoder<'_> {
    #[inline]
    fn push<'a, N: JsonNode<'a>>(&mut self, row: N, entries: N::Entries) -> Result<(), FrameEncodeError> {
        let body = &mut self.batch.body;
        match self.schema {
            Some(schema) => {
                let pushed = push_canonical_row::<N>(body, schema, entries, self.escape_free, self.limit_bytes);
                pushed.map_err(|error| {
                    if error == RowEncodeError::TooLarge { FrameEncodeError::TooLarge } else { FrameEncodeError::Row }
                })?;
            }
            None => push_canonical_value(body, row, self.escape_free),
        }
        if body.len() >= self.limit_bytes {
            return Err(FrameEncodeError::TooLarge);
        }
        self.batch.finish_row();
        Ok(())
    }
}

#[cfg(test)]
mod order_tests;
#[cfg(test)]
mod tests;
