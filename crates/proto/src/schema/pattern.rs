//! The `pattern` keyword: ECMAScript regular expressions, compiled to DFAs
//! (docs/reference/column-types.md#patterns).
//!
//! Rows are checked on a shard. A DFA that is built in advance takes one table lookup per byte whatever the pattern
//! and the input, and needs neither memory nor a lock. Its construction can take exponential time, so all patterns of a
//! schema share a budget.

use std::collections::HashMap;
use std::sync::Arc;

use regex_automata::Input;
use regex_automata::dfa::{Automaton as _, StartKind, dense};
use regex_automata::nfa::thompson::{self, WhichCaptures};

const MAX_SOURCE_BYTES: usize = 4096;

/// Maximum number of lookaheads in a pattern. Each is one more pass over the value.
const MAX_LOOKAHEADS: usize = 4;

/// Memory for the automata of one schema, in bytes.
const SCHEMA_BYTES: usize = 4 << 20;

/// Work to build the DFAs of one schema, in NFA states times DFA transitions.
const SCHEMA_STEPS: usize = 1 << 29;

/// Bytes that an attempt to build an automaton counts for besides its result, which limits their number.
const ATTEMPT_BYTES: usize = 8 << 10;

/// Memory for the intermediate results of building one DFA, in bytes.
const SCRATCH_BYTES: usize = 1 << 20;

/// A schema that is not new gets this many times the budget, so that it still compiles if a later version of the
/// library builds larger automata.
const STORED_HEADROOM: usize = 2;

const TOO_LARGE: &str = "it is too complex; use smaller repetition counts, and \"maxLength\" to limit the length";

/// A compiled `pattern`.
pub(super) struct Pattern {
    source: String,
    /// The automata, each with whether it must find a match.
    conditions: Vec<(dense::DFA<Vec<u32>>, bool)>,
}

impl Pattern {
    pub(super) fn source(&self) -> &str {
        &self.source
    }

    /// Returns whether the pattern matches anywhere in the UTF-8 `text`.
    pub(super) fn is_match(&self, text: &[u8]) -> bool {
        let input = Input::new(text).earliest(true);
        self.conditions
            .iter()
            .all(|(dfa, must_match)| dfa.try_search_fwd(&input).is_ok_and(|found| found.is_some() == *must_match))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl std::fmt::Debug for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Pattern").field(&self.source).finish()
    }
}

/// Compiles the patterns of one schema.
pub(super) struct PatternCompiler {
    compiled: HashMap<String, Arc<Pattern>>,
    bytes_left: usize,
    steps_left: usize,
    scratch_bytes: usize,
}

impl PatternCompiler {
    pub(super) fn new(is_new: bool) -> Self {
        let factor = if is_new { 1 } else { STORED_HEADROOM };
        Self {
            compiled: HashMap::new(),
            bytes_left: factor * SCHEMA_BYTES,
            steps_left: factor * SCHEMA_STEPS,
            scratch_bytes: factor * SCRATCH_BYTES,
        }
    }

    /// Compiles `source`, or returns the reason that it cannot be enforced.
    pub(super) fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, &'static str> {
        if let Some(pattern) = self.compiled.get(source) {
            return Ok(Arc::clone(pattern));
        }
        if source.len() > MAX_SOURCE_BYTES {
            return Err("it is too long");
        }
        let mut conditions = Vec::new();
        for (expression, must_match) in translate(source)? {
            conditions.push((self.build(&expression)?, must_match));
        }
        let pattern = Arc::new(Pattern { source: source.to_owned(), conditions });
        self.compiled.insert(source.to_owned(), Arc::clone(&pattern));
        Ok(pattern)
    }

    fn build(&mut self, expression: &str) -> Result<dense::DFA<Vec<u32>>, &'static str> {
        self.bytes_left = self.bytes_left.checked_sub(ATTEMPT_BYTES).ok_or(TOO_LARGE)?;
        let config =
            thompson::Config::new().which_captures(WhichCaptures::None).nfa_size_limit(Some(self.scratch_bytes));
        let nfa = match thompson::Compiler::new().configure(config).build(expression) {
            Ok(nfa) => nfa,
            Err(error) if error.size_limit().is_some() => return Err(self.exhaust()),
            Err(_) => return Err("it is malformed, or has a backreference"),
        };
        let steps_per_byte = nfa.states().len().div_ceil(size_of::<u32>()).max(1);
        let config = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .determinize_size_limit(Some(self.scratch_bytes))
            .dfa_size_limit(Some(self.bytes_left.min(self.steps_left / steps_per_byte)));
        let dfa = dense::Builder::new().configure(config).build_from_nfa(&nfa).map_err(|_| self.exhaust())?;
        self.bytes_left = self.bytes_left.saturating_sub(dfa.memory_usage() + nfa.memory_usage());
        self.steps_left = self.steps_left.saturating_sub(dfa.memory_usage() * steps_per_byte);
        Ok(dfa)
    }

    /// Spends the budget, because an attempt that hits a limit has taken as long as the limit allows.
    fn exhaust(&mut self) -> &'static str {
        self.bytes_left = 0;
        TOO_LARGE
    }
}

/// Translates an ECMAScript pattern to expressions in the syntax of the regex crate, each with whether it must match.
/// The lookaheads directly after a leading `^`, which zod and pydantic generate, become expressions of their own.
fn translate(source: &str) -> Result<Vec<(String, bool)>, &'static str> {
    const UNSUPPORTED_GROUP: &str = "it has flags, a lookbehind, or a lookahead that is not at its start";
    let mut expressions = Vec::new();
    let mut out = String::new();
    let mut depth = 0_usize;
    // While a lookahead is being read, whether it is positive.
    let mut lookahead = None;
    let mut characters = source.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => push_escape(&mut characters, &mut out),
            '[' => push_class(&mut characters, &mut out)?,
            '.' => out.push_str(r"[^\n\r\u2028\u2029]"),
            '(' => {
                match characters.as_str().as_bytes() {
                    [b'?', kind @ (b'=' | b'!'), ..] if out == "^" => {
                        lookahead = Some(*kind == b'=');
                        characters.nth(1);
                    }
                    [b'?', b'<', b'=' | b'!', ..] => return Err(UNSUPPORTED_GROUP),
                    [b'?', b':' | b'<' | b'P', ..] => {}
                    [b'?', ..] => return Err(UNSUPPORTED_GROUP),
                    _ => {}
                }
                depth += 1;
                out.push('(');
            }
            ')' => {
                depth = depth.saturating_sub(1);
                out.push(')');
                if let Some(must_match) = lookahead.take_if(|_| depth == 0) {
                    expressions.push((std::mem::replace(&mut out, "^".to_owned()), must_match));
                }
            }
            // The lookaheads would apply to the first alternative only.
            '|' if depth == 0 && !expressions.is_empty() => return Err(UNSUPPORTED_GROUP),
            _ => out.push(character),
        }
    }
    if expressions.len() > MAX_LOOKAHEADS {
        return Err("it has too many lookaheads");
    }
    expressions.push((out, true));
    Ok(expressions)
}

/// Translates the escape whose backslash was just read. `\d`, `\w` and `\b` know only ASCII in ECMAScript.
fn push_escape(characters: &mut std::str::Chars<'_>, out: &mut String) {
    match characters.next() {
        Some('d') => out.push_str("[0-9]"),
        Some('D') => out.push_str("[^0-9]"),
        Some('w') => out.push_str("[0-9A-Za-z_]"),
        Some('W') => out.push_str("[^0-9A-Za-z_]"),
        Some('b') => out.push_str(r"(?-u:\b)"),
        Some('B') => out.push_str(r"(?-u:\B)"),
        Some(bracket @ ('<' | '>')) => out.push(bracket),
        other => out.extend(std::iter::once('\\').chain(other)),
    }
}

/// Translates the character class whose `[` was just read. ECMAScript has no nested classes and no set operators.
fn push_class(characters: &mut std::str::Chars<'_>, out: &mut String) -> Result<(), &'static str> {
    out.push('[');
    if characters.as_str().starts_with('^') {
        out.extend(characters.next());
    }
    let start = out.len();
    let mut may_start_range = false;
    while let Some(character) = characters.next() {
        match character {
            ']' if out.len() == start => return Err("it has an empty character class"),
            ']' => {
                out.push(']');
                break;
            }
            '\\' if characters.as_str().starts_with('b') => {
                characters.next();
                out.push_str(r"\x08");
            }
            '\\' => push_escape(characters, out),
            '-' if may_start_range => {
                out.push('-');
                may_start_range = false;
                continue;
            }
            '[' | '&' | '~' | '-' => out.extend(['\\', character]),
            _ => out.push(character),
        }
        may_start_range = true;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_ecmascript() {
        for (source, matching, other) in [
            ("b+", "abc", "ac"),
            ("^[A-Z]+$", "ES", "ES\n"),
            (r"^\d\w$", "1_", "١a"),
            (r"\bES\b", "éES", "ESZ"),
            ("^.{2}$", "é😀", "a\r"),
            (r"^[[&&~\w-]+$", "[&~a-", "]"),
            (r"^[\w-.]+$", "a-.", ","),
            ("^[+--]$", ",", "."),
            ("^[^-a]$", "b", "-"),
            (r"^(?<year>\d{4})\/\u00e9$", "2025/é", "25/é"),
            (r"^\p{Lu}{1,5}$", "É", "é"),
            (r"^(?!\.)(?!.*\.\.)(?=(a|b))[a-c.]+$", "a.c", "a..c"),
            ("^(?=a|b).$", "b", "c"),
            ("^.{1,255}$", "a", ""),
        ] {
            let pattern = PatternCompiler::new(true).compile(source).unwrap_or_else(|why| panic!("{source}: {why}"));
            assert!(pattern.is_match(matching.as_bytes()), "{source}");
            assert!(!pattern.is_match(other.as_bytes()), "{source}");
        }
    }

    #[test]
    fn nested_repetitions_take_linear_time() {
        let pattern = PatternCompiler::new(true).compile("^(a+)+$").unwrap();
        assert!(!pattern.is_match(format!("{}!", "a".repeat(1 << 20)).as_bytes()));
    }

    #[test]
    fn patterns_without_a_small_dfa_are_refused() {
        for source in [r"(a)\1", "a(?=b)", "(?<!a)b", "^(?!a)b|c", "(?i)a", "(", "[", "[]", "^(?=a", "a\\"] {
            assert!(PatternCompiler::new(true).compile(source).is_err(), "{source}");
        }
        for source in ["[ab]*a[ab]{40}$", "((a{1000}){1000}){1000}", r"^\pL{500}$"] {
            assert_eq!(PatternCompiler::new(true).compile(source), Err(TOO_LARGE), "{source}");
        }
        let mut compiler = PatternCompiler::new(true);
        assert!((0..1000).any(|number| compiler.compile(&format!("^{number}$")).is_err()));
    }
}
