//! Validators: CEL expressions that every row must satisfy (`docs/reference/http-api.md`, "Validators").
//!
//! The CEL interpreter has no resource limits, so they are enforced here. Compilation limits an expression's size and
//! loop depth. Before each evaluation the cost for that entry is estimated, and an entry that would cost too much
//! fails. A deadline bounds the whole batch.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::{Cursor, Write as _};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use cel::common::ast::{EntryExpr, Expr, LiteralValue};
use cel::objects::{Key, Map};
use cel::{Context, Env, IdedExpr, Value};
use streamcast_journal::FrameRefusal;
use streamcast_proto::json::JsonValue;
use streamcast_proto::{ColumnDataType, RowBatch, Schema, json};
use streamcast_sys::BudgetReservation;

use self::memory::ValidatorMemory;
use self::pattern::CompiledRegexes;
use self::shortcut::Condition;
use super::body::InvalidEntries;
use super::error::RequestError;
use super::limits::{MAX_FAILURES, VALIDATOR_STACK_BYTES};
use crate::ErrorKind;

/// Maximum length of a validator's source in bytes.
pub(crate) const MAX_EXPRESSION_BYTES: usize = 4096;

/// Maximum number of nodes in a validator's syntax tree.
const MAX_NODES: u64 = 512;

/// Maximum nesting depth of CEL comprehensions.
const MAX_LOOP_DEPTH: u32 = 2;

/// Maximum estimated evaluation steps for one entry.
const MAX_STEPS_PER_ENTRY: u64 = 20_000_000;

/// Maximum estimated memory for evaluating one entry, in bytes.
const MAX_MEMORY_BYTES: u64 = 64 << 20;

/// A row of up to this many bytes stays within the validator's memory limit even if every node of the CEL expression
/// copies it.
const SHORT_ROW_BYTES: usize = 2048;

/// Estimated memory of one node of a compiled expression.
const NODE_BYTES: usize = 256;

/// Name of the only variable that a validator can use.
const VARIABLE: &str = "entry";

/// The CEL functions that validators may call, besides operators.
const FUNCTIONS: [&str; 37] = [
    "size",
    "contains",
    "startsWith",
    "endsWith",
    "matches",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "bool",
    "dyn",
    "type",
    "timestamp",
    "duration",
    "getFullYear",
    "getMonth",
    "getDate",
    "getDayOfMonth",
    "getDayOfWeek",
    "getDayOfYear",
    "getHours",
    "getMinutes",
    "getSeconds",
    "getMilliseconds",
    "optional.of",
    "optional.none",
    "optional.ofNonZeroValue",
    "of",
    "none",
    "ofNonZeroValue",
    "hasValue",
    "value",
    "or",
    "orValue",
    "optMap",
    "optFlatMap",
];

/// CEL type names, which may appear as identifiers for comparison with the result of `type()`.
const TYPES: [&str; 11] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "optional_type", "string", "type", "uint"];

/// CEL type names that contain dots and so parse as field selections.
const QUALIFIED_TYPES: [&str; 2] = ["google.protobuf.Duration", "google.protobuf.Timestamp"];

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib();
    pattern::register(&mut env);
    timestamp::register(&mut env);
    duration::register(&mut env);
    Arc::new(env)
});

/// An insert is validated directly on the HTTP thread only if the CEL expression's node count times the request body's
/// size in bytes is within this limit.
const INLINE_STEPS: u64 = 64 << 10;

/// A compiled CEL expression that inserted entries must satisfy.
#[derive(Debug)]
pub(crate) struct CelValidator {
    expression: IdedExpr,
    shortcut: Option<Condition>,
    complexity: CelExpressionComplexity,
    patterns: Arc<CompiledRegexes>,
    /// The members of the entry that the expression names, each as a column and the fields below it.
    members: Vec<Vec<String>>,
    memory: Arc<ValidatorMemory>,
    /// The memory of the compiled expression and its regexes.
    reservation: BudgetReservation,
}

/// Static cost properties of a CEL expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct CelExpressionComplexity {
    nodes: u64,
    /// Maximum nesting depth of comprehensions.
    loop_depth: u32,
    /// True if the CEL expression calls the regex function `matches`.
    uses_regex: bool,
    /// True if the CEL expression constructs non-scalar values, such as lists, and so can allocate memory.
    allocates: bool,
}

impl CelValidator {
    /// Compiles a validator submitted by a client. Stricter than [`CelValidator::compile_stored`]: invalid or
    /// slow-to-compile regexes are rejected.
    ///
    /// # Errors
    /// `Invalid` `invalid_validator` with the reason, or `Busy` if memory is short.
    pub(crate) fn compile_new(source: &str, memory: &Arc<ValidatorMemory>) -> Result<Self, RequestError> {
        Self::compile_with(source, true, memory)
    }

    /// Compiles a validator that was accepted earlier and loaded from the journal.
    ///
    /// # Errors
    /// `Invalid` `invalid_validator` with the reason, or `Busy` if memory is short.
    pub(crate) fn compile_stored(source: &str, memory: &Arc<ValidatorMemory>) -> Result<Self, RequestError> {
        Self::compile_with(source, false, memory)
    }

    fn compile_with(source: &str, is_new: bool, memory: &Arc<ValidatorMemory>) -> Result<Self, RequestError> {
        let invalid = |reason: String| RequestError::new(ErrorKind::Invalid, "invalid_validator", reason);
        if source.len() > MAX_EXPRESSION_BYTES {
            return Err(invalid(format!("the validator is longer than {MAX_EXPRESSION_BYTES} bytes")));
        }
        // The parser counts each operand of a chain such as `a + b + c` as a level.
        let expression = ENVIRONMENT
            .parser()
            .max_recursion_depth(MAX_NODES as u16)
            .parse(source)
            .map_err(|error| invalid(format!("the validator does not compile: {}", truncated(&error))))?;
        let mut analyzer =
            CelExpressionAnalyzer { scope: vec![VARIABLE.to_owned()], ..CelExpressionAnalyzer::default() };
        analyzer.visit(&expression, 0);
        if let Some(problem) = analyzer.problem {
            return Err(invalid(format!("the validator {problem}")));
        }
        let complexity = analyzer.complexity;
        if complexity.nodes > MAX_NODES {
            return Err(invalid(format!("the validator has more than {MAX_NODES} syntax nodes")));
        }
        if complexity.loop_depth > MAX_LOOP_DEPTH {
            return Err(invalid(format!("the validator nests loops more than {MAX_LOOP_DEPTH} levels deep")));
        }
        // Only regexes that turn out to be large need a reservation for the compiler's working memory.
        let compile = |max_bytes| pattern::compile(&analyzer.patterns, is_new, max_bytes);
        let (patterns, mut reservation) = match compile(pattern::SMALL_TOTAL_BYTES) {
            Ok(patterns) => (patterns, memory.reserve(0)?),
            Err(_) => {
                let reservation = memory.reserve(2 * pattern::MAX_TOTAL_BYTES)?;
                let patterns = compile(pattern::MAX_TOTAL_BYTES);
                (patterns.map_err(|reason| invalid(format!("the validator {reason}")))?, reservation)
            }
        };
        reservation.resize(source.len() + complexity.nodes as usize * NODE_BYTES + pattern::compiled_bytes(&patterns));
        Ok(Self {
            shortcut: Condition::compile(&expression),
            expression,
            complexity,
            patterns: Arc::new(patterns),
            members: analyzer.members,
            memory: Arc::clone(memory),
            reservation,
        })
    }

    /// Returns the dotted name of a column or struct field that the expression uses and `schema` lacks.
    pub(crate) fn find_unknown_column(&self, schema: &Schema) -> Option<String> {
        if schema.is_any_object() {
            return None;
        }
        self.members.iter().find_map(|path| {
            let mut columns = schema.columns();
            for (depth, name) in path.iter().enumerate() {
                match columns.iter().find(|column| column.name == *name).map(|column| &column.kind) {
                    Some(ColumnDataType::Struct(fields)) => columns = fields.as_slice(),
                    Some(_) => break,
                    None => return Some(path[..=depth].join(".")),
                }
            }
            None
        })
    }

    /// Returns true if validating a body of this size is fast enough to run on the HTTP thread.
    pub(crate) fn can_run_inline(&self, body_bytes: usize) -> bool {
        let CelExpressionComplexity { nodes, loop_depth, uses_regex, .. } = self.complexity;
        loop_depth == 0 && !uses_regex && nodes.saturating_mul(body_bytes as u64) <= INLINE_STEPS
    }

    /// Evaluates the validator for each canonical row, stopping after [`MAX_FAILURES`] failures.
    ///
    /// # Errors
    /// `Unprocessable` listing the failed entries, `Busy` if memory is short, or `Unavailable` if `deadline` passes.
    pub(crate) fn check(
        &self,
        rows: &RowBatch,
        schema: Option<&Schema>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        match self.find_failures(rows, schema, deadline)? {
            (failures, _) if failures.is_empty() => Ok(()),
            (failures, more) => Err(RequestError::validation_failed(&failures, more)),
        }
    }

    /// Evaluates the validator for the canonical rows of a publish frame, from the last row to the first failure.
    pub(crate) fn check_frame<'r>(
        &self,
        rows: impl DoubleEndedIterator<Item = &'r [u8]> + ExactSizeIterator,
        schema: Option<&Schema>,
        deadline: Instant,
    ) -> Option<FrameRefusal> {
        let context = Context::with_env(Arc::clone(&ENVIRONMENT));
        let _caches = match self.reserve_regex_caches() {
            Ok(reservation) => reservation,
            Err(error) => return Some(FrameRefusal::Unavailable(error.message)),
        };
        let check = |(index, row)| {
            let checked = match self.check_row(&context, row, schema) {
                Ok(checked) => checked,
                Err(error) => return Some(FrameRefusal::Unavailable(error.message)),
            };
            if Instant::now() > deadline {
                return Some(FrameRefusal::Unavailable("validation timed out; send smaller frames".to_owned()));
            }
            checked.err().map(|reason| FrameRefusal::InvalidRow { index, reason })
        };
        let doubtful = rows.enumerate().filter(|(_, row)| self.needs_interpreter(row, schema));
        pattern::with_patterns(&self.patterns, deadline, || doubtful.rev().find_map(check))
    }

    /// Builds the `Unprocessable` error for a batch whose `invalid` entries violate the schema, adding those of the
    /// remaining `rows` that fail the validator.
    #[must_use]
    pub(crate) fn combined_error(
        this: Option<&Self>,
        rows: &RowBatch,
        schema: Option<&Schema>,
        invalid: InvalidEntries,
        deadline: Instant,
    ) -> RequestError {
        match this {
            Some(validator) => validator.merge_failures(rows, schema, invalid, deadline),
            None => RequestError::validation_failed(&invalid, false),
        }
    }

    fn merge_failures(
        &self,
        rows: &RowBatch,
        schema: Option<&Schema>,
        invalid: InvalidEntries,
        deadline: Instant,
    ) -> RequestError {
        let (failing, mut more) = match self.find_failures(rows, schema, deadline) {
            Ok(found) => found,
            // If the CEL validator times out, report only the schema violations found earlier.
            Err(_) => return RequestError::validation_failed(&invalid, true),
        };
        // The validator saw only the entries that passed the schema check. Map its row indexes back to batch indexes by
        // counting the rejected entries before each.
        let mut before = 0;
        let mut failures = invalid;
        let indexes: Vec<usize> = failures.iter().map(|(index, _)| *index).collect();
        for (row, reason) in failing {
            while indexes.get(before).is_some_and(|invalid_index| *invalid_index <= row + before) {
                before += 1;
            }
            failures.push((row + before, reason));
        }
        failures.sort_by_key(|(index, _)| *index);
        more |= failures.len() > MAX_FAILURES;
        failures.truncate(MAX_FAILURES);
        RequestError::validation_failed(&failures, more)
    }

    /// Evaluates the CEL validator on `rows`. Returns the indexes and reasons of up to [`MAX_FAILURES`] rejected rows,
    /// and true if it stopped before checking all rows.
    fn find_failures(
        &self,
        rows: &RowBatch,
        schema: Option<&Schema>,
        deadline: Instant,
    ) -> Result<(InvalidEntries, bool), RequestError> {
        let _caches = self.reserve_regex_caches()?;
        pattern::with_patterns(&self.patterns, deadline, || self.check_rows(rows, schema, deadline))
    }

    fn reserve_regex_caches(&self) -> Result<Option<BudgetReservation>, RequestError> {
        self.complexity.uses_regex.then(|| self.memory.reserve(pattern::matching_bytes(&self.patterns))).transpose()
    }

    fn check_rows(
        &self,
        rows: &RowBatch,
        schema: Option<&Schema>,
        deadline: Instant,
    ) -> Result<(InvalidEntries, bool), RequestError> {
        let context = Context::with_env(Arc::clone(&ENVIRONMENT));
        let mut failures = Vec::new();
        for (index, row) in rows.iter().enumerate().filter(|(_, row)| self.needs_interpreter(row, schema)) {
            let checked = self.check_row(&context, row, schema)?;
            // Check the deadline before the result, so that an evaluation that ran out of time is not reported as an
            // invalid entry.
            if Instant::now() > deadline {
                return Err(RequestError::unavailable("validation timed out; send smaller batches"));
            }
            if let Err(reason) = checked {
                failures.push((index, reason));
                if failures.len() == MAX_FAILURES {
                    let more = index + 1 < rows.count();
                    return Ok((failures, more));
                }
            }
        }
        Ok((failures, false))
    }

    fn needs_interpreter(&self, row: &[u8], schema: Option<&Schema>) -> bool {
        !self.shortcut.as_ref().is_some_and(|shortcut| shortcut.accepts(row, schema))
    }

    /// Returns the verdict on one row, or fails if the memory to evaluate it is not available.
    fn check_row(
        &self,
        context: &Context<'_, '_>,
        row: &[u8],
        schema: Option<&Schema>,
    ) -> Result<Result<(), String>, RequestError> {
        let mut entry = match json::parse(row) {
            Ok(entry) => entry,
            Err(error) => return Ok(Err(error.to_string())),
        };
        decimal::to_numbers(&mut entry, schema.map_or(&[], Schema::columns));
        // Skip cost estimation if the row is short and the CEL expression has no loops and builds no large values: it
        // cannot exceed the limits.
        if !self.complexity.allocates && self.complexity.loop_depth == 0 && row.len() <= SHORT_ROW_BYTES {
            return Ok(self.evaluate(context, entry));
        }
        let cost = cost::estimate_cost(&self.expression, VARIABLE, &entry);
        if cost.memory_bytes > MAX_MEMORY_BYTES {
            return Ok(Err(format!(
                "the validator would need more than {} MiB for this entry",
                MAX_MEMORY_BYTES >> 20
            )));
        }
        if cost.steps > MAX_STEPS_PER_ENTRY {
            let steps = cost.steps;
            return Ok(Err(format!(
                "the validator would take {steps} steps for this entry; the limit is {MAX_STEPS_PER_ENTRY}"
            )));
        }
        let _values = self.memory.reserve(cost.memory_bytes as usize)?;
        Ok(self.evaluate(context, entry))
    }

    fn evaluate(&self, context: &Context<'_, '_>, entry: JsonValue) -> Result<(), String> {
        let mut scope = context.new_inner_scope();
        scope.add_variable_from_value(VARIABLE, value(entry));
        match Value::resolve(&self.expression, &scope) {
            Ok(Value::Bool(true)) => Ok(()),
            Ok(Value::Bool(false)) => Err("the validator returned false".to_owned()),
            Ok(_) => Err("the validator did not return a boolean".to_owned()),
            Err(error) => Err(format!("the validator failed: {}", truncated(&error))),
        }
    }
}

/// Formats at most 200 bytes of an error. Interpreter errors can quote whole entries, so the rest is never formatted.
fn truncated(error: &impl Display) -> String {
    let mut buffer = [0; 200];
    let mut text = Cursor::new(&mut buffer[..]);
    let is_truncated = write!(text, "{error}").is_err();
    let written = text.position() as usize;
    let whole = buffer[..written].utf8_chunks().next().map_or("", |chunk| chunk.valid());
    format!("{whole}{}", if is_truncated { "…" } else { "" })
}

/// Converts JSON to a CEL value. Integers that do not fit in 64 bits become doubles.
fn value(json: JsonValue) -> Value {
    match json {
        JsonValue::Null => Value::Null,
        JsonValue::Bool(value) => Value::Bool(value),
        JsonValue::Int(value) => Value::Int(value),
        JsonValue::BigInt(digits) => match digits.parse() {
            Ok(value) => Value::UInt(value),
            Err(_) => Value::Float(digits.parse().unwrap_or(f64::INFINITY)),
        },
        JsonValue::Float(value) | JsonValue::LongFloat { nearest: value, .. } => Value::Float(value),
        JsonValue::String(text) => Value::String(Arc::new(text)),
        JsonValue::Array(items) => Value::List(Arc::new(items.into_iter().map(value).collect())),
        JsonValue::Object(members) => {
            let map: HashMap<Key, Value> =
                members.into_iter().map(|(key, member)| (Key::String(Arc::new(key)), value(member))).collect();
            Value::Map(Map { map: Arc::new(map) })
        }
    }
}

/// Syntax tree visitor that measures a CEL expression and rejects unknown names.
#[derive(Default)]
struct CelExpressionAnalyzer {
    complexity: CelExpressionComplexity,
    /// The regex patterns that appear as string literals in the CEL expression.
    patterns: Vec<String>,
    members: Vec<Vec<String>>,
    /// Names of the CEL variables in scope at the node being visited.
    scope: Vec<String>,
    problem: Option<String>,
}

impl CelExpressionAnalyzer {
    fn visit(&mut self, expression: &IdedExpr, depth: u32) {
        self.complexity.nodes += 1;
        let is_entry_hidden = self.scope[1..].iter().any(|bound| bound == VARIABLE);
        if !is_entry_hidden {
            self.members.extend(entry_member(expression).filter(|path| !path.is_empty()));
        }
        match &expression.expr {
            Expr::Unspecified | Expr::Literal(_) => {}
            Expr::Ident(name) => {
                if !self.scope.iter().any(|bound| bound == name) && !TYPES.contains(&name.as_str()) {
                    self.reject(format!("uses the unknown variable {name:?}; only {VARIABLE:?} is defined"));
                }
            }
            Expr::Select(_) if path(expression).is_some_and(|path| QUALIFIED_TYPES.contains(&path.as_str())) => {}
            Expr::Select(select) => self.visit(&select.operand, depth),
            Expr::Call(call) => {
                let name = call.func_name.as_str();
                self.complexity.allocates |= !(cost::returns_scalar(name) || ["_?_:_", "_[_]"].contains(&name));
                let text = match call.args.last().map(|last| &last.expr) {
                    Some(Expr::Literal(LiteralValue::String(text))) => Some(text.inner()),
                    _ => None,
                };
                if name == "matches" {
                    self.complexity.uses_regex = true;
                    self.patterns.extend(text.map(str::to_owned));
                }
                if name == duration::CHECK_DURATION {
                    // A macro inserts this call to validate `duration()` arguments, so it does not count against the
                    // expression's node limit.
                    self.complexity.nodes -= 1;
                    if let Some(text) = text.filter(|text| !duration::is_valid_duration(text)) {
                        self.reject(format!("has an invalid duration {text:?}; {}", duration::SYNTAX_HINT));
                    }
                }
                // Reject calls to unknown CEL functions. A name with a leading dot (`.duration`) is rejected too,
                // because it would bypass the checks and macros that match on the plain name.
                if name.starts_with(|first: char| first == '.' || first.is_ascii_alphabetic())
                    && !FUNCTIONS.contains(&name)
                {
                    self.reject(format!("calls the unknown function {name:?}"));
                }
                if let Some(target) = &call.target {
                    // In a CEL call such as `optional.of(x)`, `optional` is a namespace and must not be reported as an
                    // unknown variable.
                    if !matches!(&target.expr, Expr::Ident(name) if name == "optional") {
                        self.visit(target, depth);
                    }
                }
                call.args.iter().for_each(|argument| self.visit(argument, depth));
            }
            Expr::List(list) => {
                self.complexity.allocates |=
                    list.elements.iter().any(|element| !matches!(element.expr, Expr::Literal(_)));
                list.elements.iter().for_each(|element| self.visit(element, depth));
            }
            Expr::Map(map) => {
                self.complexity.allocates = true;
                map.entries.iter().for_each(|entry| self.entry(&entry.expr, depth));
            }
            Expr::Struct(literal) => {
                self.reject(format!("constructs the message {:?}; messages are not supported", literal.type_name));
            }
            Expr::Comprehension(comprehension) => {
                self.visit(&comprehension.iter_range, depth);
                self.visit(&comprehension.accu_init, depth);
                let before = self.scope.len();
                self.scope.push(comprehension.accu_var.clone());
                self.scope.push(comprehension.iter_var.clone());
                self.scope.extend(comprehension.iter_var2.clone());
                self.complexity.loop_depth = self.complexity.loop_depth.max(depth + 1);
                self.visit(&comprehension.loop_cond, depth + 1);
                self.visit(&comprehension.loop_step, depth + 1);
                self.visit(&comprehension.result, depth);
                self.scope.truncate(before);
            }
        }
    }

    fn entry(&mut self, entry: &EntryExpr, depth: u32) {
        match entry {
            EntryExpr::StructField(field) => self.visit(&field.value, depth),
            EntryExpr::MapEntry(entry) => {
                self.visit(&entry.key, depth);
                self.visit(&entry.value, depth);
            }
        }
    }

    fn reject(&mut self, reason: String) {
        self.problem.get_or_insert(reason);
    }
}

/// Returns the names by which `entry.a["b"]`, `entry.?a` or `"a" in entry` reaches a member of the entry.
fn entry_member(expression: &IdedExpr) -> Option<Vec<String>> {
    let (parent, name) = match &expression.expr {
        Expr::Ident(name) if name == VARIABLE => return Some(Vec::new()),
        Expr::Select(select) => (&*select.operand, select.field.as_str()),
        Expr::Call(call) => match (call.func_name.as_str(), &call.args[..]) {
            ("_[_]" | "_[?_]" | "_?._", [parent, key]) | ("@in", [key, parent]) => match &key.expr {
                Expr::Literal(LiteralValue::String(name)) => (parent, name.inner()),
                _ => return None,
            },
            _ => return None,
        },
        _ => return None,
    };
    let mut path = entry_member(parent)?;
    path.push(name.to_owned());
    Some(path)
}

/// Runs `work`, which compiles or evaluates validators, on a thread whose stack is large enough for that.
///
/// # Errors
/// Those of `work`, or if the thread cannot be started.
pub(crate) fn with_validator_stack<T: Send>(
    work: impl FnOnce() -> Result<T, RequestError> + Send,
) -> Result<T, RequestError> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(VALIDATOR_STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| RequestError::unavailable(format!("cannot start a thread: {error}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the dotted name, such as `a.b.c`, that a chain of field selections spells.
fn path(expression: &IdedExpr) -> Option<String> {
    match &expression.expr {
        Expr::Ident(name) => Some(name.clone()),
        Expr::Select(select) if !select.test => Some(path(&select.operand)? + "." + &select.field),
        _ => None,
    }
}

pub(crate) mod cost;
mod decimal;
pub(crate) mod duration;
pub(crate) mod macros;
pub(crate) mod memory;
pub(crate) mod pattern;
pub(crate) mod regex_cost;
mod shortcut;
#[cfg(test)]
mod tests;
pub(crate) mod timestamp;
