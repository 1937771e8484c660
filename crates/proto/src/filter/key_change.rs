//! Adds values to one list of a filter, and removes others (docs/reference/subscriptions.md#changing-keys).

use std::collections::{BTreeMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};

use super::compile::CompiledFilter;
use super::parse::{FilterError, ParsedRowFilter};
use crate::json::deserialize;

/// Maximum size of a filter that is not part of a URL, in bytes of JSON.
pub const MAX_FILTER_BYTES: usize = 64 << 10;

/// Values by column, as the client wrote them.
type ValueLists = BTreeMap<String, Vec<Box<RawValue>>>;

/// A change of the values that a filter accepts in one column. Removals apply first.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyChange {
    /// The values to add.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub add: ValueLists,
    /// The values to remove.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub remove: ValueLists,
    /// Whether the added values first get their latest rows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
}

/// The result of a [`KeyChange`], as JSON texts.
#[derive(Debug, PartialEq, Eq)]
pub struct ChangedFilter {
    /// The new filter.
    pub filter: String,
    /// The same filter with only the values that were not listed before; `None` if there are none.
    pub added: Option<String>,
}

impl KeyChange {
    /// Returns the change that adds `values` to the list of `column`.
    ///
    /// # Errors
    /// Fails if a value cannot be serialized.
    pub fn adding(column: &str, values: &[impl Serialize]) -> serde_json::Result<Self> {
        let values = values.iter().map(to_raw_value).collect::<Result<_, _>>()?;
        Ok(Self { add: BTreeMap::from([(column.to_owned(), values)]), ..Self::default() })
    }

    /// Returns the change that removes `values` from the list of `column`.
    ///
    /// # Errors
    /// Fails if a value cannot be serialized.
    pub fn removing(column: &str, values: &[impl Serialize]) -> serde_json::Result<Self> {
        Ok(Self { remove: Self::adding(column, values)?.add, ..Self::default() })
    }

    /// Applies the change to the JSON text `filter`. `compile` decides which values are equal.
    ///
    /// # Errors
    /// A message for the client if the change does not name exactly one column, the filter does not list values of that
    /// column, or the result is invalid.
    pub fn apply(
        &self,
        filter: Option<&str>,
        compile: impl Fn(&ParsedRowFilter) -> Result<CompiledFilter, FilterError>,
    ) -> Result<ChangedFilter, String> {
        let mut columns = self.add.keys().chain(self.remove.keys());
        let column = columns.next().filter(|first| columns.all(|other| other == *first));
        let column = column.ok_or("add and remove must name one column")?;
        let mut terms: BTreeMap<String, Box<RawValue>> =
            deserialize(filter.unwrap_or("{}")).map_err(|error| error.to_string())?;
        let listed: Vec<Box<RawValue>> = match terms.get(column) {
            Some(term) if term.get().starts_with('[') => deserialize(term.get()).map_err(|error| error.to_string())?,
            Some(term) if !term.get().starts_with('{') => vec![term.clone()],
            _ => {
                return Err(format!(
                    "where has no list of values for {column:.40?}; subscribe with one, even if empty"
                ));
            }
        };
        let compile = |text: &str| {
            let parsed = ParsedRowFilter::parse(text).map(ParsedRowFilter::with_empty_lists);
            parsed.and_then(|parsed| compile(&parsed)).map_err(|error| error.to_string())
        };
        let name = json!(column).to_string();
        let identity = |value: &RawValue| compile(&format!("{{{name}:[{value}]}}")).map(|it| it.key().to_owned());
        let removed = self.remove.values().flatten().map(|value| identity(value));
        let removed = removed.collect::<Result<HashSet<_>, _>>()?;
        let (mut values, mut known) = (Vec::new(), HashSet::new());
        for value in &listed {
            let identity = identity(value)?;
            values.extend((!removed.contains(&identity) && known.insert(identity)).then_some(value));
        }
        let kept = values.len();
        for value in self.add.values().flatten() {
            values.extend(known.insert(identity(value)?).then_some(value));
        }
        let mut with_values = |values: &[_]| {
            terms.insert(column.clone(), to_raw_value(values).map_err(|error| error.to_string())?);
            serde_json::to_string(&terms).map_err(|error| error.to_string())
        };
        let filter = with_values(&values)?;
        if filter.len() > MAX_FILTER_BYTES {
            return Err(format!("the filter would exceed {MAX_FILTER_BYTES} bytes"));
        }
        compile(&filter)?;
        Ok(ChangedFilter { filter, added: (kept < values.len()).then(|| with_values(&values[kept..])).transpose()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(filter: &str, change: &str) -> Result<(String, Option<String>), String> {
        let change: KeyChange = deserialize(change).unwrap();
        let changed = change.apply(Some(filter), |filter| CompiledFilter::compile(filter, None))?;
        Ok((changed.filter, changed.added))
    }

    #[test]
    fn values_are_compared_as_the_filter_compares_them() {
        let changed = apply(r#"{"k":[2,3,"A"],"n":1}"#, r#"{"add":{"k":[3.0,4,4]},"remove":{"k":[2e0,"\u0041"]}}"#);
        assert_eq!(changed, Ok((r#"{"k":[3,4],"n":1}"#.to_owned(), Some(r#"{"k":[4],"n":1}"#.to_owned()))));
        assert_eq!(apply(r#"{"k":"A"}"#, r#"{"remove":{"k":["A"]}}"#), Ok((r#"{"k":[]}"#.to_owned(), None)));
    }

    #[test]
    fn a_change_needs_one_list() {
        for (filter, change, error) in [
            (r#"{"k":[]}"#, "{}", "one column"),
            (r#"{"k":[],"j":[]}"#, r#"{"add":{"k":[1]},"remove":{"j":[1]}}"#, "one column"),
            ("{}", r#"{"add":{"k":[1]}}"#, "no list"),
            (r#"{"k":{"gt":1}}"#, r#"{"add":{"k":[1]}}"#, "no list"),
            (r#"{"k":[]}"#, r#"{"add":{"k":[[1]]}}"#, "only scalars"),
        ] {
            assert!(apply(filter, change).unwrap_err().contains(error), "{filter} {change}");
        }
    }
}
