//! Runs views: streams whose rows are the result of a query (docs/internals/views.md).
//!
//! [`ViewService`] gives each served view a task. The task reads its sources in offset order, passes the rows to the
//! operators of `streamcast-query`, and commits the results together with its progress. After any error it starts again
//! from what it has committed.
//!
//! # Invariants
//!
//! - A view's rows and its progress change in one transaction.
//! - Once nothing is stale or dirty, the stored rows equal the query over the sources below the committed positions,
//!   except for open windows and for results whose source rows have expired.

mod commit;
mod context;
mod difference;
mod follow;
mod holes;
mod interruption;
mod planner;
mod progress;
mod reader;
mod refresh;
mod repair;
mod runner;
mod service;
mod task;
mod ties;
mod window_set;
mod windows;

pub use planner::EnginePlanner;
pub use service::ViewService;
