//! Converts the values of a `Bind` to the parameters of a query (docs/reference/sql.md#parameters).

use bytes::Buf as _;
use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use streamcast_query::postgres::{PgScalar, PgType};

use crate::values::{EPOCH_DAYS, EPOCH_US, read_numeric, write_date, write_time, write_timestamp};

/// Returns `value` with its type, if it has one.
pub(crate) fn typed(data_type: Option<PgType>, value: Value) -> Value {
    match data_type {
        Some(data_type) => json!({"type": data_type.name(), "value": value}),
        None => value,
    }
}

/// # Errors
/// The reason why `bytes` are not a value of the type.
pub(crate) fn decode_parameter(
    bytes: Option<&[u8]>,
    data_type: Option<PgType>,
    is_binary: bool,
) -> Result<Value, String> {
    let Some(bytes) = bytes else { return Ok(typed(data_type, Value::Null)) };
    let PgType { scalar, is_array } = data_type.unwrap_or(PgScalar::Text.into());
    let value = match (is_binary, is_array) {
        (true, true) => read_array(bytes, scalar),
        (true, false) => read_scalar(bytes, scalar).map(Value::from),
        (false, true) => str::from_utf8(bytes).ok().and_then(parse_array),
        (false, false) => str::from_utf8(bytes).ok().map(Value::from),
    };
    let invalid =
        || format!("not a valid {}; arrays have one dimension, and text is UTF-8", PgType { scalar, is_array }.name());
    Ok(typed(data_type, value.ok_or_else(invalid)?))
}

/// Returns the text of a value in binary form.
fn read_scalar(bytes: &[u8], scalar: PgScalar) -> Option<String> {
    let long = || bytes.try_into().ok().map(i64::from_be_bytes);
    let int = || bytes.try_into().ok().map(i32::from_be_bytes);
    let mut text = Vec::new();
    match scalar {
        PgScalar::Bool => return Some((*bytes.first()? != 0).to_string()),
        PgScalar::Int2 => return Some(i16::from_be_bytes(bytes.try_into().ok()?).to_string()),
        PgScalar::Int4 => return Some(int()?.to_string()),
        PgScalar::Int8 => return Some(long()?.to_string()),
        PgScalar::Float4 => return Some(format!("{:?}", f32::from_be_bytes(bytes.try_into().ok()?))),
        PgScalar::Float8 => return Some(format!("{:?}", f64::from_be_bytes(bytes.try_into().ok()?))),
        PgScalar::Numeric => return read_numeric(bytes),
        PgScalar::Bytea => return Some(format!("\\x{}", HEXLOWER.encode(bytes))),
        PgScalar::Interval => {
            let mut rest = bytes;
            let (microseconds, days, months) =
                (rest.try_get_i64().ok()?, rest.try_get_i32().ok()?, rest.try_get_i32().ok()?);
            return Some(format!("{months} months {days} days {microseconds} microseconds"));
        }
        PgScalar::Text => text.extend_from_slice(bytes),
        PgScalar::Jsonb => text.extend_from_slice(bytes.strip_prefix(&[1])?),
        PgScalar::Date => write_date(int()?.saturating_add(EPOCH_DAYS), &mut text),
        PgScalar::Time => write_time(long()?.try_into().ok()?, &mut text),
        PgScalar::Timestamp | PgScalar::Timestamptz => {
            write_timestamp(long()?.saturating_add(EPOCH_US), false, &mut text)
        }
    }
    String::from_utf8(text).ok()
}

fn read_array(mut bytes: &[u8], scalar: PgScalar) -> Option<Value> {
    let mut word = || bytes.try_get_i32().ok();
    let count = match [word()?, word()?, word()?] {
        [0, ..] => 0,
        [1, ..] => [word()?, word()?][0],
        _ => return None,
    };
    let items = (0..count).map(|_| match usize::try_from(bytes.try_get_i32().ok()?) {
        Ok(length) => read_scalar(bytes.split_off(..length)?, scalar).map(Value::from),
        Err(_) => Some(Value::Null),
    });
    items.collect()
}

/// Parses text such as `{a,"b c",NULL}`.
fn parse_array(text: &str) -> Option<Value> {
    let mut rest = text.trim().strip_prefix('{')?.strip_suffix('}')?.trim();
    let mut items = Vec::new();
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix('"') {
            let mut item = String::new();
            let mut characters = quoted.chars();
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => item.push(characters.next()?),
                    other => item.push(other),
                }
            }
            items.push(Value::from(item));
            rest = characters.as_str().trim_start();
        } else {
            let (item, after) = rest.split_at(rest.find([',', '{', '"', '\\']).unwrap_or(rest.len()));
            let item = item.trim_end();
            items.push(if item.eq_ignore_ascii_case("null") { Value::Null } else { item.into() });
            rest = after;
        }
        if !rest.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
    }
    Some(Value::Array(items))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn arrays_in_text_have_one_dimension() {
        assert_eq!(parse_array(r#" {a b , "c,\"d\\" ,null,"NULL"} "#), Some(json!(["a b", "c,\"d\\", null, "NULL"])));
        assert_eq!(parse_array("{}"), Some(json!([])));
        for invalid in ["{{1},{2}}", "{\"a}", "a", "{\"a\"b}"] {
            assert_eq!(parse_array(invalid), None, "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_to_a_bounded_value_or_refused(
            bytes in prop::collection::vec(prop::sample::select(&b"\0\0\0\x01\x02\x08\x7f\xff{}\",\\"[..]), 0..40),
            is_binary: bool,
        ) {
            for data_type in (0..4000).filter_map(PgType::from_oid) {
                let value = decode_parameter(Some(&bytes), Some(data_type), is_binary);
                prop_assert!(value.map_or(0, |value| value.to_string().len()) < 2000);
            }
        }
    }
}
