//! The CEL `matches` function with bounded cost.
//!
//! Compiling a regex is about a thousand times slower than matching it. Regex literals are therefore compiled once with
//! their validator, and regexes taken from an entry must be small.
//!
//! Matching uses a lazy DFA, which is linear in the input. If the DFA thrashes its cache, the PikeVM takes over. Its
//! time is proportional to input length times regex size, so it is allowed only while that product is small.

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

use super::regex_cost;
use super::regex_cost::UNICODE_CHARS;

/// Memory limit in bytes for all compiled regexes of one validator. Their DFA caches may take as much again on each
/// matching thread.
pub(super) const MAX_TOTAL_BYTES: usize = 16 << 20;

/// Size up to which the regexes of a validator compile without a reservation of memory.
pub(super) const SMALL_TOTAL_BYTES: usize = 1 << 20;

/// Memory limit in bytes for a regex taken from an entry, which keeps its compile time to about half a millisecond.
const MAX_DYNAMIC_BYTES: usize = 128 << 10;

/// Length limit in bytes for the source of a regex taken from an entry, since the memory limit does not cover parsing.
const MAX_DYNAMIC_SOURCE_BYTES: usize = 512;

/// Limit on the CPU work that compiling regexes may still use, counted in Unicode case-folding lookups and compiler
/// steps.
struct RegexCompileBudget {
    lookups: usize,
    steps: usize,
}

impl RegexCompileBudget {
    /// Limits on regex compilation work. `NEW` covers all regex literals in a newly submitted CEL validator; `DYNAMIC`
    /// covers one regex whose pattern is read from the row being validated.
    const NEW: Self = Self { lookups: 32 * UNICODE_CHARS, steps: 1 << 22 };
    const DYNAMIC: Self = Self { lookups: 4 * UNICODE_CHARS, steps: 1 << 18 };
    /// Regex compile budget for a validator loaded from the journal. Unlimited, because a validator that was once
    /// accepted must keep working.
    const UNLIMITED: Self = Self { lookups: usize::MAX, steps: usize::MAX };
}

/// Size limit of one lazy DFA cache in bytes. `MAX_CACHE_CLEARS` limits how often it may be cleared before the DFA
/// gives up.
const MAX_CACHE_BYTES: usize = 1 << 20;
const MAX_CACHE_CLEARS: usize = 8;

/// Limit on NFA states times input bytes for the PikeVM fallback: up to 3 s on a 2 GHz Xeon.
const MAX_FALLBACK_STEPS: usize = 1 << 27;

/// A regex compiled to a lazy DFA and a PikeVM.
#[derive(Debug)]
pub(crate) struct CompiledRegex {
    dfa: DFA,
    /// Slower regex engine, used when the lazy DFA aborts a search because its cache overflows too often.
    fallback: PikeVM,
}

/// The regex literals of a validator, keyed by their source.
pub(crate) type CompiledRegexes = HashMap<String, CompiledRegex>;

/// Thread-local state of the `matches` function while a validator runs.
struct ThreadLocalRegexCache {
    patterns: Arc<CompiledRegexes>,
    /// Lazy DFA cache of each regex, keyed by the regex's address.
    caches: HashMap<*const CompiledRegex, Cache>,
    deadline: Instant,
}

thread_local! {
    static CONTEXT: RefCell<Option<ThreadLocalRegexCache>> = const { RefCell::new(None) };
}

/// Runs `work` with `patterns` available to the `matches` function on this thread. Matching fails after `deadline`.
pub(crate) fn with_patterns<R>(patterns: &Arc<CompiledRegexes>, deadline: Instant, work: impl FnOnce() -> R) -> R {
    CONTEXT.set(Some(ThreadLocalRegexCache { patterns: Arc::clone(patterns), caches: HashMap::new(), deadline }));
    let result = work();
    CONTEXT.set(None);
    result
}

/// Reason why a regex was rejected.
#[derive(Debug, thiserror::Error)]
enum RegexCompileError {
    #[error("compiled size exceeds the limit")]
    TooLarge,
    #[error("too many case-insensitive characters")]
    TooWide,
    #[error("too many repetitions")]
    TooRepetitive,
    #[error("{0}")]
    Invalid(String),
}

/// Compiles the regex literals of a CEL validator. If the validator was accepted earlier (`is_new` is false), a regex
/// with a syntax error is skipped and fails only the entries that are matched against it.
///
/// # Errors
/// Fails if a regex is invalid, too large or too slow to compile. The text is worded to follow "the validator" in the
/// error message.
pub(crate) fn compile(texts: &[String], is_new: bool, max_bytes: usize) -> Result<CompiledRegexes, String> {
    let cache_bytes = MAX_CACHE_BYTES.min(MAX_TOTAL_BYTES / texts.len().max(1));
    let (mut patterns, mut left) = (CompiledRegexes::new(), max_bytes);
    let mut budget = if is_new { RegexCompileBudget::NEW } else { RegexCompileBudget::UNLIMITED };
    for text in texts {
        if patterns.contains_key(text) {
            continue;
        }
        match CompiledRegex::compile(text, left, cache_bytes, &mut budget) {
            Ok(pattern) => {
                left = left.saturating_sub(pattern.fallback.get_nfa().memory_usage());
                patterns.insert(text.clone(), pattern);
            }
            Err(RegexCompileError::TooLarge) => {
                return Err(format!(
                    "has regular expressions that need more than {} MiB; use smaller repetition counts, \
                     especially on Unicode classes",
                    MAX_TOTAL_BYTES >> 20
                ));
            }
            Err(RegexCompileError::TooWide) => {
                let reason = "has regular expressions that case-fold too many characters; put wide classes such as \
                     \\pL before the first (?i), or write (?s:.) for any character";
                return Err(reason.to_owned());
            }
            Err(RegexCompileError::TooRepetitive) => {
                return Err(
                    "has regular expressions that take too long to compile; use smaller repetition counts".to_owned()
                );
            }
            Err(error) if is_new => return Err(format!("has an invalid regular expression {text:?}: {error}")),
            Err(_) => {}
        }
    }
    Ok(patterns)
}

/// Returns the memory of compiled regexes.
pub(super) fn compiled_bytes(patterns: &CompiledRegexes) -> usize {
    patterns.values().map(|pattern| pattern.fallback.get_nfa().memory_usage()).sum()
}

/// Estimates the memory of one thread that matches `patterns`: the DFA caches, and the sets of NFA states.
pub(super) fn matching_bytes(patterns: &CompiledRegexes) -> usize {
    let caches: usize = patterns.values().map(|pattern| pattern.dfa.get_config().get_cache_capacity()).sum();
    caches + 2 * compiled_bytes(patterns)
}

/// Rewrites `\d`, `\w`, `\s` and `\b` to their ASCII forms. CEL specifies RE2 semantics, whereas the regex crate
/// defaults to Unicode.
fn to_re2_semantics(text: &str) -> String {
    let (mut out, mut characters) = (String::with_capacity(text.len()), text.chars());
    while let Some(character) = characters.next() {
        match (character == '\\').then(|| characters.next()).flatten() {
            None => out.push(character),
            // The regex crate allows nested character classes, so `[0-9]` can replace `\d` even inside brackets.
            Some('d') => out += "[0-9]",
            Some('D') => out += "[^0-9]",
            Some('w') => out += "[0-9A-Za-z_]",
            Some('W') => out += "[^0-9A-Za-z_]",
            Some('s') => out += r"[\t\n\f\r\x20]",
            Some('S') => out += r"[^\t\n\f\r\x20]",
            Some('b') => out += r"(?-u:\b)",
            Some('B') => out += r"(?-u:\B)",
            Some(bracket @ ('<' | '>')) => out.push(bracket),
            Some(other) => out.extend([character, other]),
        }
    }
    out
}

impl CompiledRegex {
    fn compile(
        text: &str,
        max_bytes: usize,
        cache_bytes: usize,
        left: &mut RegexCompileBudget,
    ) -> Result<Self, RegexCompileError> {
        let text = to_re2_semantics(text);
        left.lookups =
            left.lookups.checked_sub(regex_cost::case_fold_lookups(&text)).ok_or(RegexCompileError::TooWide)?;
        let expression = regex_syntax::parse(&text).map_err(|error| RegexCompileError::Invalid(error.to_string()))?;
        left.steps =
            left.steps.checked_sub(regex_cost::compile_steps(&expression)).ok_or(RegexCompileError::TooRepetitive)?;
        let invalid = |error: &dyn Error| {
            // The regex compiler's top-level error is generic, so report its `source()` if it has one.
            RegexCompileError::Invalid(error.source().map_or_else(|| error.to_string(), ToString::to_string))
        };
        let config = Config::new().nfa_size_limit(Some(max_bytes)).which_captures(WhichCaptures::Implicit);
        let states = Compiler::new().configure(config).build_from_hir(&expression).map_err(|error| {
            match error.size_limit() {
                Some(_) => RegexCompileError::TooLarge,
                None => invalid(&error),
            }
        })?;
        let config = DFA::config()
            .unicode_word_boundary(true)
            .cache_capacity(cache_bytes)
            .skip_cache_capacity_check(true)
            .minimum_cache_clear_count(Some(MAX_CACHE_CLEARS));
        let dfa = DFA::builder().configure(config).build_from_nfa(states.clone()).map_err(|error| invalid(&error))?;
        let fallback = PikeVM::new_from_nfa(states).map_err(|error| invalid(&error))?;
        Ok(Self { dfa, fallback })
    }

    fn is_match(&self, text: &str, cache: &mut Cache) -> Result<bool, String> {
        if let Ok(found) = self.dfa.try_search_fwd(cache, &Input::new(text).earliest(true)) {
            return Ok(found.is_some());
        }
        // The lazy DFA aborted the regex search because its cache overflowed too often. Reset the cache and its
        // overflow count, so that later searches can use the DFA again.
        self.dfa.reset_cache(cache);
        if self.fallback.get_nfa().states().len().saturating_mul(text.len()) > MAX_FALLBACK_STEPS {
            return Err(format!("matching a string of {} bytes would take too long", text.len()));
        }
        Ok(self.fallback.is_match(&mut self.fallback.create_cache(), text))
    }
}

impl ThreadLocalRegexCache {
    fn is_match(&mut self, text: &str, pattern: &str) -> Result<bool, String> {
        if Instant::now() > self.deadline {
            return Err("validation timed out".to_owned());
        }
        if let Some(known) = self.patterns.get(pattern) {
            let cache = self.caches.entry(known).or_insert_with(|| known.dfa.create_cache());
            return known.is_match(text, cache);
        }
        if pattern.len() > MAX_DYNAMIC_SOURCE_BYTES {
            return Err(format!(
                "a regular expression taken from an entry is too large (over {MAX_DYNAMIC_SOURCE_BYTES} bytes)"
            ));
        }
        let mut budget = RegexCompileBudget::DYNAMIC;
        let dynamic = CompiledRegex::compile(pattern, MAX_DYNAMIC_BYTES, MAX_DYNAMIC_BYTES, &mut budget)
            .map_err(|error| format!("invalid regular expression {pattern:?}: {error}"))?;
        dynamic.is_match(text, &mut dynamic.dfa.create_cache())
    }
}

/// Registers `matches` as a CEL function and as a string method.
pub(crate) fn register(env: &mut Env) {
    // panics: only if a CEL overload is registered twice. The interpreter is built without its own `matches`, and tests
    // cover both the function and the method.
    cel::add_overload!(env, fn matches: (CelString, CelString) -> Result<CelBool>, id = "matches")
        .expect("not registered yet");
    cel::add_member_overload!(env, fn matches: (CelString, CelString) -> Result<CelBool>).expect("not registered yet");
}

fn matches(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<CelBool, ExecutionError> {
    let found = CONTEXT.with_borrow_mut(|context| match context {
        Some(context) => context.is_match(text.inner(), pattern.inner()),
        None => Err("called outside a validator".to_owned()),
    });
    found
        .map(CelBool::from)
        .map_err(|message| ExecutionError::FunctionError { function: "matches".to_owned(), message })
}
