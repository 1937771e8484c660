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

/// Number of CEL variable lookups that the cost estimate counts as one evaluation step.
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
struct CelValueSize {
    /// Number of values that a CEL value consists of, counting nested values and map keys.
    values: u64,
    /// Total length in bytes of all strings within a CEL value.
    bytes: u64,
}

impl CelValueSize {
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

    /// Returns the estimated evaluation steps for copying or comparing a CEL value of this size.
    fn steps(self) -> u64 {
        self.values / 4 + self.bytes / 1024
    }
}

/// Upper bound on the size of a CEL value and of its items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct CelValueSizeBound {
    total: CelValueSize,
    /// Number of items in the CEL list or map, which is how often a comprehension over it iterates.
    items: u64,
    /// Size of the largest item in the CEL list or map.
    largest_item: CelValueSize,
}

impl CelValueSizeBound {
    const ONE: Self = Self { total: CelValueSize::ONE, items: 0, largest_item: CelValueSize { values: 0, bytes: 0 } };

    fn of(json: &JsonValue) -> Self {
        match json {
            JsonValue::Array(items) => Self::list(items.iter().map(|item| Self::of(item).total)),
            JsonValue::Object(members) => Self::list(
                members.iter().map(|(name, value)| CelValueSize::text(name.len()).plus(Self::of(value).total)),
            ),
            JsonValue::String(text) => Self { total: CelValueSize::text(text.len()), ..Self::ONE },
            _ => Self::ONE,
        }
    }

    /// Returns the size bound of a CEL list or map with these items. Every item counts as at least one value, as even
    /// an empty optional takes memory.
    fn list(items: impl Iterator<Item = CelValueSize>) -> Self {
        items.map(|item| item.upper(CelValueSize::ONE)).fold(Self::ONE, |list, item| Self {
            total: list.total.plus(item),
            items: list.items + 1,
            largest_item: list.largest_item.upper(item),
        })
    }

    /// Returns an upper bound on the size of a CEL value taken from somewhere inside a container of size `all`.
    fn within(all: CelValueSize) -> Self {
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
pub(crate) struct CelEvaluationCost {
    /// Peak memory of a CEL evaluation in bytes: the largest intermediate value plus the operands still in memory at
    /// that time.
    pub memory_bytes: u64,
    /// Estimated number of CEL interpreter steps, counting a loop body once per iteration.
    pub steps: u64,
}

/// Returns true if the CEL function or operator returns a scalar and never copies its arguments into its result.
pub(crate) fn returns_scalar(name: &str) -> bool {
    SCALAR_FUNCTIONS.contains(&name)
}

/// Estimates the worst-case cost of evaluating `expression` with `entry` bound to `variable`.
pub(crate) fn estimate_cost(expression: &IdedExpr, variable: &str, entry: &JsonValue) -> CelEvaluationCost {
    let (scope, sizes) = Default::default();
    let mut estimator =
        CelCostEstimator { variable, entry, scope, sizes, held_bytes: 0, error_bytes: 0, memory_bytes: 0 };
    let (_, steps) = estimator.visit(expression);
    CelEvaluationCost { memory_bytes: estimator.memory_bytes, steps }
}

/// Returns the number of trailing field accesses in a CEL expression: two for `a.b.c`.
fn select_depth(expression: &IdedExpr) -> usize {
    if let Expr::Select(select) = &expression.expr { 1 + select_depth(&select.operand) } else { 0 }
}

struct CelCostEstimator<'e> {
    variable: &'e str,
    entry: &'e JsonValue,
    /// Loop variables of the enclosing CEL comprehensions, each with an upper bound on the size of its value.
    scope: Vec<(&'e str, CelValueSizeBound)>,
    /// Cache of the computed sizes of JSON values within the row being validated, keyed by the value's address.
    sizes: HashMap<*const JsonValue, CelValueSizeBound>,
    /// Bytes of CEL operands that were already evaluated and stay in memory while the current subexpression is
    /// evaluated.
    held_bytes: u64,
    /// Size in bytes of the largest error value that the current CEL operand can produce. Interpreter errors hold
    /// copies of the offending values.
    error_bytes: u64,
    memory_bytes: u64,
}

impl<'e> CelCostEstimator<'e> {
    /// Estimates a CEL expression: returns an upper bound on the size of its result, and the number of interpreter
    /// steps needed to evaluate it.
    fn visit(&mut self, expression: &'e IdedExpr) -> (CelValueSizeBound, u64) {
        let held_bytes = self.held_bytes;
        let (size, steps) = match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => {
                (CelValueSizeBound { total: CelValueSize::text(text.inner().len()), ..CelValueSizeBound::ONE }, 0)
            }
            Expr::Literal(LiteralValue::Bytes(bytes)) => {
                (CelValueSizeBound { total: CelValueSize::text(bytes.inner().len()), ..CelValueSizeBound::ONE }, 0)
            }
            Expr::Unspecified | Expr::Literal(_) | Expr::Struct(_) => (CelValueSizeBound::ONE, 0),
            Expr::Select(select) if select.test => (CelValueSizeBound::ONE, self.visit(&select.operand).1),
            _ if let Some(part) = self.entry_path(expression) => (self.size_of(part), 0),
            // A CEL identifier that is not a variable in scope names a type or a function namespace, so estimate it as
            // one scalar.
            Expr::Ident(name) => {
                let scope = self.scope.iter().rev().find(|(scope, _)| scope == name);
                (scope.map_or(CelValueSizeBound::ONE, |(_, size)| *size), 0)
            }
            Expr::Select(select) => {
                let (size, steps) = self.visit(&select.operand);
                (CelValueSizeBound::within(size.largest_item), steps.saturating_add(size.largest_item.steps()))
            }
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.collection(list.elements.iter().map(|element| vec![element])),
            Expr::Map(map) => {
                let (size, steps) = self.collection(map.entries.iter().map(|entry| match &entry.expr {
                    EntryExpr::StructField(field) => vec![&field.value],
                    EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                }));
                // The CEL interpreter's error for an invalid or duplicate map key holds a copy of the key, which counts
                // as memory.
                self.error_bytes = self.error_bytes.max(size.largest_item.memory_bytes());
                (size, steps)
            }
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
        };
        self.held_bytes = held_bytes;
        self.memory_bytes = self.memory_bytes.max(held_bytes.saturating_add(size.total.memory_bytes()));
        // To resolve a dotted name such as `a.b.c`, the CEL interpreter looks up `a`, `a.b` and `a.b.c` in every scope,
        // so add those lookups to the cost estimate.
        let lookups = (select_depth(expression) * self.scope.len() / LOOKUPS_PER_STEP) as u64;
        (size, steps.saturating_add(1 + lookups))
    }

    fn size_of(&mut self, part: &JsonValue) -> CelValueSizeBound {
        *self.sizes.entry(part).or_insert_with(|| CelValueSizeBound::of(part))
    }

    fn call(&mut self, call: &'e CallExpr) -> (CelValueSizeBound, u64) {
        let mut steps = 0_u64;
        // For a method call `x.f(y)`, the CEL interpreter evaluates the arguments before the receiver `x`. Estimate
        // them in that order, then move the receiver's size to the front of `sizes`.
        let parts = call.args.iter().chain(call.target.as_deref());
        let mut sizes: Vec<CelValueSizeBound> = parts.map(|part| self.operand(call, part, &mut steps)).collect();
        sizes.rotate_right(usize::from(call.target.is_some()));
        let argument_steps = self.argument_steps(call, &sizes);
        let (size, copied) = match call.func_name.as_str() {
            name if returns_scalar(name) => (CelValueSizeBound::ONE, 0),
            "_?_:_" => (sizes.iter().skip(1).copied().fold(CelValueSizeBound::default(), CelValueSizeBound::upper), 0),
            // CEL's optional access (`a[?k]`, `a.?k`) copies the selected value, so add the copy to the cost estimate.
            "_[?_]" | "_?._" if let Some(member) = self.indexed(call) => {
                let size = self.size_of(member);
                (size, size.total.steps())
            }
            "_[_]" | "_[?_]" | "_?._" => {
                let item = sizes.first().map_or(CelValueSize::ONE, |size| size.largest_item);
                (CelValueSizeBound::within(item), item.steps())
            }
            name => {
                let least = if name == "string" { CelValueSize::text(NUMBER_BYTES) } else { CelValueSize::default() };
                let size = sizes.iter().copied().fold(CelValueSizeBound::default(), CelValueSizeBound::plus);
                let size = CelValueSizeBound { total: size.total.upper(least), ..size };
                (size, size.total.steps())
            }
        };
        (size, steps.saturating_add(argument_steps).saturating_add(copied))
    }

    /// Like [`Self::visit_operand`], but for an operand of CEL's `&&` or `||` also counts the error it may produce,
    /// which stays in memory while the other operand is evaluated.
    fn operand(&mut self, call: &CallExpr, part: &'e IdedExpr, steps: &mut u64) -> CelValueSizeBound {
        let before = std::mem::take(&mut self.error_bytes);
        let size = self.visit_operand(part, steps);
        if matches!(call.func_name.as_str(), "_&&_" | "_||_") {
            self.held_bytes = self.held_bytes.saturating_add(self.error_bytes);
        }
        self.error_bytes = self.error_bytes.max(before);
        size
    }

    /// Returns the estimated steps that a CEL function spends reading its arguments. It may traverse them completely,
    /// if only to build an error message.
    fn argument_steps(&mut self, call: &CallExpr, sizes: &[CelValueSizeBound]) -> u64 {
        let name = call.func_name.as_str();
        if CONSTANT_TIME_FUNCTIONS.contains(&name) {
            return 0;
        }
        let is_literal = call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(_)));
        let (container, position) = match name {
            "@in" => (call.args.last(), 1),
            _ => (call.target.as_deref().or(call.args.first()), 0),
        };
        // In CEL, map lookups and `size()` of a list do not traverse the container, so the cost estimate ignores its
        // size. Two error cases do count: a fractional index copies the list into the error, and indexing a string
        // copies the string.
        let is_fraction =
            call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(LiteralValue::Double(_))));
        let is_index = name == "_[_]" && is_literal && !is_fraction;
        let seen = |size: &CelValueSizeBound| match container.and_then(|container| self.entry_path(container)) {
            Some(JsonValue::Object(_)) if matches!(name, "size" | "_[_]" | "_[?_]" | "_?._" | "@in") => {
                CelValueSize::default()
            }
            Some(JsonValue::Array(_)) if name == "size" || is_index => CelValueSize::default(),
            _ if is_index => CelValueSize { values: 0, ..size.total },
            _ => size.total,
        };
        let seen = sizes.iter().enumerate().map(|(at, size)| if at == position { seen(size) } else { size.total });
        let all = seen.fold(CelValueSize::default(), CelValueSize::plus);
        if !COMPARISON_OPERATORS.contains(&name) {
            self.error_bytes = self.error_bytes.max(all.memory_bytes());
        }
        let compiling = if name == "matches" && !is_literal { REGEX_COMPILE_STEPS } else { 0 };
        // CEL functions and key lookups process strings character by character, so they are charged more per byte than
        // operators that copy or compare in bulk.
        let read = match name {
            "@in" | "_[_]" | "_[?_]" => sizes.get(1 - position).map_or(0, |key| key.total.bytes),
            // Parsing a CEL duration is slow per byte: the string can hold a number every two bytes and is parsed
            // twice. The charge is not capped, because the estimate for loops assumes costs that are linear in size.
            "@duration" if is_literal => all.bytes * 8,
            "@duration" => duration::MAX_BYTES as u64 * 8,
            _ if name.starts_with(|first: char| first.is_ascii_alphabetic()) => all.bytes,
            _ => 0,
        };
        all.steps().saturating_add(read / 32).saturating_add(compiling)
    }

    fn comprehension(&mut self, comprehension: &'e ComprehensionExpr) -> (CelValueSizeBound, u64) {
        let mut outer_steps = 0_u64;
        let range = self.visit_operand(&comprehension.iter_range, &mut outer_steps);
        let start = self.visit_operand(&comprehension.accu_init, &mut outer_steps);
        let is_list = matches!(comprehension.accu_init.expr, Expr::List(_));
        let (before, held_bytes) = (self.scope.len(), self.held_bytes);
        let iteration = |estimator: &mut Self, item: CelValueSize| {
            let mut steps = 1;
            estimator.scope.push((&comprehension.accu_var, if is_list { CelValueSizeBound::default() } else { start }));
            estimator.scope.push((&comprehension.iter_var, CelValueSizeBound::within(item)));
            estimator
                .scope
                .extend(comprehension.iter_var2.as_deref().map(|name| (name, CelValueSizeBound::within(item))));
            estimator.visit_operand(&comprehension.loop_cond, &mut steps);
            let size = estimator.visit_operand(&comprehension.loop_step, &mut steps);
            estimator.scope.truncate(before);
            estimator.held_bytes = held_bytes;
            (size, steps)
        };
        // Compute two upper bounds on the cost of a CEL loop and take the smaller: (a) the iteration count times the
        // cost for the largest item; (b) the iteration count times the cost for an empty item, plus the cost for one
        // item as large as the whole list. Bound (b) is tighter when one item is much larger than the rest.
        let elsewhere_bytes = std::mem::take(&mut self.memory_bytes);
        let (largest, largest_steps) = iteration(self, range.largest_item);
        let iteration_bytes = self.memory_bytes;
        let (least, least_steps) = iteration(self, CelValueSize::default());
        let (whole, whole_steps) =
            if range.largest_item == range.total { (largest, largest_steps) } else { iteration(self, range.total) };
        let looped = largest_steps.saturating_mul(range.items);
        let looped = looped.min(least_steps.saturating_mul(range.items).saturating_add(whole_steps));
        let accumulator = if is_list {
            let added = largest.total.times(range.items);
            let added = added.lower(least.total.times(range.items).plus(whole.total.minus(least.total)));
            let items = largest.items.saturating_mul(range.items);
            start.plus(CelValueSizeBound { total: added, items, largest_item: largest.largest_item })
        } else {
            start.upper(whole)
        };
        self.scope.push((&comprehension.accu_var, accumulator));
        let result = self.visit_operand(&comprehension.result, &mut outer_steps);
        self.scope.truncate(before);
        // A CEL comprehension's peak memory includes the results of earlier iterations, which are still held during the
        // last one.
        self.memory_bytes = self
            .memory_bytes
            .max(elsewhere_bytes)
            .max(iteration_bytes.saturating_add(accumulator.total.memory_bytes()));
        // The CEL interpreter copies each item into the loop variable and each result out of the loop, so charge for
        // those copies.
        let copied = range.total.plus(accumulator.total).plus(result.total).steps();
        (result, looped.saturating_add(outer_steps).saturating_add(copied))
    }

    /// If a CEL expression is a constant path into the row being validated, such as `entry.a["b"]`, returns the JSON
    /// value at that path.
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

    /// Returns the part of the validated JSON entry that a CEL index expression such as `entry["a"]` selects, if the
    /// key is a string literal.
    fn indexed(&self, call: &CallExpr) -> Option<&'e JsonValue> {
        let [object, IdedExpr { expr: Expr::Literal(LiteralValue::String(name)), .. }] = &call.args[..] else {
            return None;
        };
        self.member(object, name.inner())
    }

    /// Returns the JSON value of `object.field` if the CEL expression `object` is a path into the validated entry. A
    /// missing field yields null.
    fn member(&self, object: &IdedExpr, field: &str) -> Option<&'e JsonValue> {
        let JsonValue::Object(members) = self.entry_path(object)? else { return None };
        Some(members.iter().find(|(name, _)| *name == *field).map_or(&JsonValue::Null, |(_, member)| member))
    }

    /// Estimates one operand of a CEL expression, adds its cost to `steps`, and counts its value as held in memory
    /// while the remaining operands are evaluated.
    fn visit_operand(&mut self, part: &'e IdedExpr, steps: &mut u64) -> CelValueSizeBound {
        let (size, more) = self.visit(part);
        *steps = steps.saturating_add(more);
        // The CEL interpreter borrows variables and fields of the validated entry, so only computed operands take extra
        // memory.
        if !matches!(part.expr, Expr::Ident(_)) && self.entry_path(part).is_none() {
            self.held_bytes = self.held_bytes.saturating_add(size.total.memory_bytes());
        }
        size
    }

    /// Estimates the size and evaluation steps of a CEL list or map literal. Each of `items` is a list element, or a
    /// map key and its value.
    fn collection(&mut self, items: impl Iterator<Item = Vec<&'e IdedExpr>>) -> (CelValueSizeBound, u64) {
        let mut steps = 0;
        let size = CelValueSizeBound::list(items.map(|parts| {
            parts
                .into_iter()
                .fold(CelValueSize::default(), |item, part| item.plus(self.visit_operand(part, &mut steps).total))
        }));
        (size, steps.saturating_add(size.total.steps()))
    }
}
