//! Strict parsing for CEL's `duration()`. The interpreter ignores trailing text, so it would read `1h999d` as one hour.

use cel::common::types::{CelDuration, CelString};
use cel::{Env, ExecutionError};

use super::macros::nested_call_macro;

/// Name of the internal syntax-check function. The `@` keeps expressions from calling it, but it can appear in errors.
pub(crate) const CHECK_DURATION: &str = "@duration";

/// Description of the duration syntax, for error messages.
pub(crate) const SYNTAX_HINT: &str =
    "expected numbers with the units h, m, s, ms, us or ns (such as 1h30m), at most 128 bytes long";

/// Maximum length of a duration string in bytes. Longer strings are rejected unparsed.
pub(crate) const MAX_BYTES: usize = 128;

/// Duration units. Two-letter units come first so that `ms` is not read as `m`.
const UNITS: [&str; 6] = ["ms", "us", "ns", "h", "m", "s"];

/// Wraps the argument of every `duration()` call in a check that the whole string is a valid duration.
pub(crate) fn register(env: &mut Env) {
    // panics: only if a CEL macro or overload is registered twice. CEL's standard library defines none of those added
    // here, and tests cover them all.
    env.add_macro(nested_call_macro("duration", "duration", CHECK_DURATION)).expect("not registered yet");
    cel::add_overload!(env, fn check_string: (CelString) -> Result<CelString>, name = CHECK_DURATION, id = "text")
        .expect("not registered yet");
    // panics: only if this CEL overload id is registered twice, and it is registered only here.
    cel::add_overload!(env, fn pass_through: (CelDuration) -> CelDuration, name = CHECK_DURATION, id = "same")
        .expect("not registered yet");
}

fn check_string<'t>(text: &CelString<'t>) -> Result<CelString<'t>, ExecutionError> {
    if is_valid_duration(text.inner()) {
        return Ok(text.clone());
    }
    Err(ExecutionError::function_error("duration", SYNTAX_HINT))
}

fn pass_through(duration: &CelDuration) -> CelDuration {
    *duration
}

/// Returns true if `text` is an optional sign followed by `0` or by a sequence of numbers with units.
pub(crate) fn is_valid_duration(text: &str) -> bool {
    if text.len() > MAX_BYTES {
        return false;
    }
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return true;
    }
    loop {
        let (number, tail) =
            rest.split_at(rest.find(|character| !matches!(character, '0'..='9' | '.')).unwrap_or(rest.len()));
        match UNITS.iter().find_map(|unit| tail.strip_prefix(unit)).filter(|_| number.parse::<f64>().is_ok()) {
            Some("") => return true,
            Some(more) => rest = more,
            None => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn trailing_text_is_rejected(
            text in "[-+]?([0-9]{1,20}([.][0-9]{0,3})?(h|m|s|ms|us|ns)){1,4}",
            more in "[-0-9.hmsué ]{0,4}[-0-9.dµ ]",
        ) {
            assert!(is_valid_duration(&text));
            assert!(!is_valid_duration(&format!("{text}{more}")));
        }
    }
}
