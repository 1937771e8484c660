//! One module per command. Each defines its clap arguments, whose doc comments are the `--help` text, and a `run`
//! function.

pub(super) mod accept_loss;
pub(super) mod alter;
pub(super) mod backup;
pub(super) mod cluster;
pub(super) mod connections;
pub(super) mod create;
pub(super) mod delete;
pub(super) mod demo;
pub(super) mod doctor;
pub(super) mod erase;
pub(super) mod flush;
pub(super) mod ingest;
pub(super) mod keys;
pub(super) mod maintain;
pub(super) mod migrate;
pub(super) mod publish;
pub(super) mod publishers;
pub(super) mod query;
pub(super) mod relay;
pub(super) mod restore;
pub(super) mod retain;
pub(super) mod retire;
pub(super) mod schema;
pub(super) mod serve;
pub(super) mod show;
pub(super) mod streams;
pub(super) mod subscribe;
pub(super) mod upgrade;
pub(crate) mod views;
