//! Errors of the conversion to Arrow.

/// A schema or a row cannot be converted to Arrow.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ColumnarError {
    /// Error: the stream's schema cannot be represented as an Iceberg table.
    #[error("schema cannot be stored as a table: {0}")]
    #[diagnostic(code(table_layout_invalid), help("Change the schema so that it stays within the stated limit."))]
    InvalidLayout(String),
    /// Error: a row from the SQLite journal is corrupt; it is not canonical JSON for the log's schema.
    #[error("corrupt row at offset {offset}: {reason}")]
    #[diagnostic(code(journal_row_corrupt), help("Restore the journal from a backup."))]
    CorruptRow {
        /// Offset of the corrupt row.
        offset: i64,
        /// JSON parse error of the corrupt row, with its byte position.
        reason: String,
    },
}
