//! Field names inside Parquet files.
//!
//! Iceberg writers store Avro-compatible names in data files, and Iceberg readers match fields by id. PyIceberg depends
//! on that: it cannot filter on a file's column whose name contains a dot.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::{DataType, Fields};
use parquet::arrow::{ARROW_SCHEMA_META_KEY, ArrowSchemaConverter};
use parquet::errors::ParquetError;
use parquet::file::metadata::{FileMetaData, ParquetMetaData, ParquetMetaDataBuilder};
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};
use streamcast_columnar::{TableLayout, field_id};

/// The two names of a field whose name is escaped in files.
struct EscapedField<'a> {
    in_table: &'a str,
    in_file: String,
}

/// Translates between the field names of a [`TableLayout`] and those in its Parquet files.
pub trait TableFileNames: Sized {
    /// Returns the Parquet schema for new files, or `None` if no field name needs escaping.
    fn escaped_parquet_schema(&self) -> Result<Option<SchemaDescriptor>, ParquetError>;

    /// Replaces the escaped field names in a footer's schema with the table's names, at every depth. Files that already
    /// have the table's names are unchanged.
    ///
    /// # Errors
    /// If the footer's schema is invalid.
    fn with_table_names(&self, footer: ParquetMetaData) -> Result<ParquetMetaData, ParquetError>;
}

impl TableFileNames for TableLayout {
    fn escaped_parquet_schema(&self) -> Result<Option<SchemaDescriptor>, ParquetError> {
        let escaped = escaped_fields(self);
        if escaped.is_empty() {
            return Ok(None);
        }
        let plain = ArrowSchemaConverter::new().with_coerce_types(true).convert(self.arrow())?;
        let root = rename(&plain.root_schema_ptr(), &|id, _| Some(&escaped.get(&id)?.in_file))?;
        Ok(Some(SchemaDescriptor::new(root)))
    }

    fn with_table_names(&self, footer: ParquetMetaData) -> Result<ParquetMetaData, ParquetError> {
        let escaped = escaped_fields(self);
        if escaped.is_empty() {
            return Ok(footer);
        }
        let file = footer.file_metadata();
        let root = rename(&file.schema_descr().root_schema_ptr(), &|id, name| {
            escaped.get(&id).filter(|field| field.in_file == name).map(|field| field.in_table)
        })?;
        // An embedded Arrow schema would still have the file's names.
        let entries = file
            .key_value_metadata()
            .map(|entries| entries.iter().filter(|entry| entry.key != ARROW_SCHEMA_META_KEY).cloned().collect());
        let file = FileMetaData::new(
            file.version(),
            file.num_rows(),
            file.created_by().map(str::to_owned),
            entries,
            Arc::new(SchemaDescriptor::new(root)),
            file.column_orders().cloned(),
        );
        let mut old = footer.into_builder();
        Ok(ParquetMetaDataBuilder::new(file)
            .set_row_groups(old.take_row_groups())
            .set_page_index(old.take_page_index())
            .build())
    }
}

/// Returns the fields whose names need escaping, by field id.
fn escaped_fields(layout: &TableLayout) -> HashMap<i32, EscapedField<'_>> {
    let mut escaped = HashMap::new();
    collect_escaped(layout.arrow().fields(), &mut escaped);
    escaped
}

fn collect_escaped<'a>(siblings: &'a Fields, escaped: &mut HashMap<i32, EscapedField<'a>>) {
    let mut taken: Option<HashSet<String>> = None;
    for field in siblings {
        if let (Cow::Owned(mut in_file), Some(id)) = (escape(field.name()), field_id(field)) {
            // Escaping is not injective: `a.b` may have a sibling `a_x2Eb`. Some readers also ignore case.
            let taken =
                taken.get_or_insert_with(|| siblings.iter().map(|field| field.name().to_ascii_lowercase()).collect());
            while !taken.insert(in_file.to_ascii_lowercase()) {
                in_file += &format!("_{id}");
            }
            escaped.insert(id, EscapedField { in_table: field.name(), in_file });
        }
        let mut kind = field.data_type();
        while let DataType::List(inner) | DataType::Map(inner, _) = kind {
            kind = inner.data_type();
        }
        if let DataType::Struct(fields) = kind {
            collect_escaped(fields, escaped);
        }
    }
}

/// Escapes a name like Iceberg's `AvroSchemaUtil.makeCompatibleName`. All non-ASCII characters count as letters, so that
/// the result does not depend on the Unicode version.
fn escape(name: &str) -> Cow<'_, str> {
    let is_kept = |character: char| !character.is_ascii() || character.is_ascii_alphanumeric() || character == '_';
    let needs_prefix = name.chars().next().is_none_or(|first| first.is_ascii_digit());
    if !needs_prefix && name.chars().all(is_kept) {
        return Cow::Borrowed(name);
    }
    let mut escaped = String::from(if needs_prefix { "_" } else { "" });
    for character in name.chars() {
        match is_kept(character) {
            true => escaped.push(character),
            false => escaped += &format!("_x{:X}", u32::from(character)),
        }
    }
    Cow::Owned(escaped)
}

/// Copies a Parquet schema. `new_name` receives the id and name of each field that has an id.
fn rename<'a>(node: &TypePtr, new_name: &dyn Fn(i32, &str) -> Option<&'a str>) -> Result<TypePtr, ParquetError> {
    let info = node.get_basic_info();
    let id = info.has_id().then(|| info.id());
    let name = id.and_then(|id| new_name(id, info.name())).unwrap_or(info.name());
    let renamed = match &**node {
        Type::PrimitiveType { .. } if name == info.name() => return Ok(Arc::clone(node)),
        Type::PrimitiveType { physical_type, type_length, scale, precision, .. } => {
            Type::primitive_type_builder(name, *physical_type)
                .with_repetition(info.repetition())
                .with_converted_type(info.converted_type())
                .with_logical_type(info.logical_type_ref().cloned())
                .with_length(*type_length)
                .with_precision(*precision)
                .with_scale(*scale)
                .with_id(id)
                .build()
        }
        Type::GroupType { fields, .. } => {
            let group = Type::group_type_builder(name)
                .with_converted_type(info.converted_type())
                .with_logical_type(info.logical_type_ref().cloned())
                .with_fields(fields.iter().map(|field| rename(field, new_name)).collect::<Result<_, _>>()?)
                .with_id(id);
            if info.has_repetition() { group.with_repetition(info.repetition()) } else { group }.build()
        }
    };
    renamed.map(Arc::new)
}
