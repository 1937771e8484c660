//! The text and binary forms of values, as PostgreSQL's output and send functions write them.

mod encoder;
mod numeric;
mod time;

pub(crate) use encoder::{ValueEncoder, value_encoder, with_length, write_binary_rows};
pub(crate) use numeric::read_numeric;
pub(crate) use time::{EPOCH_DAYS, EPOCH_US, write_date, write_time, write_timestamp};
