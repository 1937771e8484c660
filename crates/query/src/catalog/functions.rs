//! PostgreSQL's functions that describe the session and the catalog.

use std::sync::Arc;

use arrow::array::{AsArray as _, StringArray};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::{ColumnarValue, Volatility, create_udf};

use crate::postgres::PgType;
use crate::sql::Macro;

pub(super) const CATALOG_MACROS: &[Macro] = &[
    (&["version"], 0, concat!("'PostgreSQL 17.0 (streamcast-uring ", env!("CARGO_PKG_VERSION"), ")'")),
    (&["current_schema"], 0, "'public'"),
    (&["current_schemas"], 1, "CASE WHEN $1 THEN ['pg_catalog', 'public'] ELSE ['public'] END"),
    (&["pg_is_in_recovery"], 0, "false"),
    (&["pg_my_temp_schema"], 0, "0"),
    (&["pg_is_other_temp_schema"], 1, "false"),
    (&["pg_table_is_visible", "pg_type_is_visible", "pg_function_is_visible", "pg_collation_is_visible"], 1, "true"),
    // The catalog has only what the caller may read.
    (PRIVILEGE_TESTS, 2, "$2 ~* 'select|usage|connect'"),
    (PRIVILEGE_TESTS, 3, "$3 ~* 'select|usage|connect'"),
    (&["pg_encoding_to_char"], 1, "'UTF8'"),
    (DEFINITIONS, 1, "NULL::text"),
    (DEFINITIONS, 2, "NULL::text"),
    (DEFINITIONS, 3, "NULL::text"),
    (&["pg_table_size", "pg_relation_size", "pg_total_relation_size", "pg_database_size"], 1, "NULL::bigint"),
    (&["pg_size_pretty"], 1, "CAST($1 AS text) || ' bytes'"),
    (
        &["quote_ident"],
        1,
        r#"CASE WHEN $1 ~ '^[a-z_][a-z0-9_]*$' THEN $1 ELSE '"' || replace($1, '"', '""') || '"' END"#,
    ),
    (&["parse_ident"], 1, r#"string_to_array(replace($1, '"', ''), '.')"#),
    (&["array_lower"], 2, "CASE WHEN array_length($1, $2) > 0 THEN 1 END"),
    (&["array_upper"], 2, "CAST(nullif(array_length($1, $2), 0) AS bigint)"),
];

const PRIVILEGE_TESTS: &[&str] =
    &["has_table_privilege", "has_any_column_privilege", "has_schema_privilege", "has_database_privilege"];

/// The functions that return the text of a comment, a default or a definition, of which there are none.
const DEFINITIONS: &[&str] = &[
    "obj_description",
    "col_description",
    "shobj_description",
    "pg_get_expr",
    "pg_get_constraintdef",
    "pg_get_indexdef",
    "pg_get_viewdef",
    "pg_get_partkeydef",
    "pg_get_serial_sequence",
];

pub(crate) fn register_functions(state: &mut SessionState) -> Result<()> {
    let format_types = |arguments: &[ColumnarValue]| {
        let arrays = ColumnarValue::values_to_arrays(arguments)?;
        let rows = arrays[0].as_primitive::<Int64Type>().iter().zip(arrays[1].as_primitive::<Int64Type>());
        let names: StringArray = rows.map(|(oid, modifier)| Some(format_type(oid?, modifier))).collect();
        Ok(ColumnarValue::Array(Arc::new(names)))
    };
    let types = vec![DataType::Int64; 2];
    let function = create_udf("format_type", types, DataType::Utf8, Volatility::Immutable, Arc::new(format_types));
    state.register_udf(Arc::new(function)).map(drop)
}

fn format_type(oid: i64, modifier: Option<i64>) -> String {
    let Some(entry) = PgType::entries().iter().find(|it| oid == i64::from(it.oid) || oid == i64::from(it.array_oid))
    else {
        return "???".to_owned();
    };
    let digits = match modifier {
        Some(modifier @ 4..) if entry.name == "numeric" => {
            format!("({},{})", (modifier - 4) >> 16, (modifier - 4) & 0xffff)
        }
        _ => String::new(),
    };
    format!("{}{digits}{}", entry.sql_name, if oid == i64::from(entry.oid) { "" } else { "[]" })
}
