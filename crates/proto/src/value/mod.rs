//! Text forms of timestamps and decimals, and the units of epoch times (docs/reference/column-types.md#types).

mod decimal;
mod error;
mod exact_decimal;
mod time;

pub(crate) use decimal::split_digits;
pub use decimal::{MAX_DECIMAL_PRECISION, parse_decimal, write_decimal};
pub use error::ValueError;
pub(crate) use exact_decimal::ExactDecimal;
pub use time::{
    DATE_RANGE_DAYS, EpochUnit, TIMESTAMP_RANGE_MICROS, parse_date, parse_timestamp, parse_timestamp_nanos, write_date,
    write_timestamp,
};
