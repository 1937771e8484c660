//! The journal as a whole: real files, real threads, and a sink that tells what it was given.

mod backfill;
mod commit;
mod crash;
mod declare;
mod erase;
mod evict;
mod failure;
mod insert;
mod limits;
mod loss;
mod plans;
mod replay;
mod support;
