//! Normalizes CEL timestamps to UTC. The interpreter keeps the parsed UTC offset, so `getHours()` would return local
//! hours where CEL specifies UTC.

use cel::Env;
use cel::common::types::CelTimestamp;

use super::macros::nested_call_macro;

/// Name of the internal CEL function that converts a timestamp to UTC. The `@` prevents user expressions from calling
/// it.
const IN_UTC: &str = "@utc";

/// Wraps every `timestamp()` call in a conversion to UTC.
pub(crate) fn register(env: &mut Env) {
    // panics: only if a CEL macro or overload is registered twice. CEL's standard library defines neither of those
    // added here, and tests cover both.
    env.add_macro(nested_call_macro("timestamp", IN_UTC, "timestamp")).expect("not registered yet");
    cel::add_overload!(env, fn in_utc: (CelTimestamp) -> CelTimestamp, name = IN_UTC, id = "utc")
        .expect("not registered yet");
}

fn in_utc(timestamp: &CelTimestamp) -> CelTimestamp {
    timestamp.inner().to_utc().fixed_offset().into()
}
