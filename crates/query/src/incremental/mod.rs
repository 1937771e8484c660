//! Evaluates the query of a view incrementally, with DataFusion's expressions and accumulators.
//!
//! [`plan`] matches a query against the kinds of views, and a [`ViewState`] turns each batch of source rows into result
//! rows. The caller decides what is read, and when.

mod bins;
mod columns;
mod describe;
mod groups;
mod join;
mod key_table;
mod latest;
mod plan;
mod read;
mod result;
mod running;
mod shape;
mod state;
mod steps;
mod windows;

pub use plan::ViewPlan;
pub use read::{ResultStream, SourceRows, SourceStream};
pub use result::ResultRows;
pub use state::ViewState;
pub use windows::{WindowBounds, WindowsSeen};
