//! The key of a stream: the columns by which `snapshot=latest` groups rows (docs/reference/protocol.md#latest-values).

use crate::filter::conflation_key::ConflationKey;
use crate::schema::Schema;

/// Maximum number of key columns, and maximum length of each name in bytes.
const MAX_COLUMNS: usize = 16;
const MAX_NAME_BYTES: usize = 256;

/// Error for a list of columns that cannot be a stream's key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum InvalidStreamKey {
    /// The key has too many columns, or a name is empty, too long or repeated.
    #[error("a key must have at most {MAX_COLUMNS} distinct column names of 1 to {MAX_NAME_BYTES} bytes")]
    #[diagnostic(code(invalid_stream_key))]
    Malformed,
    /// The schema lacks the named key column.
    #[error("key column {0:?} is not in the schema")]
    #[diagnostic(code(unknown_key_column), help("To drop a key column in a migration, change the key first."))]
    UnknownColumn(String),
}

/// Resolves the key `columns` of a stream against its schema. A stream without a schema accepts any names.
///
/// # Errors
/// [`InvalidStreamKey`] if the list is malformed or names an unknown column.
pub fn resolve_stream_key(columns: &[String], schema: Option<&Schema>) -> Result<ConflationKey, InvalidStreamKey> {
    let is_valid =
        |(at, name): (usize, &String)| (1..=MAX_NAME_BYTES).contains(&name.len()) && !columns[..at].contains(name);
    if columns.len() > MAX_COLUMNS || !columns.iter().enumerate().all(is_valid) {
        return Err(InvalidStreamKey::Malformed);
    }
    ConflationKey::new(columns, schema.filter(|schema| !schema.is_any_object()))
        .map_err(|error| InvalidStreamKey::UnknownColumn(error.name))
}
