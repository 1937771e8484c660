//! Tests of the whole journal, with real files and threads and a recording sink.

mod backfill;
mod command;
mod commit;
mod crash;
mod declare;
mod erase;
mod evict;
mod failure;
mod insert;
mod limits;
mod loss;
mod query_plans;
mod registry;
mod replay;
mod support;
mod validation;
