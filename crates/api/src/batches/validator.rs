//! Validators (docs/batches.md, "Validators"): a CEL expression that every inserted entry has to make true.
//!
//! The interpreter has no bounds of its own, so an expression is measured when it is compiled: how many steps it has,
//! how deep it iterates, whether it builds anything. What it would take of an entry is reckoned before anything is
//! evaluated, and an entry that would cost too much fails. A deadline bounds all entries of a batch together.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::{Cursor, Write as _};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use cel::common::ast::{EntryExpr, Expr, LiteralValue};
use cel::objects::{Key, Map};
use cel::{Context, Env, IdedExpr, Program, Value};
use streamcast_proto::schema::json;
use streamcast_proto::schema::json::Json;
use streamcast_proto::wire::RowBatch;

use super::body::Misfits;
use super::error::ApiError;
use super::limits::MAX_FAILURES;
use super::pattern::{self, Patterns};
use super::{duration, growth, utc};

/// Bytes of an expression.
pub const MAX_EXPRESSION_BYTES: usize = 4096;

/// Steps of an expression.
const MAX_STEPS: u64 = 512;

/// Iterations inside each other.
const MAX_ITERATIONS: u32 = 2;

/// What one entry may cost, in steps.
const MAX_COST: u64 = 20_000_000;

/// Bytes of the largest value that may be made of an entry, about.
const MAX_MEMORY_BYTES: u64 = 64 << 20;

/// Bytes of an entry of which a copy for each step takes less than that.
const SHORT_ROW_BYTES: usize = 2048;

/// The one variable.
const VARIABLE: &str = "entry";

/// Functions there are, beside operators.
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

/// Names of types, which expressions compare with what `type` gives.
const TYPES: [&str; 11] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "optional_type", "string", "type", "uint"];

/// Types whose names have dots in them.
const QUALIFIED_TYPES: [&str; 2] = ["google.protobuf.Duration", "google.protobuf.Timestamp"];

static STANDARD: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib();
    pattern::declare(&mut env);
    utc::declare(&mut env);
    duration::declare(&mut env);
    Arc::new(env)
});

/// Steps for all bytes of a body that may be taken where others wait.
const QUICK_COST: u64 = 64 << 10;

/// A compiled validator.
#[derive(Debug)]
pub struct Validator {
    program: Program,
    measure: Measure,
    patterns: Arc<Patterns>,
}

/// What an expression costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Measure {
    steps: u64,
    /// The deepest iteration.
    iterations: u32,
    /// Whether a regular expression is matched.
    matches: bool,
    /// Whether it makes anything that is larger than a number.
    grows: bool,
}

impl Validator {
    /// Compiles an expression that somebody sets: what would fail for every entry is refused as well.
    ///
    /// # Errors
    /// 400 `invalid_validator` with what is wrong.
    pub fn accept(source: &str) -> Result<Self, ApiError> {
        Self::compile_with(source, true)
    }

    /// Compiles an expression over `entry`.
    ///
    /// # Errors
    /// 400 `invalid_validator` with what is wrong.
    pub fn compile(source: &str) -> Result<Self, ApiError> {
        Self::compile_with(source, false)
    }

    fn compile_with(source: &str, is_new: bool) -> Result<Self, ApiError> {
        let refuse = |why: String| ApiError::new(400, "invalid_validator", why);
        if source.len() > MAX_EXPRESSION_BYTES {
            return Err(refuse(format!("the validator has over {MAX_EXPRESSION_BYTES} bytes")));
        }
        let program = STANDARD
            .compile(source)
            .map_err(|error| refuse(format!("the validator does not compile: {}", beginning(&error))))?;
        let mut measuring = Measuring { bound: vec![VARIABLE.to_owned()], ..Measuring::default() };
        measuring.visit(program.expression(), 0);
        if let Some(wrong) = measuring.wrong {
            return Err(refuse(format!("the validator {wrong}")));
        }
        let measure = measuring.measure;
        if measure.steps > MAX_STEPS {
            return Err(refuse(format!("the validator has over {MAX_STEPS} steps")));
        }
        if measure.iterations > MAX_ITERATIONS {
            return Err(refuse(format!("the validator iterates over {MAX_ITERATIONS} levels deep")));
        }
        let patterns =
            pattern::compile(measuring.patterns, is_new).map_err(|why| refuse(format!("the validator {why}")))?;
        Ok(Self { program, measure, patterns: Arc::new(patterns) })
    }

    /// Whether a body of so many bytes is checked before anybody who waits for it would notice.
    pub fn is_quick(&self, body_bytes: usize) -> bool {
        let Measure { steps, iterations, matches, .. } = self.measure;
        iterations == 0 && !matches && steps.saturating_mul(body_bytes as u64) <= QUICK_COST
    }

    /// Checks stored rows. Nothing is said about rows after the hundredth that fails.
    ///
    /// # Errors
    /// 422 with the entries that fail, 503 when `deadline` passes first.
    pub fn check(&self, rows: &RowBatch, deadline: Instant) -> Result<(), ApiError> {
        match self.failing(rows, deadline)? {
            (failures, _) if failures.is_empty() => Ok(()),
            (failures, more) => Err(ApiError::failures(&failures, more)),
        }
    }

    /// The refusal of a batch in which some entries are `misfits` already; `rows` are those of the others, of which the validator
    /// may have more to say.
    #[must_use]
    pub fn refusal(this: Option<&Self>, rows: &RowBatch, misfits: Misfits, deadline: Instant) -> ApiError {
        match this {
            Some(validator) => validator.refuse_also(rows, misfits, deadline),
            None => ApiError::failures(&misfits, false),
        }
    }

    fn refuse_also(&self, rows: &RowBatch, misfits: Misfits, deadline: Instant) -> ApiError {
        let (failing, mut more) = match self.failing(rows, deadline) {
            Ok(found) => found,
            // What is known already is reason enough.
            Err(_) => return ApiError::failures(&misfits, true),
        };
        // A row's place among all entries: behind every misfit that comes before it.
        let mut before = 0;
        let mut failures = misfits;
        let places: Vec<usize> = failures.iter().map(|(place, _)| *place).collect();
        for (row, reason) in failing {
            while places.get(before).is_some_and(|misfit| *misfit <= row + before) {
                before += 1;
            }
            failures.push((row + before, reason));
        }
        failures.sort_by_key(|(place, _)| *place);
        more |= failures.len() > MAX_FAILURES;
        failures.truncate(MAX_FAILURES);
        ApiError::failures(&failures, more)
    }

    /// The first hundred rows that fail, by their place, and whether there may be more.
    fn failing(&self, rows: &RowBatch, deadline: Instant) -> Result<(Misfits, bool), ApiError> {
        pattern::with(&self.patterns, deadline, || self.check_rows(rows, deadline))
    }

    fn check_rows(&self, rows: &RowBatch, deadline: Instant) -> Result<(Misfits, bool), ApiError> {
        let context = Context::with_env(Arc::clone(&STANDARD));
        let mut failures = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            let checked = self.check_row(&context, row);
            // An entry fails as well when time is up while it is looked at.
            if Instant::now() > deadline {
                return Err(ApiError::unavailable(
                    "the validator takes too long for so many entries; send fewer at once",
                ));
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

    fn check_row(&self, context: &Context<'_, '_>, row: &[u8]) -> Result<(), String> {
        let entry = json::parse(row).map_err(|error| error.to_string())?;
        // Anything else goes through the entry once a step at most, and keeps as many copies.
        if self.measure.grows || self.measure.iterations > 0 || row.len() > SHORT_ROW_BYTES {
            let taken = growth::taken(self.program.expression(), VARIABLE, &entry);
            if taken.memory_bytes > MAX_MEMORY_BYTES {
                return Err(format!("the validator would make over {} MiB of it", MAX_MEMORY_BYTES >> 20));
            }
            if taken.steps > MAX_COST {
                let steps = taken.steps;
                return Err(format!("the validator would take {steps} steps for it; at most {MAX_COST} are allowed"));
            }
        }
        let mut scope = context.new_inner_scope();
        scope.add_variable_from_value(VARIABLE, value(entry));
        match self.program.execute(&scope) {
            Ok(Value::Bool(true)) => Ok(()),
            Ok(Value::Bool(false)) => Err("the validator is false".to_owned()),
            Ok(_) => Err("the validator gives no boolean".to_owned()),
            Err(error) => Err(format!("the validator fails: {}", beginning(&error))),
        }
    }
}

/// Errors of the interpreter may quote whole entries, and at many times their size: no more is written than is told.
fn beginning(error: &impl Display) -> String {
    let mut room = [0; 200];
    let mut text = Cursor::new(&mut room[..]);
    let is_cut = write!(text, "{error}").is_err();
    let written = text.position() as usize;
    let whole = room[..written].utf8_chunks().next().map_or("", |chunk| chunk.valid());
    format!("{whole}{}", if is_cut { "…" } else { "" })
}

/// An entry as the interpreter knows values. Integers that fit no 64 bits become doubles.
fn value(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(value),
        Json::Int(value) => Value::Int(value),
        Json::Wide(digits) => match digits.parse() {
            Ok(value) => Value::UInt(value),
            Err(_) => Value::Float(digits.parse().unwrap_or(f64::INFINITY)),
        },
        Json::Float(value) => Value::Float(value),
        Json::String(text) => Value::String(Arc::new(text)),
        Json::Array(items) => Value::List(Arc::new(items.into_iter().map(value).collect())),
        Json::Object(members) => {
            let map: HashMap<Key, Value> =
                members.into_iter().map(|(key, member)| (Key::String(Arc::new(key)), value(member))).collect();
            Value::Map(Map { map: Arc::new(map) })
        }
    }
}

/// Walks an expression.
#[derive(Default)]
struct Measuring {
    measure: Measure,
    /// The regular expressions that stand in the text.
    patterns: Vec<String>,
    /// Variables in scope.
    bound: Vec<String>,
    wrong: Option<String>,
}

impl Measuring {
    fn visit(&mut self, expression: &IdedExpr, depth: u32) {
        self.measure.steps += 1;
        match &expression.expr {
            Expr::Unspecified | Expr::Literal(_) => {}
            Expr::Ident(name) => {
                if !self.bound.iter().any(|bound| bound == name) && !TYPES.contains(&name.as_str()) {
                    self.refuse(format!("names {name:?}; only {VARIABLE:?} is known"));
                }
            }
            Expr::Select(_) if path(expression).is_some_and(|path| QUALIFIED_TYPES.contains(&path.as_str())) => {}
            Expr::Select(select) => self.visit(&select.operand, depth),
            Expr::Call(call) => {
                let name = call.func_name.as_str();
                self.measure.grows |= !(growth::is_small(name) || ["_?_:_", "_[_]"].contains(&name));
                let text = match call.args.last().map(|last| &last.expr) {
                    Some(Expr::Literal(LiteralValue::String(text))) => Some(text.inner()),
                    _ => None,
                };
                if name == "matches" {
                    self.measure.matches = true;
                    self.patterns.extend(text.map(str::to_owned));
                }
                if name == duration::WHOLE {
                    // Nobody has written this step.
                    self.measure.steps -= 1;
                    if let Some(text) = text.filter(|text| !duration::is_whole(text)) {
                        self.refuse(format!("has the duration {text:?}; {}", duration::FORM));
                    }
                }
                // With a dot before it, a function would be called past all that is looked at here.
                if name.starts_with(|first: char| first == '.' || first.is_ascii_alphabetic())
                    && !FUNCTIONS.contains(&name)
                {
                    self.refuse(format!("calls {name:?}, which is not a function"));
                }
                if let Some(target) = &call.target {
                    // `optional` is a name space and no variable.
                    if !matches!(&target.expr, Expr::Ident(name) if name == "optional") {
                        self.visit(target, depth);
                    }
                }
                call.args.iter().for_each(|argument| self.visit(argument, depth));
            }
            Expr::List(list) => {
                self.measure.grows |= list.elements.iter().any(|element| !matches!(element.expr, Expr::Literal(_)));
                list.elements.iter().for_each(|element| self.visit(element, depth));
            }
            Expr::Map(map) => {
                self.measure.grows = true;
                map.entries.iter().for_each(|entry| self.entry(&entry.expr, depth));
            }
            Expr::Struct(literal) => {
                self.refuse(format!("makes a {:?}; there are no messages here", literal.type_name));
            }
            Expr::Comprehension(each) => {
                self.visit(&each.iter_range, depth);
                self.visit(&each.accu_init, depth);
                let before = self.bound.len();
                self.bound.push(each.accu_var.clone());
                self.bound.push(each.iter_var.clone());
                self.bound.extend(each.iter_var2.clone());
                self.measure.iterations = self.measure.iterations.max(depth + 1);
                self.visit(&each.loop_cond, depth + 1);
                self.visit(&each.loop_step, depth + 1);
                self.visit(&each.result, depth);
                self.bound.truncate(before);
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

    fn refuse(&mut self, why: String) {
        self.wrong.get_or_insert(why);
    }
}

/// Names that are joined by dots, as one.
fn path(expression: &IdedExpr) -> Option<String> {
    match &expression.expr {
        Expr::Ident(name) => Some(name.clone()),
        Expr::Select(select) if !select.test => Some(path(&select.operand)? + "." + &select.field),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
