//! Timestamps of validators. The interpreter keeps the offset that a text has, and gives the hour there where the language wants
//! the one in UTC.

use cel::Env;
use cel::common::types::CelTimestamp;

use super::nesting::nested;

/// A function that no expression can name itself.
const IN_UTC: &str = "@utc";

/// Takes the offset from every result of `timestamp`.
pub(super) fn declare(env: &mut Env) {
    // panics: the interpreter has neither, and a test compiles expressions with both.
    env.add_macro(nested("timestamp", IN_UTC, "timestamp")).expect("its first");
    cel::add_overload!(env, fn in_utc: (CelTimestamp) -> CelTimestamp, name = IN_UTC, id = "utc").expect("its first");
}

fn in_utc(timestamp: &CelTimestamp) -> CelTimestamp {
    timestamp.inner().to_utc().fixed_offset().into()
}
