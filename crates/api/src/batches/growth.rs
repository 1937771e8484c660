//! What an expression takes of an entry. Joined with itself a text doubles, and thirty such steps in a row make gigabytes of a
//! word; a list that is made in a loop over another has as many as both together, and loops multiply. The interpreter has no
//! bound for that, so it is reckoned before anything is evaluated, from the parts of the entry as they are.

use std::collections::HashMap;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue};
use streamcast_proto::schema::json::Json;

use super::duration;

/// Bytes that a value takes besides those of its text, about.
const VALUE_BYTES: u64 = 48;

/// Steps to compile a regular expression that an entry brings along, at most.
const COMPILING: u64 = 5_000;

/// Names that are looked for in a scope in the time of a step.
const LOOKUPS_IN_A_STEP: usize = 8;

/// The longest text of a number: doubles are written without an exponent.
const NUMBER_BYTES: usize = 327;

/// Operators and functions whose result is one small value whatever they are given.
const SMALL: [&str; 33] = [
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

/// Those that never go through what they are given.
const INDIFFERENT: [&str; 7] = ["_&&_", "_||_", "!_", "_?_:_", "@not_strictly_false", "type", "hasValue"];

/// Those whose errors, if they have any, name types and have no values.
const COMPARING: [&str; 7] = ["_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_", "@in"];

/// How much there is of something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Amount {
    /// Values, those inside of others included, and names of members.
    values: u64,
    /// Bytes of their texts.
    bytes: u64,
}

impl Amount {
    const ONE: Self = Self { values: 1, bytes: 0 };

    fn text(bytes: usize) -> Self {
        Self { values: 1, bytes: bytes as u64 }
    }

    fn and(self, other: Self) -> Self {
        Self { values: self.values.saturating_add(other.values), bytes: self.bytes.saturating_add(other.bytes) }
    }

    fn without(self, other: Self) -> Self {
        Self { values: self.values.saturating_sub(other.values), bytes: self.bytes.saturating_sub(other.bytes) }
    }

    fn times(self, times: u64) -> Self {
        Self { values: self.values.saturating_mul(times), bytes: self.bytes.saturating_mul(times) }
    }

    fn or(self, other: Self) -> Self {
        Self { values: self.values.max(other.values), bytes: self.bytes.max(other.bytes) }
    }

    fn at_most(self, other: Self) -> Self {
        Self { values: self.values.min(other.values), bytes: self.bytes.min(other.bytes) }
    }

    fn memory_bytes(self) -> u64 {
        self.values.saturating_mul(VALUE_BYTES).saturating_add(self.bytes)
    }

    /// What it takes to copy or compare it: that is done with many values in the time of a step.
    fn steps(self) -> u64 {
        self.values / 4 + self.bytes / 1024
    }
}

/// How large a value may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Size {
    all: Amount,
    /// How often a loop over it goes round.
    items: u64,
    /// The largest of its items.
    item: Amount,
}

impl Size {
    const ONE: Self = Self { all: Amount::ONE, items: 0, item: Amount { values: 0, bytes: 0 } };

    fn of(json: &Json) -> Self {
        match json {
            Json::Array(items) => Self::list(items.iter().map(|item| Self::of(item).all)),
            Json::Object(members) => {
                Self::list(members.iter().map(|(name, value)| Amount::text(name.len()).and(Self::of(value).all)))
            }
            Json::String(text) => Self { all: Amount::text(text.len()), ..Self::ONE },
            _ => Self::ONE,
        }
    }

    /// A list or map of these. What is taken out of nothing is a value too: an optional that has none.
    fn list(items: impl Iterator<Item = Amount>) -> Self {
        items.map(|item| item.or(Amount::ONE)).fold(Self::ONE, |list, item| Self {
            all: list.all.and(item),
            items: list.items + 1,
            item: list.item.or(item),
        })
    }

    /// Something inside of something of this amount: nothing else is known of it.
    fn inside(all: Amount) -> Self {
        Self { all, items: all.values, item: all }
    }

    fn and(self, other: Self) -> Self {
        Self {
            all: self.all.and(other.all),
            items: self.items.saturating_add(other.items),
            item: self.item.or(other.item),
        }
    }

    fn or(self, other: Self) -> Self {
        Self { all: self.all.or(other.all), items: self.items.max(other.items), item: self.item.or(other.item) }
    }
}

/// What an expression takes at most for one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Taken {
    /// Bytes of the largest value, with those that wait for it.
    pub memory_bytes: u64,
    /// Steps, those in loops as often as they are made.
    pub steps: u64,
}

/// Whether a function or operator never makes a copy of what it is given.
pub(super) fn is_small(name: &str) -> bool {
    SMALL.contains(&name)
}

/// Reckons what `expression` takes at most for an entry, which it calls `variable`.
pub(super) fn taken(expression: &IdedExpr, variable: &str, entry: &Json) -> Taken {
    let (bound, sizes) = Default::default();
    let mut growth = Growth { variable, entry, bound, sizes, held_bytes: 0, error_bytes: 0, memory_bytes: 0 };
    let (_, steps) = growth.visit(expression);
    Taken { memory_bytes: growth.memory_bytes, steps }
}

/// The members that an expression ends with: two in `a.b.c`.
fn dots(expression: &IdedExpr) -> usize {
    if let Expr::Select(select) = &expression.expr { 1 + dots(&select.operand) } else { 0 }
}

struct Growth<'e> {
    variable: &'e str,
    entry: &'e Json,
    /// Variables in scope.
    bound: Vec<(&'e str, Size)>,
    /// Sizes of parts of the entry that were asked for, by where they are.
    sizes: HashMap<*const Json, Size>,
    /// Of values that were made and wait for the one that is being made: operands before it, at every level above.
    held_bytes: u64,
    /// Of the largest error that the operand which is being visited may end in: one has copies of what did not fit.
    error_bytes: u64,
    memory_bytes: u64,
}

impl<'e> Growth<'e> {
    /// The size of an expression's value, and its steps.
    fn visit(&mut self, expression: &'e IdedExpr) -> (Size, u64) {
        let held_bytes = self.held_bytes;
        let (size, steps) = match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => {
                (Size { all: Amount::text(text.inner().len()), ..Size::ONE }, 0)
            }
            Expr::Literal(LiteralValue::Bytes(bytes)) => {
                (Size { all: Amount::text(bytes.inner().len()), ..Size::ONE }, 0)
            }
            Expr::Unspecified | Expr::Literal(_) | Expr::Struct(_) => (Size::ONE, 0),
            Expr::Select(select) if select.test => (Size::ONE, self.visit(&select.operand).1),
            _ if let Some(part) = self.part(expression) => (self.size_of(part), 0),
            // A name of a type, or of functions, if it is no variable.
            Expr::Ident(name) => {
                let bound = self.bound.iter().rev().find(|(bound, _)| bound == name);
                (bound.map_or(Size::ONE, |(_, size)| *size), 0)
            }
            Expr::Select(select) => {
                let (size, steps) = self.visit(&select.operand);
                (Size::inside(size.item), steps.saturating_add(size.item.steps()))
            }
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.made_of(list.elements.iter().map(|element| vec![element])),
            Expr::Map(map) => {
                let (size, steps) = self.made_of(map.entries.iter().map(|entry| match &entry.expr {
                    EntryExpr::StructField(field) => vec![&field.value],
                    EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                }));
                // What is no key, or one twice, is in the error.
                self.error_bytes = self.error_bytes.max(size.item.memory_bytes());
                (size, steps)
            }
            Expr::Comprehension(each) => self.comprehension(each),
        };
        self.held_bytes = held_bytes;
        self.memory_bytes = self.memory_bytes.max(held_bytes.saturating_add(size.all.memory_bytes()));
        // Every beginning of a dotted name is looked for in every scope.
        let lookups = (dots(expression) * self.bound.len() / LOOKUPS_IN_A_STEP) as u64;
        (size, steps.saturating_add(1 + lookups))
    }

    fn size_of(&mut self, part: &Json) -> Size {
        *self.sizes.entry(part).or_insert_with(|| Size::of(part))
    }

    fn call(&mut self, call: &'e CallExpr) -> (Size, u64) {
        let mut steps = 0_u64;
        // Arguments are evaluated first, and wait for the target. From here on that is the first.
        let parts = call.args.iter().chain(call.target.as_deref());
        let mut sizes: Vec<Size> = parts.map(|part| self.operand(call, part, &mut steps)).collect();
        sizes.rotate_right(usize::from(call.target.is_some()));
        let looked_at = self.looked_at(call, &sizes);
        let (size, copied) = match call.func_name.as_str() {
            name if is_small(name) => (Size::ONE, 0),
            "_?_:_" => (sizes.iter().skip(1).copied().fold(Size::default(), Size::or), 0),
            // What is inside of an optional is copied.
            "_[?_]" | "_?._" if let Some(member) = self.indexed(call) => {
                let size = self.size_of(member);
                (size, size.all.steps())
            }
            "_[_]" | "_[?_]" | "_?._" => {
                let item = sizes.first().map_or(Amount::ONE, |size| size.item);
                (Size::inside(item), item.steps())
            }
            name => {
                let least = if name == "string" { Amount::text(NUMBER_BYTES) } else { Amount::default() };
                let size = sizes.iter().copied().fold(Size::default(), Size::and);
                let size = Size { all: size.all.or(least), ..size };
                (size, size.all.steps())
            }
        };
        (size, steps.saturating_add(looked_at).saturating_add(copied))
    }

    /// As [`Growth::add`]. `&&` and `||` go on after an error, which waits as a value would.
    fn operand(&mut self, call: &CallExpr, part: &'e IdedExpr, steps: &mut u64) -> Size {
        let before = std::mem::take(&mut self.error_bytes);
        let size = self.add(part, steps);
        if matches!(call.func_name.as_str(), "_&&_" | "_||_") {
            self.held_bytes = self.held_bytes.saturating_add(self.error_bytes);
        }
        self.error_bytes = self.error_bytes.max(before);
        size
    }

    /// The steps to look at what a function is given: it may go through all of it, if only to say that it does not fit.
    fn looked_at(&mut self, call: &CallExpr, sizes: &[Size]) -> u64 {
        let name = call.func_name.as_str();
        if INDIFFERENT.contains(&name) {
            return 0;
        }
        let is_written = call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(_)));
        let (container, place) = match name {
            "@in" => (call.args.last(), 1),
            _ => (call.target.as_deref().or(call.args.first()), 0),
        };
        // Nobody goes through a map to find a key, or through a list to count it.
        // But the error for a fraction as an index has a copy of the list, and that for a text which is indexed has the text.
        let is_fraction =
            call.args.last().is_some_and(|last| matches!(last.expr, Expr::Literal(LiteralValue::Double(_))));
        let is_index = name == "_[_]" && is_written && !is_fraction;
        let seen = |size: &Size| match container.and_then(|container| self.part(container)) {
            Some(Json::Object(_)) if matches!(name, "size" | "_[_]" | "_[?_]" | "_?._" | "@in") => Amount::default(),
            Some(Json::Array(_)) if name == "size" || is_index => Amount::default(),
            _ if is_index => Amount { values: 0, ..size.all },
            _ => size.all,
        };
        let seen = sizes.iter().enumerate().map(|(at, size)| if at == place { seen(size) } else { size.all });
        let all = seen.fold(Amount::default(), Amount::and);
        if !COMPARING.contains(&name) {
            self.error_bytes = self.error_bytes.max(all.memory_bytes());
        }
        let compiling = if name == "matches" && !is_written { COMPILING } else { 0 };
        // Functions read texts by the character, and so does who looks for a key. Other operators take them by the block.
        let read = match name {
            "@in" | "_[_]" | "_[?_]" => sizes.get(1 - place).map_or(0, |key| key.all.bytes),
            // It may have a number for every two bytes, and is read twice. Rounds are summed up as if no cost had a ceiling.
            "@duration" if is_written => all.bytes * 8,
            "@duration" => duration::MAX_BYTES as u64 * 8,
            _ if name.starts_with(|first: char| first.is_ascii_alphabetic()) => all.bytes,
            _ => 0,
        };
        all.steps().saturating_add(read / 32).saturating_add(compiling)
    }

    fn comprehension(&mut self, each: &'e ComprehensionExpr) -> (Size, u64) {
        let mut around = 0_u64;
        let range = self.add(&each.iter_range, &mut around);
        let start = self.add(&each.accu_init, &mut around);
        let is_list = matches!(each.accu_init.expr, Expr::List(_));
        let (before, held_bytes) = (self.bound.len(), self.held_bytes);
        let round = |growth: &mut Self, item: Amount| {
            let mut steps = 1;
            growth.bound.push((&each.accu_var, if is_list { Size::default() } else { start }));
            growth.bound.push((&each.iter_var, Size::inside(item)));
            growth.bound.extend(each.iter_var2.as_deref().map(|name| (name, Size::inside(item))));
            growth.add(&each.loop_cond, &mut steps);
            let size = growth.add(&each.loop_step, &mut steps);
            growth.bound.truncate(before);
            growth.held_bytes = held_bytes;
            (size, steps)
        };
        // All rounds together take no more than each would with the largest item. Nor do they take more than each would with
        // nothing, and one with all items at once. Where one item is far larger than the others, that is less.
        let elsewhere_bytes = std::mem::take(&mut self.memory_bytes);
        let (largest, largest_steps) = round(self, range.item);
        let round_bytes = self.memory_bytes;
        let (least, least_steps) = round(self, Amount::default());
        let (whole, whole_steps) =
            if range.item == range.all { (largest, largest_steps) } else { round(self, range.all) };
        let looped = largest_steps.saturating_mul(range.items);
        let looped = looped.min(least_steps.saturating_mul(range.items).saturating_add(whole_steps));
        let kept = if is_list {
            let added = largest.all.times(range.items);
            let added = added.at_most(least.all.times(range.items).and(whole.all.without(least.all)));
            let items = largest.items.saturating_mul(range.items);
            start.and(Size { all: added, items, item: largest.item })
        } else {
            start.or(whole)
        };
        self.bound.push((&each.accu_var, kept));
        let result = self.add(&each.result, &mut around);
        self.bound.truncate(before);
        // What the rounds before have made is there during the last.
        self.memory_bytes =
            self.memory_bytes.max(elsewhere_bytes).max(round_bytes.saturating_add(kept.all.memory_bytes()));
        // Items are copied for their rounds, and so is what comes of them.
        let copied = range.all.and(kept.all).and(result.all).steps();
        (result, looped.saturating_add(around).saturating_add(copied))
    }

    /// The part of the entry that written names lead to, behind dots or in brackets.
    fn part(&self, expression: &IdedExpr) -> Option<&'e Json> {
        match &expression.expr {
            Expr::Ident(name) if *name == *self.variable && !self.bound.iter().any(|(bound, _)| bound == name) => {
                Some(self.entry)
            }
            Expr::Select(select) if !select.test => self.member(&select.operand, &select.field),
            Expr::Call(call) if call.func_name == "_[_]" => self.indexed(call),
            _ => None,
        }
    }

    /// The member of a part of the entry that a call asks for by a written name.
    fn indexed(&self, call: &CallExpr) -> Option<&'e Json> {
        let [object, IdedExpr { expr: Expr::Literal(LiteralValue::String(name)), .. }] = &call.args[..] else {
            return None;
        };
        self.member(object, name.inner())
    }

    /// One that is not there is as small as a null.
    fn member(&self, object: &IdedExpr, wanted: &str) -> Option<&'e Json> {
        let Json::Object(members) = self.part(object)? else { return None };
        Some(members.iter().find(|(name, _)| *name == *wanted).map_or(&Json::Null, |(_, member)| member))
    }

    /// The size of a part of an expression; its steps are added to those of the others, and it waits for these.
    fn add(&mut self, part: &'e IdedExpr, steps: &mut u64) -> Size {
        let (size, more) = self.visit(part);
        *steps = steps.saturating_add(more);
        // Variables and the entry are only pointed at.
        if !matches!(part.expr, Expr::Ident(_)) && self.part(part).is_none() {
            self.held_bytes = self.held_bytes.saturating_add(size.all.memory_bytes());
        }
        size
    }

    /// A list or map of items that are made of these.
    fn made_of(&mut self, items: impl Iterator<Item = Vec<&'e IdedExpr>>) -> (Size, u64) {
        let mut steps = 0;
        let size = Size::list(items.map(|parts| {
            parts.into_iter().fold(Amount::default(), |item, part| item.and(self.add(part, &mut steps).all))
        }));
        (size, steps.saturating_add(size.all.steps()))
    }
}
