//! The operators `->` and `->>`, and the functions that read a value from JSON text.
//!
//! Each function takes the text and a path of member names and array positions. The result is null if the path leads
//! nowhere, or to a value of another type.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryArray, BooleanArray, Float64Array, Int64Array, ListBuilder,
    StringBuilder, StringViewArray, StringViewBuilder,
};
use arrow::datatypes::{DataType, Field, FieldRef, Int64Type};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ExprSchema as _, exec_err, plan_err};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility, cast,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use jiter::{Jiter, Peek};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum JsonResult {
    /// The value as JSON: `->`.
    Json,
    /// A string without its quotes, or another value as JSON: `->>`.
    Text,
    String,
    Integer,
    Float,
    Boolean,
    /// Whether the value exists.
    Presence,
    /// The number of members or items.
    Length,
    /// The items of an array, each as JSON.
    Items,
    SortKey,
}

/// The key in the metadata of a field that marks it as the result of `->`.
const JSON_MARK: &str = "json";

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    use JsonResult::{Boolean, Float, Integer, Items, Json, Length, Presence, String, Text};
    for result in [Json, Text, String, Integer, Float, Boolean, Presence, Length, Items] {
        state.register_udf(function(result))?;
    }
    state.register_expr_planner(Arc::new(JsonOperators))
}

fn function(result: JsonResult) -> Arc<ScalarUDF> {
    Arc::new(JsonFunction { result, signature: Signature::user_defined(Volatility::Immutable) }.into())
}

fn json_result(expr: &Expr) -> Option<JsonResult> {
    let Expr::ScalarFunction(call) = expr else { return None };
    Some(call.func.inner().downcast_ref::<JsonFunction>()?.result)
}

/// Whether an expression is the result of `->`, directly or as the column of a subquery.
pub(in crate::sql) fn is_json(expr: &Expr, schema: &DFSchema) -> bool {
    match expr {
        Expr::Column(column) => schema.field_from_column(column).is_ok_and(|it| it.metadata().contains_key(JSON_MARK)),
        Expr::OuterReferenceColumn(field, _) => field.metadata().contains_key(JSON_MARK),
        Expr::ScalarSubquery(query) => query.subquery.schema().field(0).metadata().contains_key(JSON_MARK),
        _ => json_result(expr) == Some(JsonResult::Json),
    }
}

/// Returns a key by which JSON numbers sort by their value, and before all other JSON values.
pub(in crate::sql) fn json_sort_key(json: Expr) -> Expr {
    function(JsonResult::SortKey).call(vec![json])
}

/// Replaces an operand that is the result of `->` with its value, which is the result of `->>`. A JSON
/// function reads the whole path at once.
pub(in crate::sql) fn unquote_json_operands(mut expr: Expr, schema: &DFSchema) -> Result<Expr> {
    let mut is_document = json_result(&expr).is_some();
    if is_document
        && let Expr::ScalarFunction(call) = &mut expr
        && call.args.first().and_then(json_result) == Some(JsonResult::Json)
        && let Expr::ScalarFunction(inner) = call.args.remove(0)
    {
        call.args.splice(..0, inner.args);
    }
    if matches!(expr, Expr::Alias(_)) {
        return Ok(expr);
    }
    let unquoted = expr.map_children(|operand| {
        Ok(Transformed::yes(match operand {
            _ if std::mem::take(&mut is_document) || !is_json(&operand, schema) => operand,
            Expr::ScalarFunction(call) => function(JsonResult::Text).call(call.args),
            _ => function(JsonResult::Text).call(vec![operand]),
        }))
    })?;
    Ok(unquoted.data)
}

#[derive(Debug)]
struct JsonOperators;

impl ExprPlanner for JsonOperators {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let result = match expr.op {
            BinaryOperator::Arrow => JsonResult::Json,
            BinaryOperator::LongArrow => JsonResult::Text,
            BinaryOperator::Eq | BinaryOperator::NotEq => {
                // The planner would refuse to compare text with a boolean.
                let types = [&expr.left, &expr.right].map(|operand| operand.get_type(schema).unwrap_or(DataType::Null));
                let text = match &types {
                    [text, DataType::Boolean] if text.is_string() => &mut expr.left,
                    [DataType::Boolean, text] if text.is_string() => &mut expr.right,
                    _ => return Ok(PlannerResult::Original(expr)),
                };
                *text = cast(std::mem::take(text), DataType::Boolean);
                return Ok(PlannerResult::Original(expr));
            }
            _ => return Ok(PlannerResult::Original(expr)),
        };
        Ok(PlannerResult::Planned(function(result).call(vec![expr.left, expr.right])))
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct JsonFunction {
    result: JsonResult,
    signature: Signature,
}

impl ScalarUDFImpl for JsonFunction {
    fn name(&self) -> &str {
        match self.result {
            JsonResult::Json => "json_get",
            JsonResult::Text => "json_as_text",
            JsonResult::String => "json_get_str",
            JsonResult::Integer => "json_get_int",
            JsonResult::Float => "json_get_float",
            JsonResult::Boolean => "json_get_bool",
            JsonResult::Presence => "json_contains",
            JsonResult::Length => "json_length",
            JsonResult::Items => "json_items",
            JsonResult::SortKey => "json_sort_key",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        if types.is_empty() {
            return plan_err!("expected JSON text");
        }
        let coerce = |(index, data_type): (usize, &DataType)| match data_type {
            text if text.is_string() || text.is_null() => Ok(DataType::Utf8View),
            position if position.is_integer() && index > 0 => Ok(DataType::Int64),
            _ => plan_err!("expected JSON text, followed by member names and array positions"),
        };
        types.iter().enumerate().map(coerce).collect()
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(match self.result {
            JsonResult::Json | JsonResult::Text | JsonResult::String => DataType::Utf8View,
            JsonResult::Integer | JsonResult::Length => DataType::Int64,
            JsonResult::Float => DataType::Float64,
            JsonResult::Boolean | JsonResult::Presence => DataType::Boolean,
            JsonResult::SortKey => DataType::Binary,
            JsonResult::Items => DataType::new_list(DataType::Utf8, true),
        })
    }

    fn return_field_from_args(&self, _: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let mark = (self.result == JsonResult::Json).then(|| (JSON_MARK.to_owned(), String::new()));
        let field = Field::new(self.name(), self.return_type(&[])?, true);
        Ok(Arc::new(field.with_metadata(mark.into_iter().collect::<HashMap<_, _>>())))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arrays = ColumnarValue::values_to_arrays(&call.args)?;
        let documents = arrays[0].as_string_view();
        let path: Vec<PathColumn<'_>> = arrays[1..].iter().map(PathColumn::new).collect();
        let values = documents.iter().enumerate().map(|(row, document)| find(document?, &path, row));
        let result: ArrayRef = match self.result {
            JsonResult::Json => Arc::new(values.collect::<StringViewArray>()),
            JsonResult::Text => strings(values.map(|value| text(value?))),
            JsonResult::String => strings(values.map(|value| text(value.filter(|json| json.starts_with('"'))?))),
            JsonResult::Integer => Arc::new(values.map(integer).collect::<Result<Int64Array>>()?),
            JsonResult::Float => Arc::new(values.map(|value| text(value?)?.parse().ok()).collect::<Float64Array>()),
            JsonResult::Boolean => Arc::new(values.map(|value| text(value?)?.parse().ok()).collect::<BooleanArray>()),
            JsonResult::Length => Arc::new(values.map(|value| length(value?)).collect::<Int64Array>()),
            JsonResult::SortKey => Arc::new(values.map(|value| sort_key(value?)).collect::<BinaryArray>()),
            JsonResult::Items => {
                let mut lists = ListBuilder::new(StringBuilder::new());
                lists.extend(values.map(|value| items(value?)));
                Arc::new(lists.finish())
            }
            JsonResult::Presence => {
                Arc::new(BooleanArray::new(values.map(|value| value.is_some()).collect(), documents.nulls().cloned()))
            }
        };
        match result.len() == call.number_rows {
            true => Ok(ColumnarValue::Array(result)),
            false => datafusion::common::ScalarValue::try_from_array(&result, 0).map(ColumnarValue::Scalar),
        }
    }
}

/// One step of the path, for each row.
enum PathColumn<'a> {
    Names(&'a StringViewArray),
    /// Positions start at 0. Negative ones count from the end.
    Positions(&'a Int64Array),
}

impl<'a> PathColumn<'a> {
    fn new(array: &'a ArrayRef) -> Self {
        array.as_string_view_opt().map_or_else(|| Self::Positions(array.as_primitive::<Int64Type>()), Self::Names)
    }
}

/// Returns the JSON text of the value at the path of `row`.
fn find<'a>(document: &'a str, path: &[PathColumn<'_>], row: usize) -> Option<&'a str> {
    let mut parser = Jiter::new(document.as_bytes());
    for step in path {
        match (step, parser.peek().ok()?) {
            (PathColumn::Names(names), Peek::Object) if names.is_valid(row) => {
                let name = names.value(row);
                let mut is_found = parser.known_object().ok()?? == name;
                while !is_found {
                    parser.next_skip().ok()?;
                    is_found = parser.next_key().ok()?? == name;
                }
            }
            (PathColumn::Positions(positions), Peek::Array) if positions.is_valid(row) => {
                let mut position = positions.value(row);
                if position < 0 {
                    position += length(&document[parser.current_index()..])?;
                }
                parser.known_array().ok()??;
                for _ in 0..usize::try_from(position).ok()? {
                    parser.next_skip().ok()?;
                    parser.array_step().ok()??;
                }
            }
            _ => return None,
        }
    }
    let peek = parser.peek().ok()?;
    let start = parser.current_index();
    parser.known_skip(peek).ok()?;
    document.get(start..parser.current_index())
}

/// Returns the number of members or items of the value that `json` starts with.
fn length(json: &str) -> Option<i64> {
    let mut parser = Jiter::new(json.as_bytes());
    let is_object = json.starts_with('{');
    let mut has_more =
        if is_object { parser.next_object().ok()?.is_some() } else { parser.next_array().ok()?.is_some() };
    let mut count = 0;
    while has_more {
        parser.next_skip().ok()?;
        count += 1;
        has_more = if is_object { parser.next_key().ok()?.is_some() } else { parser.array_step().ok()?.is_some() };
    }
    Some(count)
}

fn items(json: &str) -> Option<Vec<Option<&str>>> {
    let mut parser = Jiter::new(json.as_bytes());
    let (mut items, mut next) = (Vec::new(), parser.next_array().ok()?);
    while let Some(peek) = next {
        let start = parser.current_index();
        parser.known_skip(peek).ok()?;
        items.push(json.get(start..parser.current_index()));
        next = parser.array_step().ok()?;
    }
    Some(items)
}

fn text(json: &str) -> Option<Cow<'_, str>> {
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(escaped) if escaped.contains('\\') => Some(Jiter::new(json.as_bytes()).next_str().ok()?.to_owned().into()),
        Some(plain) => Some(plain.into()),
        None => (json != "null").then_some(json.into()),
    }
}

fn sort_key(json: &str) -> Option<Vec<u8>> {
    let Ok(number) = json.parse::<f64>() else { return Some([&[1], text(json)?.as_bytes()].concat()) };
    let bits = (number + 0.0).to_bits();
    let sortable = if number < 0.0 { !bits } else { bits | 1 << 63 };
    // Several large integers share one double.
    let excess = json.parse::<i128>().map_or(0, |integer| integer - number as i128);
    Some([&[0][..], &sortable.to_be_bytes(), &(excess ^ i128::MIN).to_be_bytes()].concat())
}

fn strings<'a>(values: impl Iterator<Item = Option<Cow<'a, str>>>) -> ArrayRef {
    let mut builder = StringViewBuilder::with_capacity(values.size_hint().0);
    builder.extend(values);
    Arc::new(builder.finish())
}

/// Reads a whole number, however it is written. One that is too large is an error, since null would drop it from a sum.
fn integer(json: Option<&str>) -> Result<Option<i64>> {
    /// Doubles up to this size are exact integers.
    const MAX_EXACT: f64 = (1_u64 << 53) as f64;
    let Some(text) = json.and_then(text) else { return Ok(None) };
    if let Ok(integer) = text.parse() {
        return Ok(Some(integer));
    }
    match text.parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && number.abs() <= MAX_EXACT => Ok(Some(number as i64)),
        Ok(number) if number.fract() == 0.0 => {
            exec_err!("json_get_int: {text:.40} is out of range; use json_get_float")
        }
        _ => Ok(None),
    }
}
