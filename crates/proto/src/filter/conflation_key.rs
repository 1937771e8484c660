//! Conflation keys: the columns whose values identify rows that replace each other
//! (docs/reference/protocol.md#conflation).

use super::field_path::{FieldPath, quoted};
use crate::row::index::RowFieldIndex;
use crate::schema::{ColumnDataType, Schema};

/// Error returned when `conflate=` names a column that the stream's schema does not have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
#[error("conflate: the stream has no column {name:?}")]
#[diagnostic(code(unknown_conflation_column))]
pub struct UnknownKeyColumn {
    /// Name of the missing column.
    pub name: String,
}

/// The columns that form a conflation key, such as the symbol of a price update.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ConflationKey {
    /// The path of each column, and whether it is a decimal with a fraction.
    columns: Vec<(FieldPath, bool)>,
}

impl ConflationKey {
    /// Resolves the key's column names or [paths](FieldPath) against the stream's schema.
    ///
    /// # Errors
    /// [`UnknownKeyColumn`] if the stream has a schema and one of the names is not a column of it.
    pub fn new(names: &[String], schema: Option<&Schema>) -> Result<Self, UnknownKeyColumn> {
        let resolve = |name: &String| {
            let resolved = FieldPath::resolve_field(name, schema);
            let (path, field) = resolved.ok_or_else(|| UnknownKeyColumn { name: name.clone() })?;
            Ok((path, field.is_some_and(|it| matches!(it.kind, ColumnDataType::Decimal { scale: 1.., .. }))))
        };
        Ok(Self { columns: names.iter().map(resolve).collect::<Result<_, _>>()? })
    }

    /// Returns the key column names as canonical JSON.
    pub(crate) fn names(&self) -> impl Iterator<Item = Box<[u8]>> {
        self.columns.iter().map(|(path, _)| quoted(path.name()))
    }

    /// Appends the conflation key of `row`: the canonical JSON of each key column, with `null` for absent values.
    /// `index` must have been scanned from `row`.
    #[inline]
    pub fn push(&self, row: &[u8], index: &RowFieldIndex, out: &mut Vec<u8>) {
        for (path, _) in &self.columns {
            out.extend_from_slice(path.find_indexed(row, index).unwrap_or(b"null"));
            // Separate the key's column values with newlines. Canonical JSON never contains one, so distinct keys
            // cannot collide.
            out.push(b'\n');
        }
    }

    /// Like [`Self::push`], but without the trailing zeros of decimals, so that the key does not depend on their scale.
    #[inline]
    pub fn push_normalized(&self, row: &[u8], index: &RowFieldIndex, out: &mut Vec<u8>) {
        for (path, has_fraction) in &self.columns {
            out.extend_from_slice(path.find_indexed(row, index).unwrap_or(b"null"));
            if *has_fraction && out.pop_if(|byte| *byte == b'"').is_some() {
                while out.pop_if(|byte| *byte == b'0').is_some() {}
                out.pop_if(|byte| *byte == b'.');
                out.push(b'"');
            }
            out.push(b'\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(names: &[&str], schema: Option<&Schema>, row: &str) -> String {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let (mut index, mut out) = (RowFieldIndex::new(), Vec::new());
        index.scan(schema, row.as_bytes());
        ConflationKey::new(&names, schema).expect("columns").push(row.as_bytes(), &index, &mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn values_are_found_by_position_or_name() {
        let document = serde_json::json!({"type": "object", "properties": {
            "s": {"type": "string"}, "n": {"type": ["integer", "null"]}}, "required": ["s"]});
        let schema = Schema::compile(&document, true).expect("a schema");
        for schema in [Some(&schema), None] {
            assert_eq!(key(&["n", "s"], schema, r#"{"s":"a\n","n":1}"#), "1\n\"a\\n\"\n");
            assert_eq!(key(&["n"], schema, r#"{"s":"a","n":null}"#), "null\n");
        }
        assert_eq!(key(&["n"], None, r#"{"s":"a"}"#), "null\n");
        assert_eq!(key(&["d.s", "d.n"], None, r#"{"d":{"s":"a"}}"#), "\"a\"\nnull\n");
        assert_eq!(
            ConflationKey::new(&["s".into(), "x\"".into()], Some(&schema)).map_err(|error| error.to_string()),
            Err(r#"conflate: the stream has no column "x\"""#.to_owned())
        );
    }
}
