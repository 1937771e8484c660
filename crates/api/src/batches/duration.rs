//! Durations of validators. The interpreter reads a text as far as it understands it, so that `1h999d` would be one hour.

use cel::common::types::{CelDuration, CelString};
use cel::{Env, ExecutionError};

use super::nesting::nested;

/// A function that no expression can name itself. Errors may.
pub(super) const WHOLE: &str = "@duration";

/// What a duration is.
pub(super) const FORM: &str = "write numbers with the units h, m, s, ms, us or ns, as in 1h30m, in 128 bytes at most";

/// Bytes of the text of one. Of a longer one nothing is read.
pub(super) const MAX_BYTES: usize = 128;

/// The longer ones first.
const UNITS: [&str; 6] = ["ms", "us", "ns", "h", "m", "s"];

/// Lets `duration` have only texts that it reads to their end.
pub(super) fn declare(env: &mut Env) {
    // panics: the interpreter has none of the three, and a test compiles expressions with all.
    env.add_macro(nested("duration", "duration", WHOLE)).expect("its first");
    cel::add_overload!(env, fn whole: (CelString) -> Result<CelString>, name = WHOLE, id = "text").expect("its first");
    cel::add_overload!(env, fn same: (CelDuration) -> CelDuration, name = WHOLE, id = "same").expect("its first");
}

fn whole<'t>(text: &CelString<'t>) -> Result<CelString<'t>, ExecutionError> {
    if is_whole(text.inner()) {
        return Ok(text.clone());
    }
    Err(ExecutionError::function_error("duration", FORM))
}

fn same(duration: &CelDuration) -> CelDuration {
    *duration
}

/// Whether it is a zero, or nothing but numbers with units; either may have a sign.
pub(super) fn is_whole(text: &str) -> bool {
    if text.len() > MAX_BYTES {
        return false;
    }
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return true;
    }
    loop {
        let (number, behind) = rest.split_at(rest.find(|sign| !matches!(sign, '0'..='9' | '.')).unwrap_or(rest.len()));
        match UNITS.iter().find_map(|unit| behind.strip_prefix(unit)).filter(|_| number.parse::<f64>().is_ok()) {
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
        fn nothing_may_follow_the_last_unit(
            text in "[-+]?([0-9]{1,20}([.][0-9]{0,3})?(h|m|s|ms|us|ns)){1,4}",
            more in "[-0-9.hmsué ]{0,4}[-0-9.dµ ]",
        ) {
            assert!(is_whole(&text));
            assert!(!is_whole(&format!("{text}{more}")));
        }
    }
}
