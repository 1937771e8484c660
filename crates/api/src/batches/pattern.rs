//! Regular expressions of validators. Compiling one takes a thousand times as long as matching it, so those that stand in a
//! validator are compiled with it, and those that an entry brings along have to be small.
//!
//! They are matched by automata that are made as far as a text needs them, which takes as long as reading it. With some
//! expressions a text always needs more. The way that is left then takes as long as text and expression are large together,
//! and is for small ones only.

use std::cell::RefCell;
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use cel::common::types::{CelBool, CelString};
use cel::{Env, ExecutionError};
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{Compiler, Config, WhichCaptures};

use super::effort::{self, UNICODE};

/// Bytes that all expressions of one validator may take when they are compiled. As much once more is for what their automata
/// become while a thread matches.
const MAX_BYTES: usize = 16 << 20;

/// Bytes that an expression of an entry may take; it is compiled in half a millisecond.
const MAX_FOREIGN_BYTES: usize = 128 << 10;

/// Its text. That bound does not hold while it is parsed.
const MAX_FOREIGN_TEXT_BYTES: usize = 512;

/// What compiling may still take ([`effort`]).
struct Effort {
    lookups: usize,
    steps: usize,
}

impl Effort {
    /// For all expressions of a new validator, and for one of an entry.
    const NEW: Self = Self { lookups: 32 * UNICODE, steps: 1 << 22 };
    const FOREIGN: Self = Self { lookups: 4 * UNICODE, steps: 1 << 18 };
    /// A validator that is in force stays so, however long it takes once.
    const RECORDED: Self = Self { lookups: usize::MAX, steps: usize::MAX };
}

/// Bytes that one automaton may have become before its states are forgotten, and how often that may happen for one text.
const MAX_CACHE_BYTES: usize = 1 << 20;
const MAX_CLEARS: usize = 8;

/// States of an expression times bytes of a text, where its automaton gave up: up to 3 s on a Xeon of 2 GHz.
const MAX_LOOKS: usize = 1 << 27;

/// A compiled expression.
#[derive(Debug)]
pub(super) struct Pattern {
    automaton: DFA,
    /// For what the automaton gives up on.
    fallback: PikeVM,
}

/// The expressions in a validator, by their text.
pub(super) type Patterns = HashMap<String, Pattern>;

/// The validator that is at work on a thread.
struct Work {
    patterns: Arc<Patterns>,
    /// What their automata have become.
    caches: HashMap<*const Pattern, Cache>,
    until: Instant,
}

thread_local! {
    static WORK: RefCell<Option<Work>> = const { RefCell::new(None) };
}

/// Runs `work` with the expressions of its validator, which match nothing any more after `until`.
pub(super) fn with<R>(patterns: &Arc<Patterns>, until: Instant, work: impl FnOnce() -> R) -> R {
    WORK.set(Some(Work { patterns: Arc::clone(patterns), caches: HashMap::new(), until }));
    let done = work();
    WORK.set(None);
    done
}

/// Why a text is not taken for a regular expression.
#[derive(Debug, thiserror::Error)]
enum PatternError {
    #[error("it is too large")]
    TooLarge,
    #[error("it ignores the case of too many characters")]
    TooWide,
    #[error("it repeats too much")]
    TooRepetitive,
    #[error("{0}")]
    Wrong(String),
}

/// Compiles the expressions of a validator.
///
/// # Errors
/// What is wrong with them, as the end of a sentence about the validator. If it is not new, one that is no expression is left
/// out instead: it fails for the entries that get to it.
pub(super) fn compile(texts: Vec<String>, is_new: bool) -> Result<Patterns, String> {
    let cache_bytes = MAX_CACHE_BYTES.min(MAX_BYTES / texts.len().max(1));
    let (mut patterns, mut left) = (Patterns::new(), MAX_BYTES);
    let mut effort = if is_new { Effort::NEW } else { Effort::RECORDED };
    for text in texts {
        if patterns.contains_key(&text) {
            continue;
        }
        match Pattern::compile(&text, left, cache_bytes, &mut effort) {
            Ok(pattern) => {
                left = left.saturating_sub(pattern.fallback.get_nfa().memory_usage());
                patterns.insert(text, pattern);
            }
            Err(PatternError::TooLarge) => {
                return Err(format!(
                    "has regular expressions that take over {} MiB; repeat less in them, above all classes with the \
                     letters of all languages",
                    MAX_BYTES >> 20
                ));
            }
            Err(PatternError::TooWide) => {
                let why = "has regular expressions that ignore the case of too many characters; put wide classes such as \
                           \\pL before the first (?i), or write (?s:.) for any character";
                return Err(why.to_owned());
            }
            Err(PatternError::TooRepetitive) => {
                return Err("has regular expressions that take too long to compile; repeat less in them".to_owned());
            }
            Err(error) if is_new => return Err(format!("matches with {text:?}, which does not compile: {error}")),
            Err(_) => {}
        }
    }
    Ok(patterns)
}

/// CEL's expressions are those of RE2, where digits, word characters and spaces are those of ASCII. Here they would be Unicode's.
fn as_in_re2(text: &str) -> String {
    let (mut written, mut signs) = (String::with_capacity(text.len()), text.chars());
    while let Some(sign) = signs.next() {
        match (sign == '\\').then(|| signs.next()).flatten() {
            None => written.push(sign),
            // A class may stand in another.
            Some('d') => written += "[0-9]",
            Some('D') => written += "[^0-9]",
            Some('w') => written += "[0-9A-Za-z_]",
            Some('W') => written += "[^0-9A-Za-z_]",
            Some('s') => written += r"[\t\n\f\r\x20]",
            Some('S') => written += r"[^\t\n\f\r\x20]",
            Some('b') => written += r"(?-u:\b)",
            Some('B') => written += r"(?-u:\B)",
            Some(bracket @ ('<' | '>')) => written.push(bracket),
            Some(other) => written.extend([sign, other]),
        }
    }
    written
}

impl Pattern {
    fn compile(text: &str, most_bytes: usize, cache_bytes: usize, left: &mut Effort) -> Result<Self, PatternError> {
        let text = as_in_re2(text);
        left.lookups = left.lookups.checked_sub(effort::lookups(&text)).ok_or(PatternError::TooWide)?;
        let expression = regex_syntax::parse(&text).map_err(|error| PatternError::Wrong(error.to_string()))?;
        left.steps = left.steps.checked_sub(effort::steps(&expression)).ok_or(PatternError::TooRepetitive)?;
        let wrong = |error: &dyn Error| {
            // Only the cause says what and where.
            PatternError::Wrong(error.source().map_or_else(|| error.to_string(), ToString::to_string))
        };
        let config = Config::new().nfa_size_limit(Some(most_bytes)).which_captures(WhichCaptures::Implicit);
        let states = Compiler::new().configure(config).build_from_hir(&expression).map_err(|error| {
            match error.size_limit() {
                Some(_) => PatternError::TooLarge,
                None => wrong(&error),
            }
        })?;
        let config = DFA::config()
            .unicode_word_boundary(true)
            .cache_capacity(cache_bytes)
            .skip_cache_capacity_check(true)
            .minimum_cache_clear_count(Some(MAX_CLEARS));
        let automaton =
            DFA::builder().configure(config).build_from_nfa(states.clone()).map_err(|error| wrong(&error))?;
        let fallback = PikeVM::new_from_nfa(states).map_err(|error| wrong(&error))?;
        Ok(Self { automaton, fallback })
    }

    fn is_match(&self, text: &str, cache: &mut Cache) -> Result<bool, String> {
        if let Ok(found) = self.automaton.try_search_fwd(cache, &Input::new(text).earliest(true)) {
            return Ok(found.is_some());
        }
        // The next text begins anew.
        self.automaton.reset_cache(cache);
        if self.fallback.get_nfa().states().len().saturating_mul(text.len()) > MAX_LOOKS {
            return Err(format!("it would take too long for a text of {} bytes", text.len()));
        }
        Ok(self.fallback.is_match(&mut self.fallback.create_cache(), text))
    }
}

impl Work {
    fn is_match(&mut self, text: &str, pattern: &str) -> Result<bool, String> {
        if Instant::now() > self.until {
            return Err("time is up".to_owned());
        }
        if let Some(known) = self.patterns.get(pattern) {
            let cache = self.caches.entry(known).or_insert_with(|| known.automaton.create_cache());
            return known.is_match(text, cache);
        }
        if pattern.len() > MAX_FOREIGN_TEXT_BYTES {
            return Err(format!(
                "an expression that is not in the validator is too large with over {MAX_FOREIGN_TEXT_BYTES} bytes"
            ));
        }
        let mut effort = Effort::FOREIGN;
        let brought = Pattern::compile(pattern, MAX_FOREIGN_BYTES, MAX_FOREIGN_BYTES, &mut effort)
            .map_err(|error| format!("{pattern:?} is no expression that can be matched: {error}"))?;
        brought.is_match(text, &mut brought.automaton.create_cache())
    }
}

/// Declares `matches`, as a function and as a method.
pub(super) fn declare(env: &mut Env) {
    // panics: the interpreter is built without its own, and a test compiles expressions with both.
    cel::add_overload!(env, fn matches: (CelString, CelString) -> Result<CelBool>, id = "matches").expect("its first");
    cel::add_member_overload!(env, fn matches: (CelString, CelString) -> Result<CelBool>).expect("its first");
}

fn matches(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<CelBool, ExecutionError> {
    let found = WORK.with_borrow_mut(|work| match work {
        Some(work) => work.is_match(text.inner(), pattern.inner()),
        None => Err("there is no validator at work".to_owned()),
    });
    found
        .map(CelBool::from)
        .map_err(|message| ExecutionError::FunctionError { function: "matches".to_owned(), message })
}
