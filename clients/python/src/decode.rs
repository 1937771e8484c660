//! Converts rows from JSON to Python objects, with the types that their schema declares.

use jiter::{Jiter, Peek};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyInt, PyList, PyString};
use serde_json::Value;
use streamcast_proto::{BinaryTextEncoding, Column, ColumnDataType, Schema};

use crate::errors::undecodable;

/// The broker stores no deeper row.
const MAX_DEPTH: usize = 512;

/// Compiles the schema of a greeting.
pub(crate) fn compile_schema(schema: Option<&Value>) -> PyResult<Option<Schema>> {
    schema.map(Schema::compile_types).transpose().map_err(undecodable)
}

/// The conversion of one value. A value of another JSON type, as an earlier log may have, is converted as it is.
pub(crate) enum Decoder {
    Plain,
    Float,
    /// A Python function that takes the value's text.
    Parsed(Py<PyAny>),
    Binary(BinaryTextEncoding),
    /// The name of each field, as text and as an interned key.
    Struct(Vec<(String, Py<PyString>, Decoder)>),
    /// The items of a list, or the values of a map.
    Elements(Box<Decoder>),
}

/// Converts JSON that has no schema.
pub(crate) fn plain<'py>(py: Python<'py>, json: &str) -> PyResult<Bound<'py, PyAny>> {
    Decoder::Plain.decode(py, json)
}

impl Decoder {
    pub(crate) fn for_rows(py: Python<'_>, schema: Option<&Value>) -> PyResult<Self> {
        compile_schema(schema)?.map_or(Ok(Self::Plain), |schema| Self::for_columns(py, schema.columns()))
    }

    fn for_columns(py: Python<'_>, columns: &[Column]) -> PyResult<Self> {
        let field =
            |it: &Column| Ok((it.name.clone(), PyString::intern(py, &it.name).unbind(), Self::new(py, &it.kind)?));
        columns.iter().map(field).collect::<PyResult<_>>().map(Self::Struct)
    }

    fn new(py: Python<'_>, kind: &ColumnDataType) -> PyResult<Self> {
        let from_iso = |class| PyResult::Ok(py.import("datetime")?.getattr(class)?.getattr("fromisoformat")?.unbind());
        Ok(match kind {
            ColumnDataType::Float32 | ColumnDataType::Float64 => Self::Float,
            ColumnDataType::Timestamp => Self::Parsed(from_iso("datetime")?),
            ColumnDataType::Date => Self::Parsed(from_iso("date")?),
            ColumnDataType::Decimal { .. } => Self::Parsed(py.import("decimal")?.getattr("Decimal")?.unbind()),
            ColumnDataType::Binary { encoding, .. } => Self::Binary(*encoding),
            ColumnDataType::Struct(fields) => Self::for_columns(py, fields.as_slice())?,
            ColumnDataType::List(element) | ColumnDataType::Map(element) => {
                Self::Elements(Box::new(Self::new(py, &element.kind)?))
            }
            _ => Self::Plain,
        })
    }

    pub(crate) fn decode<'py>(&self, py: Python<'py>, json: &str) -> PyResult<Bound<'py, PyAny>> {
        let mut parser = Jiter::new(json.as_bytes());
        let peek = parser.peek().map_err(undecodable)?;
        self.value(py, &mut parser, peek, MAX_DEPTH)
    }

    fn value<'py>(
        &self,
        py: Python<'py>,
        parser: &mut Jiter<'_>,
        peek: Peek,
        depth: usize,
    ) -> PyResult<Bound<'py, PyAny>> {
        let depth = depth.checked_sub(1).ok_or_else(|| undecodable("a row is nested too deeply"))?;
        let element = if let Self::Elements(element) = self { element } else { &Self::Plain };
        match peek {
            Peek::Null => parser.known_null().map(|()| py.None().into_bound(py)).map_err(undecodable),
            Peek::True | Peek::False => parser.known_bool(peek).map_err(undecodable)?.into_bound_py_any(py),
            Peek::String => Ok(self.string(py, parser.known_str().map_err(undecodable)?)),
            Peek::Array => {
                let (list, mut next) = (PyList::empty(py), parser.known_array().map_err(undecodable)?);
                while let Some(peek) = next {
                    list.append(element.value(py, parser, peek, depth)?)?;
                    next = parser.array_step().map_err(undecodable)?;
                }
                Ok(list.into_any())
            }
            Peek::Object => {
                let (dict, fields) = (PyDict::new(py), if let Self::Struct(fields) = self { &fields[..] } else { &[] });
                let (mut next, mut position) = (parser.known_object().map_err(undecodable)?, 0);
                while let Some(name) = next {
                    // The fields of a row from the current log are in the order of the schema.
                    let field = fields.get(position).into_iter().chain(fields).find(|(known, ..)| known == name);
                    let (key, decoder) = match field {
                        Some((_, key, decoder)) => (key.bind(py).clone(), decoder),
                        None => (PyString::new(py, name), element),
                    };
                    let peek = parser.peek().map_err(undecodable)?;
                    dict.set_item(key, decoder.value(py, parser, peek, depth)?)?;
                    (next, position) = (parser.next_key().map_err(undecodable)?, position + 1);
                }
                Ok(dict.into_any())
            }
            _ if matches!(self, Self::Float) => parser.known_float(peek).map_err(undecodable)?.into_bound_py_any(py),
            _ => number(py, parser.known_number_bytes(peek).map_err(undecodable)?),
        }
    }

    fn string<'py>(&self, py: Python<'py>, text: &str) -> Bound<'py, PyAny> {
        let mut bytes = Vec::new();
        if let Self::Binary(encoding) = self
            && encoding.decode(text, &mut bytes).is_some()
        {
            return PyBytes::new(py, &bytes).into_any();
        }
        let text = PyString::new(py, text).into_any();
        let parsed = if let Self::Parsed(parse) = self { parse.bind(py).call1((&text,)).ok() } else { None };
        parsed.unwrap_or(text)
    }
}

fn number<'py>(py: Python<'py>, text: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    let text = str::from_utf8(text).map_err(undecodable)?;
    match text.parse::<i64>() {
        Ok(integer) => integer.into_bound_py_any(py),
        Err(_) if text.contains(['.', 'e', 'E']) => text.parse::<f64>().map_err(undecodable)?.into_bound_py_any(py),
        Err(_) => py.get_type::<PyInt>().call1((text,)),
    }
}
