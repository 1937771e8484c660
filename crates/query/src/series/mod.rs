//! Operators for time series: as-of joins, gap filling, and windows and aggregations that need no sort.
//!
//! Streams are nearly in time order and have few keys. These operators therefore read their input in time order, which
//! a scan provides cheaply, and keep a little state for each key.

mod aggregate_plan;
mod as_of;
mod as_of_merge;
mod fallback;
mod frames;
mod gap_fill;
mod gap_rows;
mod held_rows;
mod input_order;
mod keyed_aggregate;
mod keyed_window;
mod keys;
mod operator;
mod planner;
mod window_calls;
mod window_plan;

pub(crate) use as_of::{TOLERANCE_MARKS, lower_as_of_joins};
pub(crate) use as_of_merge::null_distant_rows;
pub(crate) use gap_fill::{GAP_FILL_BUCKET, INTERPOLATE, LOCF, add_gap_fills};
pub(crate) use held_rows::{DEFAULT_ROW, HeldRows, RowPosition, detach};
pub(crate) use input_order::{has_ordered_scan, use_time_order};
pub(crate) use keys::KeyIds;
pub(crate) use operator::{SeriesKind, SeriesNode};
pub(crate) use planner::SeriesPlanner;
pub(crate) use window_calls::{KeyedRows, WindowState, window_state};
pub(crate) use window_plan::{Frame, WindowCall, plan_call};
