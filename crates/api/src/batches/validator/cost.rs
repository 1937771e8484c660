//! Estimates the worst-case time and memory that a CEL expression needs for one entry.
//!
//! The CEL interpreter has no resource limits. Thirty self-concatenations turn a word into gigabytes, and nested
//! comprehensions multiply. The cost is therefore bounded before evaluation, from the expression and the actual sizes
//! of the entry's fields.

use std::collections::HashMap;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue};
use streamcast_proto::json::JsonValue;

use super::duration;

/// Approximate memory of one interpreter value in bytes, excluding string contents.
const VALUE_BYTES: u64 = 48;

/// Steps charged for compiling a regular expression that comes from an entry.
const REGEX_COMPILE_STEPS: u64 = 5_000;

/// Number of variable lookups that count as one step.
const LOOKUPS_PER_STEP: usize = 8;

/// Maximum length of a number converted to a string. Doubles are formatted without an exponent.
const NUMBER_BYTES: usize = 327;

/// CEL operators and functions that return a small scalar whatever their arguments.
const SCALAR_FUNCTIONS: [&str; 33] = [
    "_==_",
    "_!=_",
    "_<_",
    "_<=_",
    "_>_",
    "_>=_",
    "_&&_",
    "_||_",
    "!_",
    "-_",
    "_-_",
    "_*_",
    "_/_",
    "_%_",
    "@in",
    "_in_",
    "in",
    "@not_strictly_false",
    "size",
    "contains",
    "startsWith",
    "endsWith",
    "matches",
    "int",
    "uint",
    "double",
    "type",
    "timestamp",
    "@utc",
    "duration",
    "@duration",
    "hasValue",
    "bool",
];

/// CEL operators and functions that never traverse their arguments.
const CONSTANT_TIME_FUNCTIONS: [&str; 7] = ["_&&_", "_||_", "!_", "_?_:_", "@not_strictly_false", "type", "hasValue"];

/// CEL comparison operators. Their errors name types only and hold no copy of the operands.
const COMPARISON_OPERATORS: [&str; 7] = ["_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_", "@in"];

/// Size of a CEL value as a count of nested values and string bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ValueFootprint {
    /// Number of values, including nested values and map keys.
    values: u64,
    /// Total bytes of all strings.
    bytes: u64,
}

impl ValueFootprint {
    const ONE: Self = Self { values: 1, bytes: 0 };

    fn text(bytes: usize) -> Self {
        Self { values: 1, bytes: bytes as u64 }
    }

    fn plus(self, other: Self) -> Self {
        Self { values: self.values.saturating_add(other.values), bytes: self.bytes.saturating_add(other.bytes) }
    }

    fn minus(self, other: Self) -> Self {
        Self { values: self.values.saturating_sub(other.values), bytes: self.bytes.saturating_sub(other.bytes) }
    }

    fn times(self, times: u64) -> Self {
        Self { values: self.values.saturating_mul(times), bytes: self.bytes.saturating_mul(times) }
    }

    fn upper(self, other: Self) -> Self {
        Self { values: self.values.max(other.values), bytes: self.bytes.max(other.bytes) }
    }

    fn lower(self, other: Self) -> Self {
        Self { values: self.values.min(other.values), bytes: self.bytes.min(other.bytes) }
    }

    fn memory_bytes(self) -> u64 {
        self.values.saturating_mul(VALUE_BYTES).saturating_add(self.bytes)
    }

    /// Steps charged for copying or comparing a value of this size.
    fn steps(self) -> u64 {
        self.values / 4 + self.bytes / 1024
    }
}

/// Upper bound on the size of a CEL value and of its items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct SizeBound {
    total: ValueFootprint,
    /// Number of iterations of a comprehension over the value.
    items: u64,
    /// Size of the value's largest item.
    largest_item: ValueFootprint,
}

impl SizeBound {
    const ONE: Self =
        Self { total: ValueFootprint::ONE, items: 0, largest_item: ValueFootprint { values: 0, bytes: 0 } };

    fn of(json: &JsonValue) -> Self {
        match json {
            JsonValue::Array(items) => Self::list(items.iter().map(|item| Self::of(item).total)),
            JsonValue::Object(members) => Self::list(
                members.iter().map(|(name, value)| ValueFootprint::text(name.len()).plus(Self::of(value).total)),
            ),
            JsonValue::String(text) => Self { total: ValueFootprint::text(text.len()), ..Self::ONE },
            _ => Self::ONE,
        }
    }

    /// Bound for a list or map with these items. Every item counts as at least one value, as even an empty optional
    /// takes memory.
    fn list(items: impl Iterator<Item = ValueFootprint>) -> Self {
        items.map(|item| item.upper(ValueFootprint::ONE)).fold(Self::ONE, |list, item| Self {
            total: list.total.plus(item),
            items: list.items + 1,
            largest_item: list.largest_item.upper(item),
        })
    }

    /// Bound for an unknown value nested within a value of size `all`.
    fn within(all: ValueFootprint) -> Self {
        Self { total: all, items: all.values, largest_item: all }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            total: self.total.plus(other.total),
            items: self.items.saturating_add(other.items),
            largest_item: self.largest_item.upper(other.largest_item),
        }
    }

    fn upper(self, other: Self) -> Self {
        Self {
            total: self.total.upper(other.total),
            items: self.items.max(other.items),
            largest_item: self.largest_item.upper(other.largest_item),
        }
    }
}

/// Worst-case cost of evaluating a CEL expression for one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EvaluationCost {
    /// Peak memory in bytes: the largest intermediate value plus the operands alive at that time.
    pub memory_bytes: u64,
    /// Evaluation steps, with loop bodies counted once per iteration.
    pub steps: u64,
}

/// Returns true if the CEL function or operator returns a scalar and never copies its arguments into its result.
pub(crate) fn returns_scalar(name: &str) -> bool {
    SCALAR_FUNCTIONS.contains(&name)
}

/// Estimates the worst-case cost of evaluating `expression` with `entry` bound to `variable`.
pub(crate) fn estimate_cost(expression: &IdedExpr, variable: &str, entry: &JsonValue) -> EvaluationCost {
    let (scope, sizes) = Default::default();
    let mut estimator = CostEstimator { variable, entry, scope, sizes, held_bytes: 0, error_bytes: 0, memory_bytes: 0 };
    let (_, steps) = estimator.visit(expression);
    EvaluationCost { memory_bytes: estimator.memory_bytes, steps }
}

/// Number of trailing field selections in an expression: two for `a.b.c`.
fn select_depth(expression: &IdedExpr) -> usize {
    if let Expr::Select(select) = &expression.expr { 1 + select_depth(&select.operand) } else { 0 }
}

struct CostEstimator<'e> {
    variable: &'e str,
    entry: &'e JsonValue,
    /// Comprehension variables in scope, with their size bounds.
    scope: Vec<(&'e str, SizeBound)>,
    /// Memoized sizes of sub-values of the entry, keyed by address.
    sizes: HashMap<*const JsonValue, SizeBound>,
    /// Bytes of already evaluated operands, at all enclosing levels, that stay alive while the current one is
    /// evaluated.
    held_bytes: u64,
    /// Size of the largest error the current operand can produce. Interpreter errors hold copies of the offending
    /// values.
    error_bytes: u64,
    memory_bytes: u64,
}

impl<'e> CostEstimator<'e> {
    /// Returns the size bound of the expression's value and the steps needed to evaluate it.
    fn visit(&mut self, expression: &'e IdedExpr) -> (SizeBound, u64) {
        let held_bytes = self.held_bytes;
        let (size, steps) = match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => {
                (SizeBound { total: ValueFootprint::text(text.inner().len()), ..SizeBound::ONE }, 0)
            }
            Expr::Literal(LiteralValue::Bytes(bytes)) => {
                (SizeBound { total: ValueFootprint::text(bytes.inner().len()), ..SizeBound::ONE }, 0)
            }
            Expr::Unspecified | Expr::Literal(_) | Expr::Struct(_) => (SizeBound::ONE, 0),
            Expr::Select(select) if select.test => (SizeBound::ONE, self.visit(&select.operand).1),
            _ if let Some(part) = self.entry_path(expression) => (self.size_of(part), 0),
            // An identifier that is not a variable names a type or a function namespace.
            Expr::Ident(name) => {
                let scope = self.scope.iter().rev().find(|(scope, _)| scope == name);
                (scope.map_or(SizeBound::ONE, |(_, size)| *size), 0)
            }
            Expr::Select(select) => {
                let (size, steps) = self.visit(&select.operand);
                (SizeBound::within(size.largest_item), steps.saturating_add(size.largest_item.steps()))
            }
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.collection(list.elements.iter().map(|element| vec![element])),
            Expr::Map(map) => {
                let (size, steps) = self.collection(map.entries.iter().map(|entry| match &entry.expr {
                    EntryExpr::StructField(field) => vec![&field.value],
                    EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                }));
                // The error for an invalid or duplicate map key holds a copy of the key.
                self.error_bytes = self.error_bytes.max(size.largest_item.memory_bytes());
                (size, steps)
            }
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
        };
        self.held_bytes = held_bytes;
        self.memory_bytes = self.memory_bytes.max(held_bytes.saturating_add(size.total.memory_bytes()));
        // The interpreter looks up every prefix of a dotted name in every scope.
        let lookups = (select_depth(expression) * self.scope.len() / LOOKUPS_PER_STEP) as u64;
        (size, steps.saturating_add(1 + lookups))
    }

    fn size_of(&mut self, part: &JsonValue) -> SizeBound {
        *self.sizes.entry(part).or_insert_with(|| SizeBound::of(part))
    }

    fn call(&mut self, call: &'e CallExpr) -> (SizeBound, u64) {
        let mut steps = 0_u64;
        // Arguments are evaluated before the call target and stay alive meanwhile. The rotation then puts the target
        // first.
        let parts = call.args.iter().chain(call.target.as_deref());
        let mut sizes: Vec<SizeBound> = parts.map(|part| self.operand(call, part, &mut steps)).collect();
        sizes.rotate_right(usize::from(call.target.is_some()));
        let argument_steps = self.argument_steps(call, &sizes);
        let (size, copied) = match call.func_name.as_str() {
            name if returns_scalar(name) => (SizeBound::ONE, 0),
            "_?_:_" => (sizes.iter().skip(1).copied().fold(SizeBound::default(), SizeBound::upper), 0),
            // Wrapping a value in an optional copies it.
            "_[?_]" | "_?._" if let Some(member) = self.indexed(call) => {
                let size = self.size_of(member);
                (size, size.total.steps())
            }
            "_[_]" | "_[?_]" | "_?._" => {
                let item = sizes.first().map_or(ValueFootprint::ONE, |size| size.largest_item);
                (SizeBound::within(item), item.steps())
            }
            name => {
                let least =
                    if name == "string" { ValueFootprint::text(NUMBER_BYTES) } else { ValueFootprint::default() };
                let size = sizes.iter().copied().fold(SizeBound::default(), SizeBound::plus);
                let size = SizeBound { total: size.total.upper(least), ..size };
                (size, size.total.steps())
            }
        };
        (size, steps.saturating_add(argument_steps).saturating_add(copied))
    }

    /// Like [`CostEstimator::visit_operand`], but also counts the error of an operand of `&&` or `||`, which stays
    /// alive while evaluation continues.
    fn operand(&mut self, call: &CallExpr, part: &'e IdedExpr, steps: &mut u64) -> SizeBound {
        let before = std::mem::take(&mut self.error_bytes);
        let size = self.visit_operand(part, steps);
        if matches!(call.func_name.as_str(), "_&&_" | "_||_") {
            self.held_bytes = self.held_bytes.saturating_add(self.error_bytes);
        }
        self.error_bytes = self.error_bytes.max(before);
        size
    }

    /// Steps a call spends on its arguments. A function may traverse them completely, if only to build an error.
    fn argument_steps(&mut self, call: &CallExpr, sizes: &[SizeBound]) -> u64 {
        let name = call.func_name.as_str();
        if CONSTANT_TIME_FUNCTIONS.contains(&name) {
            return 0;
        }
        let is_literal = call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(_)));
        let (container, position) = match name {
            "@in" => (call.args.last(), 1),
            _ => (call.target.as_deref().or(call.args.first()), 0),
        };
        // Map lookups and `size()` of a list do not traverse the container. However, the error for a fractional index
        // copies the list, and the error for indexing a string copies the string.
        let is_fraction =
            call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(LiteralValue::Double(_))));
        let is_index = name == "_[_]" && is_literal && !is_fraction;
        let seen = |size: &SizeBound| match container.and_then(|container| self.entry_path(container)) {
            Some(JsonValue::Object(_)) if matches!(name, "size" | "_[_]" | "_[?_]" | "_?._" | "@in") => {
                ValueFootprint::default()
            }
            Some(JsonValue::Array(_)) if name == "size" || is_index => ValueFootprint::default(),
            _ if is_index => ValueFootprint { values: 0, ..size.total },
            _ => size.total,
        };
        let seen = sizes.iter().enumerate().map(|(at, size)| if at == position { seen(size) } else { size.total });
        let all = seen.fold(ValueFootprint::default(), ValueFootprint::plus);
        if !COMPARISON_OPERATORS.contains(&name) {
            self.error_bytes = self.error_bytes.max(all.memory_bytes());
        }
        let compiling = if name == "matches" && !is_literal { REGEX_COMPILE_STEPS } else { 0 };
        // Functions and key lookups process strings by character; other operators work on whole blocks.
        let read = match name {
            "@in" | "_[_]" | "_[?_]" => sizes.get(1 - position).map_or(0, |key| key.total.bytes),
            // A duration string can hold a number every two bytes and is parsed twice. The cost is not capped, because
            // the sum over loop iterations assumes costs that are linear in size.
            "@duration" if is_literal => all.bytes * 8,
            "@duration" => duration::MAX_BYTES as u64 * 8,
            _ if name.starts_with(|first: char| first.is_ascii_alphabetic()) => all.bytes,
            _ => 0,
        };
        all.steps().saturating_add(read / 32).saturating_add(compiling)
    }

    fn comprehension(&mut self, comprehension: &'e ComprehensionExpr) -> (SizeBound, u64) {
        let mut outer_steps = 0_u64;
        let range = self.visit_operand(&comprehension.iter_range, &mut outer_steps);
        let start = self.visit_operand(&comprehension.accu_init, &mut outer_steps);
        let is_list = matches!(comprehension.accu_init.expr, Expr::List(_));
        let (before, held_bytes) = (self.scope.len(), self.held_bytes);
        let iteration = |estimator: &mut Self, item: ValueFootprint| {
            let mut steps = 1;
            estimator.scope.push((&comprehension.accu_var, if is_list { SizeBound::default() } else { start }));
            estimator.scope.push((&comprehension.iter_var, SizeBound::within(item)));
            estimator.scope.extend(comprehension.iter_var2.as_deref().map(|name| (name, SizeBound::within(item))));
            estimator.visit_operand(&comprehension.loop_cond, &mut steps);
            let size = estimator.visit_operand(&comprehension.loop_step, &mut steps);
            estimator.scope.truncate(before);
            estimator.held_bytes = held_bytes;
            (size, steps)
        };
        // Two upper bounds for the whole loop: every iteration with the largest item, or every iteration with an empty
        // item plus one with all items. The second is tighter when one item dominates.
        let elsewhere_bytes = std::mem::take(&mut self.memory_bytes);
        let (largest, largest_steps) = iteration(self, range.largest_item);
        let iteration_bytes = self.memory_bytes;
        let (least, least_steps) = iteration(self, ValueFootprint::default());
        let (whole, whole_steps) =
            if range.largest_item == range.total { (largest, largest_steps) } else { iteration(self, range.total) };
        let looped = largest_steps.saturating_mul(range.items);
        let looped = looped.min(least_steps.saturating_mul(range.items).saturating_add(whole_steps));
        let accumulator = if is_list {
            let added = largest.total.times(range.items);
            let added = added.lower(least.total.times(range.items).plus(whole.total.minus(least.total)));
            let items = largest.items.saturating_mul(range.items);
            start.plus(SizeBound { total: added, items, largest_item: largest.largest_item })
        } else {
            start.upper(whole)
        };
        self.scope.push((&comprehension.accu_var, accumulator));
        let result = self.visit_operand(&comprehension.result, &mut outer_steps);
        self.scope.truncate(before);
        // The results of earlier iterations are still alive during the last one.
        self.memory_bytes = self
            .memory_bytes
            .max(elsewhere_bytes)
            .max(iteration_bytes.saturating_add(accumulator.total.memory_bytes()));
        // Each item is copied into its iteration, and each result is copied out.
        let copied = range.total.plus(accumulator.total).plus(result.total).steps();
        (result, looped.saturating_add(outer_steps).saturating_add(copied))
    }

    /// Resolves a chain of literal field accesses such as `entry.a["b"]` to that sub-value of the entry.
    fn entry_path(&self, expression: &IdedExpr) -> Option<&'e JsonValue> {
        match &expression.expr {
            Expr::Ident(name) if *name == *self.variable && !self.scope.iter().any(|(scope, _)| scope == name) => {
                Some(self.entry)
            }
            Expr::Select(select) if !select.test => self.member(&select.operand, &select.field),
            Expr::Call(call) if call.func_name == "_[_]" => self.indexed(call),
            _ => None,
        }
    }

    /// Resolves an index call with a literal string key on a sub-value of the entry.
    fn indexed(&self, call: &CallExpr) -> Option<&'e JsonValue> {
        let [object, IdedExpr { expr: Expr::Literal(LiteralValue::String(name)), .. }] = &call.args[..] else {
            return None;
        };
        self.member(object, name.inner())
    }

    /// Resolves a field of a sub-value of the entry. A missing field is sized like null.
    fn member(&self, object: &IdedExpr, field: &str) -> Option<&'e JsonValue> {
        let JsonValue::Object(members) = self.entry_path(object)? else { return None };
        Some(members.iter().find(|(name, _)| *name == *field).map_or(&JsonValue::Null, |(_, member)| member))
    }

    /// Visits an operand, adds its steps to `steps` and counts its value as alive while its siblings are evaluated.
    fn visit_operand(&mut self, part: &'e IdedExpr, steps: &mut u64) -> SizeBound {
        let (size, more) = self.visit(part);
        *steps = steps.saturating_add(more);
        // Variables and fields of the entry are referenced, not copied.
        if !matches!(part.expr, Expr::Ident(_)) && self.entry_path(part).is_none() {
            self.held_bytes = self.held_bytes.saturating_add(size.total.memory_bytes());
        }
        size
    }

    /// Size bound and steps of a list or map literal. Each item is given as its expressions (a value, or key and
    /// value).
    fn collection(&mut self, items: impl Iterator<Item = Vec<&'e IdedExpr>>) -> (SizeBound, u64) {
        let mut steps = 0;
        let size = SizeBound::list(items.map(|parts| {
            parts
                .into_iter()
                .fold(ValueFootprint::default(), |item, part| item.plus(self.visit_operand(part, &mut steps).total))
        }));
        (size, steps.saturating_add(size.total.steps()))
    }
}
