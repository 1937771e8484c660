//! Converts Python objects to the JSON of rows, in the form that their schema declares.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};
use streamcast_proto::json::{push_f64, push_i64, push_string};
use streamcast_proto::{Column, ColumnDataType, Schema, parse_timestamp_nanos};

use crate::errors::rejected;

/// Bounds the recursion, also on a value that contains itself.
const MAX_DEPTH: usize = 128;

/// Encodes a row, which must be a `dict`.
pub(crate) fn row_json(row: &Bound<'_, PyAny>, schema: Option<&Schema>) -> PyResult<String> {
    let Ok(row) = row.cast::<PyDict>() else {
        return Err(rejected(format_args!("a row must be a dict, not {}", row.get_type().name()?)));
    };
    let mut json = Vec::with_capacity(128);
    push_object(&mut json, row, (schema.map_or(&[], Schema::columns), None), MAX_DEPTH)?;
    String::from_utf8(json).map_err(rejected)
}

/// Appends an object whose members have the types of `fields`, or else `other`.
fn push_object(
    out: &mut Vec<u8>,
    object: &Bound<'_, PyDict>,
    (fields, other): (&[Column], Option<&ColumnDataType>),
    depth: usize,
) -> PyResult<()> {
    out.push(b'{');
    for (position, (key, value)) in object.iter().enumerate() {
        let name =
            key.cast::<PyString>().map_err(|_| rejected(format_args!("the key {key} is not a string")))?.to_str()?;
        out.extend((position > 0).then_some(b','));
        push_string(out, name);
        out.push(b':');
        let field = fields.get(position).into_iter().chain(fields).find(|field| field.name == name);
        push_value(out, &value, (name, field.map(|field| &field.kind).or(other)), depth)?;
    }
    out.push(b'}');
    Ok(())
}

fn push_value(
    out: &mut Vec<u8>,
    value: &Bound<'_, PyAny>,
    (name, kind): (&str, Option<&ColumnDataType>),
    depth: usize,
) -> PyResult<()> {
    let depth = depth.checked_sub(1).ok_or_else(|| rejected(format_args!("{name} is nested too deeply")))?;
    let (fields, element) = match kind {
        Some(ColumnDataType::Struct(fields)) => (fields.as_slice(), None),
        Some(ColumnDataType::List(element) | ColumnDataType::Map(element)) => (&[][..], Some(&element.kind)),
        _ => (&[][..], None),
    };
    if let Ok(text) = value.cast::<PyString>() {
        push_string(out, text.to_str()?);
    } else if let Ok(number) = value.cast::<PyFloat>() {
        match number.value() {
            number if number.is_finite() => push_f64(out, number),
            // As in a DataFrame, NaN is a missing value.
            number if number.is_nan() => out.extend_from_slice(b"null"),
            _ => return Err(rejected(format_args!("{name} is infinite"))),
        }
    } else if let Ok(flag) = value.cast::<PyBool>() {
        out.extend_from_slice(if flag.is_true() { b"true" } else { b"false" });
    } else if value.is_instance_of::<PyInt>() {
        match value.extract() {
            Ok(integer) => push_i64(out, integer),
            Err(_) => out.extend_from_slice(value.str()?.to_str()?.as_bytes()),
        }
    } else if value.is_none() {
        out.extend_from_slice(b"null");
    } else if let Ok(object) = value.cast::<PyDict>() {
        push_object(out, object, (fields, element), depth)?;
    } else if value.is_instance_of::<PyList>() || value.is_instance_of::<PyTuple>() {
        out.push(b'[');
        for (position, item) in value.try_iter()?.enumerate() {
            out.extend((position > 0).then_some(b','));
            push_value(out, &item?, (name, element), depth)?;
        }
        out.push(b']');
    } else if let (Ok(bytes), Some(ColumnDataType::Binary { encoding, .. })) = (value.cast::<PyBytes>(), kind) {
        out.push(b'"');
        encoding.encode(bytes.as_bytes(), out);
        out.push(b'"');
    } else {
        push_other(out, value, (name, kind), depth)?;
    }
    Ok(())
}

/// Appends a decimal, a time, or a value of NumPy or pandas. Their types are named, because those need not be installed.
fn push_other(
    out: &mut Vec<u8>,
    value: &Bound<'_, PyAny>,
    (name, kind): (&str, Option<&ColumnDataType>),
    depth: usize,
) -> PyResult<()> {
    let class = value.get_type().name()?;
    let text = || PyResult::Ok(value.str()?.to_string());
    match class.to_str()? {
        "NAType" | "NaTType" => out.extend_from_slice(b"null"),
        "Decimal" if !value.call_method0("is_finite")?.is_truthy()? => {
            return Err(rejected(format_args!("{name} is not finite")));
        }
        "Decimal" if matches!(kind, None | Some(ColumnDataType::Float32 | ColumnDataType::Float64)) => {
            out.extend(text()?.bytes())
        }
        "Decimal" => push_string(out, value.call_method1("__format__", ("f",))?.str()?.to_str()?),
        "UUID" => push_string(out, &text()?),
        "datetime64" if text()? == "NaT" => out.extend_from_slice(b"null"),
        "datetime64" => push_time(out, text()?, (name, kind))?,
        _ if value.hasattr("isoformat")? => push_time(out, value.call_method0("isoformat")?.extract()?, (name, kind))?,
        _ if value.hasattr("tolist")? => push_value(out, &value.call_method0("tolist")?, (name, kind), depth)?,
        class => return Err(rejected(format_args!("{name} has the type {class}, which its column cannot store"))),
    }
    Ok(())
}

/// Appends a date or a time, given in ISO 8601. As in a DataFrame, a time without a zone is UTC.
fn push_time(out: &mut Vec<u8>, mut text: String, (name, kind): (&str, Option<&ColumnDataType>)) -> PyResult<()> {
    if text.split_once('T').is_some_and(|(_, time)| !time.contains(['+', '-', 'Z'])) {
        text.push('Z');
    }
    let Some(ColumnDataType::EpochTime(unit)) = kind else {
        push_string(out, &text);
        return Ok(());
    };
    let (nanos, unit_nanos) =
        (parse_timestamp_nanos(text.as_bytes()).ok(), 1_000_000_000 / i128::from(unit.per_second()));
    let units = nanos.filter(|nanos| nanos % unit_nanos == 0).and_then(|nanos| i64::try_from(nanos / unit_nanos).ok());
    push_i64(out, units.ok_or_else(|| rejected(format_args!("{name} cannot store {text} exactly")))?);
    Ok(())
}
