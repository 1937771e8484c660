//! Applies the [limits on function calls](super::functions) to `LIKE` and regular expressions. The worst case of a
//! match is the length of the text times the size of the pattern, with all counted repetitions expanded.

use arrow::array::RecordBatch;
use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::execution::context::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{
    ColumnarValue, Expr, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, ident, lit,
};
use datafusion::physical_expr::create_physical_expr;
use regex_syntax::hir::{Hir, HirKind};
use streamcast_proto::MAX_SQL_BYTES;

const REGEX_OPERATOR: &str = "regexp_operator";

/// A `LIKE` pattern within this length and this number of `_` is matched in linear time. It stays an operator, which
/// prunes.
const MAX_PLAIN_LIKE_BYTES: usize = 256;
const MAX_PLAIN_LIKE_WILDCARDS: usize = 8;

/// Returns `expr` as a call if it is an operator that matches a pattern.
pub(super) fn operator_as_call(expr: Expr) -> Result<Expr> {
    use Operator::{ILikeMatch, LikeMatch, NotILikeMatch, NotLikeMatch};
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    let is_plain = |pattern: &Expr| {
        pattern.as_literal().and_then(|value| value.try_as_str()?).is_some_and(|text| {
            text.len() <= MAX_PLAIN_LIKE_BYTES && text.matches('_').count() <= MAX_PLAIN_LIKE_WILDCARDS
        })
    };
    let name = match &expr {
        Expr::Like(like) if !is_plain(&like.pattern) => "like",
        Expr::SimilarTo(_) => REGEX_OPERATOR,
        Expr::BinaryExpr(binary) => match binary.op {
            LikeMatch | ILikeMatch | NotLikeMatch | NotILikeMatch => "like",
            RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch => REGEX_OPERATOR,
            _ => return Ok(expr),
        },
        _ => return Ok(expr),
    };
    let mut operands = Vec::new();
    let template = expr.map_children(|operand| {
        operands.push(operand);
        Ok(Transformed::yes(lit(true)))
    })?;
    let function =
        PatternOperator { name, template: template.data, signature: Signature::any(2, Volatility::Immutable) };
    Ok(ScalarUDF::from(function).call(operands))
}

/// Returns the size of the call's regular expression, or 0 if it has none.
pub(super) fn regex_size(function: &ScalarUDF, call: &ScalarFunctionArgs) -> Result<usize> {
    let ([_, pattern, ..], true) = (&call.args[..], function.name().starts_with("regexp_")) else { return Ok(0) };
    let pattern = match pattern {
        ColumnarValue::Scalar(value) => value.clone(),
        // The pattern is the same in all rows.
        ColumnarValue::Array(values) if !values.is_empty() => ScalarValue::try_from_array(values, 0)?,
        ColumnarValue::Array(_) => return Ok(0),
    };
    let Some(Some(text)) = pattern.try_as_str() else { return Ok(0) };
    Ok(if text.len() > MAX_SQL_BYTES { usize::MAX } else { regex_syntax::parse(text).map_or(0, |it| size(&it)) })
}

fn size(regex: &Hir) -> usize {
    match regex.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Repetition(repeated) => {
            size(&repeated.sub).saturating_mul(repeated.max.unwrap_or(repeated.min).max(1) as usize)
        }
        other => other.subs().iter().map(size).fold(1, usize::saturating_add),
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct PatternOperator {
    name: &'static str,
    /// The operator, with placeholders for the text and the pattern.
    template: Expr,
    signature: Signature,
}

impl ScalarUDFImpl for PatternOperator {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let mut columns = Vec::new();
        let mut operands = Vec::new();
        for (name, argument) in ["text", "pattern"].into_iter().zip(call.args) {
            operands.push(match argument {
                ColumnarValue::Scalar(pattern) if name == "pattern" => lit(pattern),
                values => {
                    columns.push((name, values.into_array(call.number_rows)?));
                    ident(name)
                }
            });
        }
        let batch = RecordBatch::try_from_iter(columns)?;
        let mut operands = operands.into_iter();
        let operator =
            self.template.clone().map_children(|_| Ok(Transformed::yes(operands.next().unwrap_or_default())))?;
        let schema = DFSchema::try_from(batch.schema())?;
        create_physical_expr(&operator.data, &schema, &ExecutionProps::new(), &PhysicalPlanningContext::default())?
            .evaluate(&batch)
    }
}
