//! Which rows are about the same thing: those with equal values in some columns.

use super::columns::Schema;
use super::index::RowIndex;
use super::json::push_string;

/// Columns that tell what a row is about, such as the symbol of a price.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeyColumns {
    /// Each column's place in the schema, if there is one, and its name as canonical JSON.
    columns: Vec<(Option<usize>, Box<[u8]>)>,
}

impl KeyColumns {
    /// The columns with these names.
    ///
    /// # Errors
    /// What is wrong with the first name that the stream has no column for.
    pub fn new(names: &[String], schema: Option<&Schema>) -> Result<Self, String> {
        let column = |name: &String| {
            let place = schema.and_then(|schema| schema.find(name));
            if schema.is_some() && place.is_none() {
                return Err(format!("conflate: the stream has no column {name:?}"));
            }
            let mut text = Vec::new();
            push_string(&mut text, name);
            Ok((place, text.into()))
        };
        Ok(Self { columns: names.iter().map(column).collect::<Result<_, _>>()? })
    }

    /// Their names as canonical JSON.
    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.columns.iter().map(|(_, name)| &**name)
    }

    /// Appends the canonical text of the values in `row`, which `index` was scanned from: the same text for rows that are about
    /// the same. An absent value is null.
    pub fn push(&self, row: &[u8], index: &RowIndex, out: &mut Vec<u8>) {
        for (place, name) in &self.columns {
            out.extend_from_slice(index.value(row, *place, name).unwrap_or(b"null"));
            // No canonical text has a line break.
            out.push(b'\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(names: &[&str], schema: Option<&Schema>, row: &str) -> String {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let (mut index, mut out) = (RowIndex::new(), Vec::new());
        index.scan(schema, row.as_bytes());
        KeyColumns::new(&names, schema).expect("columns").push(row.as_bytes(), &index, &mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn values_are_found_by_place_or_by_name() {
        let document = serde_json::json!({"type": "object", "properties": {
            "s": {"type": "string"}, "n": {"type": ["integer", "null"]}}, "required": ["s"]});
        let schema = Schema::compile(&document, true).expect("a schema");
        for schema in [Some(&schema), None] {
            assert_eq!(key(&["n", "s"], schema, r#"{"s":"a\n","n":1}"#), "1\n\"a\\n\"\n");
            assert_eq!(key(&["n"], schema, r#"{"s":"a","n":null}"#), "null\n");
        }
        assert_eq!(key(&["n"], None, r#"{"s":"a"}"#), "null\n");
        assert_eq!(
            KeyColumns::new(&["s".into(), "x\"".into()], Some(&schema)),
            Err(r#"conflate: the stream has no column "x\"""#.to_owned())
        );
    }
}
