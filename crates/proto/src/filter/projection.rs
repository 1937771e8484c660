//! Projections: the `columns=` parameter, which selects the fields of each row that a reader receives
//! (docs/reference/protocol.md#projection).

use std::collections::HashSet;

use super::field_path::{FieldPath, quoted};
use crate::row::index::RowFieldIndex;
use crate::schema::{ColumnDataType, MAX_CANONICAL_SCHEMA_BYTES, Schema};
use crate::websocket::frame::{OPCODE_TEXT, frame_payload, push_frame_header};
use crate::wire::row::row_of_frame;

/// Maximum number of names in `columns=`. Each one is looked up in every row.
const MAX_COLUMNS: usize = 1_024;

/// Maximum length of the `columns=` value, in bytes. Every projected row contains all names.
const MAX_NAMES_BYTES: usize = 16 << 10;

/// Lower bound on the bytes that a field takes in a canonical schema, besides its name.
const FIELD_BYTES: usize = 16;

/// Estimated memory of a projection, in bytes per byte of its [declarations](declaration_bytes).
const MEMORY_BYTES_PER_DECLARED_BYTE: usize = 16;

/// Capacity that a [`FrameProjector`] keeps in each buffer between batches.
const MAX_IDLE_BUFFER_BYTES: usize = 16 << 10;

/// Error returned when the `columns=` parameter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum ProjectionError {
    /// A name is empty or repeated.
    #[error("columns must be a comma-separated list of distinct columns")]
    #[diagnostic(code(invalid_columns))]
    InvalidList,
    /// The list exceeds a limit. Holds the limit and a description of the counted items.
    #[error("columns is limited to {0} {1}")]
    #[diagnostic(code(invalid_columns))]
    TooLarge(usize, &'static str),
    /// The stream's schema has no column or field with this name.
    #[error("columns: the stream has no column {0:?}")]
    #[diagnostic(code(invalid_columns))]
    UnknownColumn(String),
}

/// A `columns=` list resolved against a stream's schema.
///
/// A projected row has one member per name, in the requested order. A path such as `data.symbol` becomes a top-level
/// member of that name, and an absent field is null.
///
/// ```
/// use streamcast_proto::{RowProjection, RowProjector};
///
/// let projection = RowProjection::parse("price,data.symbol,size", None)?;
/// let row = br#"{"id":7,"data":{"symbol":"AA"},"price":1.5}"#;
/// let mut projector = RowProjector::default();
/// assert_eq!(projector.project(Some(&projection), row), br#"{"price":1.5,"data.symbol":"AA","size":null}"#);
/// # Ok::<(), streamcast_proto::ProjectionError>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct RowProjection {
    /// Each field with the text before its value: `{"name":` for the first, `,"name":` for the others.
    fields: Vec<(FieldPath, Box<[u8]>)>,
    schema: Option<Schema>,
    memory_bytes: usize,
}

impl RowProjection {
    /// Parses the comma-separated `names` and resolves them against a stream's schema; `None` for a stream without one.
    ///
    /// # Errors
    /// [`ProjectionError`] for an empty, repeated or undeclared name, or if a limit is exceeded.
    pub fn parse(names: &str, schema: Option<&Schema>) -> Result<Self, ProjectionError> {
        if names.len() > MAX_NAMES_BYTES {
            return Err(ProjectionError::TooLarge(MAX_NAMES_BYTES, "bytes"));
        }
        if names.split(',').nth(MAX_COLUMNS).is_some() {
            return Err(ProjectionError::TooLarge(MAX_COLUMNS, "columns"));
        }
        let (mut fields, mut columns, mut seen, mut declared_bytes) = (Vec::new(), Vec::new(), HashSet::new(), 0);
        for name in names.split(',') {
            if name.is_empty() || !seen.insert(name) {
                return Err(ProjectionError::InvalidList);
            }
            let (path, field) = FieldPath::resolve_field(name, schema)
                .ok_or_else(|| ProjectionError::UnknownColumn(name.to_owned()))?;
            // Paths can select one large struct type many times, for example under different keys of a map.
            declared_bytes += name.len() + field.map_or(FIELD_BYTES, |field| declaration_bytes(field.kind));
            if declared_bytes > MAX_CANONICAL_SCHEMA_BYTES {
                return Err(ProjectionError::TooLarge(MAX_CANONICAL_SCHEMA_BYTES, "bytes of schema"));
            }
            columns.extend(field.map(|field| (name.to_owned(), field.kind.clone(), field.nullable)));
            let separator = if fields.is_empty() { b"{" } else { b"," };
            fields.push((path, [&separator[..], &quoted(name), b":"].concat().into()));
        }
        let schema = schema.map(|_| Schema::from_columns(columns));
        Ok(Self { fields, schema, memory_bytes: declared_bytes * MEMORY_BYTES_PER_DECLARED_BYTE })
    }

    /// Iterates over the requested names, in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(path, _)| path.name())
    }

    /// Returns the schema of the projected rows; `None` for a stream without a schema.
    #[must_use]
    pub fn schema(&self) -> Option<&Schema> {
        self.schema.as_ref()
    }

    /// Estimates the memory in bytes that one reader needs for this projection.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the size in bytes of a projected row in which every field is null.
    #[must_use]
    pub fn null_row_bytes(&self) -> usize {
        self.fields.iter().map(|(_, key_prefix)| key_prefix.len() + b"null".len()).sum::<usize>() + 1
    }

    /// Appends the projection of the canonical JSON `row`. `index` must have been scanned from `row`.
    #[inline]
    pub fn push(&self, row: &[u8], index: &RowFieldIndex, out: &mut Vec<u8>) {
        for (path, key_prefix) in &self.fields {
            out.extend_from_slice(key_prefix);
            out.extend_from_slice(path.find_indexed(row, index).unwrap_or(b"null"));
        }
        out.push(b'}');
    }
}

/// Reusable buffers for projecting rows without an allocation per row.
#[derive(Debug, Default)]
pub struct RowProjector {
    index: RowFieldIndex,
    row: Vec<u8>,
}

impl RowProjector {
    /// Returns the projection of the canonical JSON `row`, or `row` itself if there is no `projection`.
    #[inline]
    pub fn project<'r>(&'r mut self, projection: Option<&RowProjection>, row: &'r [u8]) -> &'r [u8] {
        let Some(projection) = projection else { return row };
        self.index.scan(None, row);
        self.row.clear();
        projection.push(row, &self.index, &mut self.row);
        &self.row
    }
}

/// Reusable buffers for projecting row frames without an allocation per row.
#[derive(Debug, Default)]
pub struct FrameProjector {
    row: Vec<u8>,
    frame: Vec<u8>,
}

impl FrameProjector {
    /// Returns the row frame `frame` with its row projected. `index` must have been scanned from that row.
    #[inline]
    pub fn project(&mut self, projection: &RowProjection, frame: &[u8], index: &RowFieldIndex) -> &[u8] {
        let (payload, row) = (frame_payload(frame), row_of_frame(frame));
        let offset_and_ts = &payload[..payload.len().saturating_sub(row.len() + 1)];
        self.row.clear();
        projection.push(row, index, &mut self.row);
        self.frame.clear();
        push_frame_header(&mut self.frame, OPCODE_TEXT, offset_and_ts.len() + self.row.len() + 1);
        self.frame.extend_from_slice(offset_and_ts);
        self.frame.extend_from_slice(&self.row);
        self.frame.push(b']');
        &self.frame
    }

    /// Releases the memory that a large row has left in the buffers.
    #[inline]
    pub fn shrink(&mut self) {
        for buffer in [&mut self.row, &mut self.frame] {
            buffer.clear();
            buffer.shrink_to(MAX_IDLE_BUFFER_BYTES);
        }
    }
}

/// Returns a lower bound on the size of a type's declaration in a canonical schema.
fn declaration_bytes(kind: &ColumnDataType) -> usize {
    FIELD_BYTES
        + match kind {
            ColumnDataType::Struct(fields) => {
                fields.as_slice().iter().map(|field| field.name.len() + declaration_bytes(&field.kind)).sum()
            }
            ColumnDataType::Map(element) | ColumnDataType::List(element) => declaration_bytes(&element.kind),
            _ => 0,
        }
}
