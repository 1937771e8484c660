//! A CEL parser macro that wraps the argument or result of a built-in function in another call, to customize
//! `duration()` and `timestamp()`.

use cel::common::ast::{CallExpr, Expr};
use cel::parser::Macro;

/// Returns a CEL parser macro that rewrites every call `name(x)` to `outer(inner(x))`.
pub(crate) fn nested_call_macro(name: &'static str, outer: &'static str, inner: &'static str) -> Macro {
    Macro::global(name, 1, move |helper, _, arguments| {
        let call = |func_name: &str, args| Expr::Call(CallExpr { func_name: func_name.to_owned(), target: None, args });
        let first = helper.next_expr(call(inner, std::mem::take(arguments)));
        Ok(Some(helper.next_expr(call(outer, vec![first]))))
    })
}
