//! JSON parsing and canonical encoding.
//!
//! Every value has exactly one canonical text (docs/reference/column-types.md#canonical-encoding), and numbers keep
//! their digits. The strict parser here defines which input the broker accepts as JSON
//! (docs/reference/protocol.md#publishing).

mod de;
mod encode;
mod long_float;
mod parse;
mod value;

pub use de::{RESERVED_KEY, deserialize};
pub(crate) use encode::unescaped;
pub use encode::{push_f64, push_i64, push_plain_string, push_string};
pub(crate) use long_float::{is_long_float, long_float, may_hold_long_float};
pub use parse::{JsonError, MAX_DEPTH, MAX_INTEGER_DIGITS, parse, parse_floats_as_text, parse_unique};
pub use value::{JsonObjectBuilder, JsonValue};
