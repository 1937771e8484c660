//! The rows from which the catalog's views are derived.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, Int32Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{Field, SchemaRef};
use datafusion::catalog::{MemTable, TableProvider};
use datafusion::error::Result;

use crate::postgres::{PgType, SETTINGS};

/// The OIDs below this are those of PostgreSQL's own objects.
const FIRST_USER_OID: u64 = 16_384;

/// Clients keep OIDs in signed 32-bit integers.
const OID_COUNT: u64 = (1 << 31) - FIRST_USER_OID;

/// No stream can have a name with this prefix.
const PREFIX: &str = "catalog: ";

pub(crate) fn is_base_table(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// The streams that a query may list.
#[derive(Default)]
pub(crate) struct Catalog {
    /// The OID of each stream, its name, and its columns if the statement needs them and they can be read.
    pub(crate) streams: Vec<(i64, String, Option<SchemaRef>)>,
}

impl Catalog {
    /// A stream's OID derives from its name, so that clients can use it in a later statement.
    pub(crate) fn new(names: Vec<String>) -> Self {
        let mut taken = HashSet::new();
        let streams = names.into_iter().map(|name| {
            let mut number = BuildHasherDefault::<DefaultHasher>::new().hash_one(&name) % OID_COUNT;
            while !taken.insert(number) {
                number = (number + 1) % OID_COUNT;
            }
            ((FIRST_USER_OID + number) as i64, name, None)
        });
        Self { streams: streams.collect() }
    }

    pub(super) fn oid_of(&self, name: &str) -> Option<i64> {
        let exact = self.streams.iter().find(|(_, known, _)| known == name);
        exact
            .or_else(|| self.streams.iter().find(|(_, known, _)| known.eq_ignore_ascii_case(name)))
            .map(|found| found.0)
    }

    /// Returns the table for which [`is_base_table`] holds.
    pub(crate) fn table(&self, name: &str) -> Result<Arc<dyn TableProvider>> {
        let batch = RecordBatch::try_from_iter(match name.trim_start_matches(PREFIX) {
            "streams" => vec![
                ("oid", longs(self.streams.iter().map(|stream| stream.0))),
                ("name", texts(self.streams.iter().map(|stream| &stream.1))),
            ],
            "columns" => self.columns(),
            "types" => types(),
            _ => vec![
                ("name", texts(SETTINGS.iter().map(|it| it.0))),
                ("setting", texts(SETTINGS.iter().map(|it| it.1))),
            ],
        })?;
        Ok(Arc::new(MemTable::try_new(batch.schema(), vec![vec![batch]])?))
    }

    fn columns(&self) -> Vec<(&'static str, ArrayRef)> {
        let mut rows: Vec<(i64, &str, i32, &Field)> = Vec::new();
        for (oid, stream, schema) in &self.streams {
            let fields = schema.iter().flat_map(|schema| schema.fields());
            rows.extend((1..).zip(fields).map(|(position, field)| (*oid, stream.as_str(), position, &**field)));
        }
        let types = || rows.iter().map(|row| PgType::of(row.3.data_type()));
        vec![
            ("stream_oid", longs(rows.iter().map(|row| row.0))),
            ("stream", texts(rows.iter().map(|row| row.1))),
            ("number", integers(rows.iter().map(|row| row.2))),
            ("name", texts(rows.iter().map(|row| row.3.name()))),
            ("is_nullable", booleans(rows.iter().map(|row| row.3.is_nullable()))),
            ("modifier", integers(rows.iter().map(|row| PgType::modifier(row.3.data_type())))),
            ("type_oid", longs(types().map(|it| it.oid().into()))),
            ("type_name", texts(types().map(|it| it.entry().name))),
            ("sql_name", texts(types().map(|it| it.entry().sql_name))),
            ("is_array", booleans(types().map(|it| it.is_array))),
            ("length", integers(types().map(|it| it.length().into()))),
        ]
    }
}

fn types() -> Vec<(&'static str, ArrayRef)> {
    let entries = || PgType::entries().iter();
    vec![
        ("oid", longs(entries().map(|it| it.oid.into()))),
        ("array_oid", longs(entries().map(|it| it.array_oid.into()))),
        ("name", texts(entries().map(|it| it.name))),
        ("length", integers(entries().map(|it| it.length.into()))),
        ("category", texts(entries().map(|it| it.category))),
    ]
}

fn longs(values: impl Iterator<Item = i64>) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values(values))
}

fn integers(values: impl Iterator<Item = i32>) -> ArrayRef {
    Arc::new(Int32Array::from_iter_values(values))
}

fn booleans(values: impl Iterator<Item = bool>) -> ArrayRef {
    Arc::new(BooleanArray::from(values.collect::<Vec<_>>()))
}

fn texts(values: impl Iterator<Item = impl AsRef<str>>) -> ArrayRef {
    Arc::new(StringArray::from_iter_values(values))
}
