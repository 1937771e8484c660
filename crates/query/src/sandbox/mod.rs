//! Limits that keep a query from exhausting the process's stack, memory or CPU time.
//!
//! DataFusion's memory pool covers only some operators, and its operators yield only when they poll a table.

mod call_cost;
mod checkpoint;
mod complexity;
mod control;
mod functions;
mod heap;
mod memory_pool;
mod patterns;
mod repetition;
mod row_size;
mod windows;

pub(crate) use checkpoint::{add_checkpoints, add_inner_checkpoints, add_optimizer_checkpoints};
pub(crate) use complexity::{check_length, check_plan, check_syntax_tree, check_tokens};
pub(crate) use control::{CancellationToken, QueryControl};
pub(crate) use functions::{GuardCalls, guard_calls};
pub(crate) use heap::QueryHeap;
pub(crate) use memory_pool::{QueryMemoryPool, REORDER_CONSUMER};
pub(crate) use row_size::expanded_bytes;
