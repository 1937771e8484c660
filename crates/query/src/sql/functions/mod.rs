//! The functions that the dialect adds to DataFusion's, or replaces.

mod aggregates;
mod arithmetic;
mod date_bin;
mod date_trunc;
mod doubles;
mod intervals;
mod json;
mod moments;
mod named_cast;
mod quantiles;
mod registry;
mod sum;
mod time_zone;

pub(crate) use arithmetic::MAX_NARROW_SCALE;
pub(super) use arithmetic::{NEGATE, arithmetic, shorten_name, with_positive_nan};
pub(super) use doubles::exact_double;
pub(super) use intervals::{interval_length, split_days};
pub(super) use json::{is_json, json_sort_key, unquote_json_operands};
pub(super) use named_cast::NAMED_CAST;
pub(super) use quantiles::rolling_quantile;
pub(crate) use registry::register_functions;
pub(super) use time_zone::{at_time_zone, check_named_zone, without_late_zones};
