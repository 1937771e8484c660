//! The columns of a stream's earlier logs, which replays still deliver (docs/reference/protocol.md#migrations).

use std::collections::HashMap;

use super::field_path::{DeclaredField, FieldPath, quoted};
use crate::row::index;
use crate::schema::Schema;

/// The columns that migrations have dropped from a stream or renamed in case. The default has none.
///
/// ```
/// use serde_json::json;
/// use streamcast_proto::{ColumnHistory, CompiledFilter, ParsedRowFilter, Schema};
///
/// let text = json!({"type": ["string", "null"]});
/// let earlier = Schema::compile(&json!({"properties": {"Symbol": text, "email": text}}), true)?;
/// let current = Schema::compile(&json!({"properties": {"symbol": text}}), true)?;
/// let history = ColumnHistory::new(&[earlier], &current);
///
/// let mut row = Vec::new();
/// history.respell(br#"{"Symbol":"ES","email":"ann@example.com"}"#, &mut row);
/// let filter = ParsedRowFilter::parse(r#"{"symbol":"ES","email":"ann@example.com"}"#)?;
/// assert!(CompiledFilter::compile_with_history(&filter, Some(&current), &history)?.matches(&row));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct ColumnHistory {
    /// The current columns at their positions, followed by the dropped ones. `None` if none was dropped or renamed.
    all_columns: Option<Schema>,
    /// The renamed columns, by their former name as a canonical JSON string.
    renamed: HashMap<Box<[u8]>, RenamedColumn>,
    /// Whether earlier rows were published without a schema, and so can have any column.
    has_schemaless_rows: bool,
}

#[derive(Debug, Clone)]
struct RenamedColumn {
    former: String,
    current: String,
    /// `current` as a canonical JSON string.
    key: Box<[u8]>,
}

impl ColumnHistory {
    /// `earlier` are the schemas of the finished logs that have rows, oldest first.
    #[must_use]
    pub fn new(earlier: &[Schema], current: &Schema) -> Self {
        let has_schemaless_rows = earlier.iter().any(Schema::is_any_object);
        let current = Some(current).filter(|schema| !schema.is_any_object());
        let declared = || earlier.iter().filter(|schema| !schema.is_any_object());
        let names = || declared().flat_map(Schema::columns).map(|column| column.name.as_str());
        if names().all(|name| current.is_some_and(|schema| schema.find(name).is_some())) {
            return Self { has_schemaless_rows, ..Self::default() };
        }
        // The first appearance of a column decides its position, and the last one its name and encoding.
        let all_columns = Schema::union(current.into_iter().chain(declared()).chain(current));
        let rename = |former: &str| {
            let column = all_columns.columns().iter().find(|column| column.name.eq_ignore_ascii_case(former))?;
            let current = column.name.clone();
            Some((quoted(former), RenamedColumn { former: former.to_owned(), key: quoted(&current), current }))
        };
        let renamed = names().filter(|name| all_columns.find(name).is_none()).filter_map(rename).collect();
        Self { all_columns: Some(all_columns), renamed, has_schemaless_rows }
    }

    /// Returns every column as it was last declared, or `None` if the current schema has them all.
    #[must_use]
    pub fn all_columns(&self) -> Option<&Schema> {
        self.all_columns.as_ref()
    }

    /// Returns the name that the column `former` has now, if a migration has changed its case.
    #[must_use]
    pub fn current_name(&self, former: &str) -> Option<&str> {
        self.renamed.get(&quoted(former)).map(|column| column.current.as_str())
    }

    /// Appends the canonical `row` of an earlier log to `out`, with the current names of its columns.
    pub fn respell(&self, row: &[u8], out: &mut Vec<u8>) {
        out.push(b'{');
        for (position, (key, value)) in index::members(row).enumerate() {
            if position > 0 {
                out.push(b',');
            }
            out.extend_from_slice(self.renamed.get(key).map_or(key, |column| &column.key));
            out.push(b':');
            out.extend_from_slice(value);
        }
        out.push(b'}');
    }

    /// Resolves a column or path of the current `schema` or, failing that, of an earlier log.
    pub(super) fn resolve<'s>(
        &'s self,
        name: &str,
        schema: Option<&'s Schema>,
    ) -> Option<(FieldPath, Option<DeclaredField<'s>>)> {
        let in_any_log = |name: &str| FieldPath::resolve_field(name, Some(self.all_columns.as_ref()?));
        let by_former_name = |column: &RenamedColumn| {
            let rest = name.strip_prefix(&column.former).filter(|rest| rest.is_empty() || rest.starts_with('.'))?;
            in_any_log(&format!("{}{rest}", column.current))
        };
        let found = FieldPath::resolve_field(name, schema)
            .or_else(|| in_any_log(name))
            .or_else(|| self.renamed.values().find_map(by_former_name));
        if found.is_none() && self.has_schemaless_rows { FieldPath::resolve_field(name, None) } else { found }
    }
}
