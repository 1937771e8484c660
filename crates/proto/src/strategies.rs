//! Proptest strategies that generate schemas, rows and JSON values.

use proptest::prelude::*;

use crate::json::JsonValue;
use crate::schema::Schema;

/// Names used for generated columns, struct fields and map keys.
const NAMES: [&str; 6] = ["a", "b", "cc", "\u{e9}", "q\"", ""];

/// One decimal format for each Parquet physical type: INT32, INT64 and FIXED_LEN_BYTE_ARRAY.
const DECIMAL_FORMATS: [&str; 3] =
    [r#","format":"decimal(4,4)""#, r#","format":"decimal(18,0)""#, r#","format":"decimal(38,9)""#];

/// Generates the JSON Schema definition of one value, nullable or not.
fn spec() -> impl Strategy<Value = String> {
    let scalar = prop_oneof![
        Just(("boolean", "")),
        Just(("integer", "")),
        Just(("integer", ",\"format\":\"int32\"")),
        Just(("number", "")),
        Just(("number", ",\"format\":\"float\"")),
        Just(("string", "")),
        Just(("string", ",\"format\":\"date-time\"")),
        Just(("string", ",\"format\":\"date\"")),
        proptest::sample::select(&DECIMAL_FORMATS[..]).prop_map(|format| ("string", format)),
        Just(("integer", ",\"format\":\"epoch-ms\"")),
        Just(("string", ",\"contentEncoding\":\"base16\"")),
        Just(("string", ",\"contentEncoding\":\"base64\",\"format\":\"bytes2\"")),
    ];
    let leaf = (scalar, any::<bool>()).prop_map(|((type_name, more), nullable)| typed(type_name, more, nullable));
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            (inner.clone(), any::<bool>()).prop_map(|(items, nullable)| typed(
                "array",
                &format!(",\"items\":{items}"),
                nullable
            )),
            (inner.clone(), any::<bool>()).prop_map(|(values, nullable)| typed(
                "object",
                &format!(",\"additionalProperties\":{values}"),
                nullable
            )),
            (properties(inner), any::<bool>()).prop_map(|(members, nullable)| typed(
                "object",
                &format!(",{members}"),
                nullable
            )),
        ]
    })
}

fn typed(type_name: &str, more: &str, nullable: bool) -> String {
    if nullable {
        format!("{{\"type\":[\"{type_name}\",\"null\"]{more}}}")
    } else {
        format!("{{\"type\":\"{type_name}\"{more}}}")
    }
}

/// Generates the `"properties":{…},"required":[…]` part of a random JSON Schema object for property tests.
fn properties(inner: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    (proptest::sample::subsequence(&NAMES[..], 1..4), proptest::collection::vec(inner, 4)).prop_map(|(names, specs)| {
        let quoted: Vec<String> = names.iter().map(|name| JsonValue::String((*name).to_owned()).to_text()).collect();
        let members: Vec<String> = quoted.iter().zip(&specs).map(|(name, spec)| format!("{name}:{spec}")).collect();
        let required: Vec<&str> = quoted
            .iter()
            .zip(&specs)
            .filter(|(_, spec)| !spec.contains("\"null\"]") || !spec.starts_with("{\"type\":["))
            .map(|(name, _)| name.as_str())
            .collect();
        format!("\"properties\":{{{}}},\"required\":[{}]", members.join(","), required.join(","))
    })
}

/// Generates a compiled schema with up to three columns, possibly nested.
#[expect(clippy::unwrap_used, reason = "test support; the generated schema is valid")]
pub fn arb_schema() -> impl Strategy<Value = Schema> {
    properties(spec()).prop_map(|members| Schema::compile_text(&format!("{{{members}}}"), false).unwrap())
}

/// JSON literals at type boundaries: null, booleans and extreme numbers, some in several spellings.
pub const BOUNDARY_SCALARS: [&str; 31] = [
    "null",
    "true",
    "false",
    "0",
    "1",
    "-0",
    "-1",
    "2147483647",
    "2147483648",
    "-2147483648",
    "16777216",
    "16777217",
    "9007199254740992",
    "9007199254740993",
    "9223372036854775807",
    "9223372036854775808",
    "-9223372036854775808",
    "18446744073709551616",
    "1e400",
    "0.0",
    "-0.0",
    "1.0",
    "0.1",
    "1e3",
    "3.4028235e38",
    "3.4028236e38",
    "1e-50",
    "9007199254740992.0",
    "1e22",
    "1e23",
    "100000000000000000000000",
];

/// Generates JSON scalars, biased towards type boundaries.
pub fn arb_scalar() -> impl Strategy<Value = String> {
    prop_oneof![
        3 => proptest::sample::select(&BOUNDARY_SCALARS[..]).prop_map(str::to_owned),
        2 => string(),
        1 => any::<f64>().prop_filter("finite", |value| value.is_finite()).prop_map(|value| format!("{value:?}")),
        1 => any::<i64>().prop_map(|value| value.to_string()),
    ]
}

/// Generates JSON string literals with and without escapes.
fn string() -> impl Strategy<Value = String> {
    const FIXED: [&str; 13] = [
        "\"\"",
        "\"01ff\"",
        "\"01 FF\"",
        "\"AQI=\"",
        "\"AQJ=\"",
        "\"zz\"",
        "\"\\u00e9\"",
        "\"\u{e9}\"",
        "\"a\\\"b\"",
        "\"\\ud83d\\ude00\"",
        "\"\\ud83d\"",
        "\"\\u0000\"",
        "\"1\"",
    ];
    prop_oneof![proptest::sample::select(&FIXED[..]).prop_map(str::to_owned), "\"[a-z ,:{}]{0,20}\""]
}

/// Generates JSON values of any type, nested up to three levels.
pub fn arb_value() -> impl Strategy<Value = String> {
    arb_scalar().prop_recursive(3, 16, 4, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(|items| format!("[{}]", items.join(","))),
            object(inner),
        ]
    })
}

/// Generates JSON objects, some with duplicate keys.
fn object(inner: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    proptest::collection::vec((proptest::sample::select(&NAMES[..]), inner), 0..5).prop_map(|entries| {
        let members: Vec<String> = entries
            .iter()
            .map(|(key, value)| format!("{}:{value}", JsonValue::String((*key).to_owned()).to_text()))
            .collect();
        format!("{{{}}}", members.join(","))
    })
}

/// Generates arbitrary JSON objects, unrelated to any schema.
pub fn arb_row() -> impl Strategy<Value = String> {
    object(arb_value())
}

/// Generates rows that usually match `schema`. Members are in declaration order unless `shuffled` is set.
pub fn arb_row_for(schema: &Schema, shuffled: bool) -> BoxedStrategy<String> {
    use crate::schema::{BinaryTextEncoding, Column, ColumnDataType};
    fn mostly_valid(kind: &ColumnDataType, nullable: bool, shuffled: bool) -> BoxedStrategy<String> {
        let usual = match kind {
            ColumnDataType::Bool => prop_oneof![Just("true"), Just("false"), Just("1")].prop_map(str::to_owned).boxed(),
            ColumnDataType::Int32 => any::<i32>().prop_map(|value| value.to_string()).boxed(),
            ColumnDataType::Int64 => any::<i64>().prop_map(|value| value.to_string()).boxed(),
            ColumnDataType::Float32 => (-1e30f32..1e30).prop_map(|value| format!("{value:?}")).boxed(),
            ColumnDataType::Float64 => (-1e300..1e300).prop_map(|value| format!("{value:?}")).boxed(),
            ColumnDataType::String => string().boxed(),
            ColumnDataType::Timestamp => {
                r#""[1-8][0-9]{3}-0[1-9]-[12][1-8][T ][01][0-9]:[0-5]7:[0-5]9(\.[0-9]{3}|\.[0-9]{6})?(Z|[+-]0[0-9]:30)""#
                    .boxed()
            }
            ColumnDataType::Date => r#""[1-9][0-9]{3}-0[1-9]-[012][1-8]""#.boxed(),
            &ColumnDataType::Decimal { precision, scale } => {
                let limit = 10_i128.pow(precision.into());
                (1 - limit..limit, 0..u32::from(precision))
                    .prop_map(move |(unscaled, dropped)| format!("\"{}e-{scale}\"", unscaled / 10_i128.pow(dropped)))
                    .boxed()
            }
            ColumnDataType::EpochTime(unit) => unit.range().prop_map(|value| value.to_string()).boxed(),
            ColumnDataType::Binary { encoding: BinaryTextEncoding::Base16, .. } => Just("\"01ff\"".to_owned()).boxed(),
            ColumnDataType::Binary { .. } => Just("\"AQI=\"".to_owned()).boxed(),
            ColumnDataType::Struct(fields) => members(fields.as_slice(), shuffled),
            ColumnDataType::Map(values) => object(mostly_valid(&values.kind, values.nullable, shuffled)).boxed(),
            ColumnDataType::List(items) => {
                proptest::collection::vec(mostly_valid(&items.kind, items.nullable, shuffled), 0..3)
                    .prop_map(|items| format!("[{}]", items.join(",")))
                    .boxed()
            }
        };
        let null = if nullable { 2 } else { 0 };
        prop_oneof![12 => usual, null => Just("null".to_owned()), 1 => arb_scalar()].boxed()
    }
    fn members(columns: &[Column], shuffled: bool) -> BoxedStrategy<String> {
        columns
            .iter()
            .map(|column| {
                let name = JsonValue::String(column.name.clone()).to_text();
                let omitted = u32::from(column.nullable);
                prop_oneof![
                    9 => mostly_valid(&column.kind, column.nullable, shuffled).prop_map(move |value| Some(format!("{name}:{value}"))),
                    omitted => Just(None),
                ]
            })
            .collect::<Vec<_>>()
            .prop_flat_map(move |members| {
                let present: Vec<String> = members.into_iter().flatten().collect();
                if shuffled { Just(present).prop_shuffle().boxed() } else { Just(present).boxed() }
            })
            .prop_map(|members| format!("{{{}}}", members.join(",")))
            .boxed()
    }
    members(schema.columns(), shuffled)
}
