//! The command-line interface: argument parsing, one thin module per command, and shared exit codes.

mod accept_loss;
mod app;
mod aside;
mod common;
mod create;
mod demo;
mod doctor;
mod exit;
mod flush;
mod ingest;
mod keys;
mod life;
mod maintain;
mod migrate;
mod output;
mod place;
mod progress;
mod publish;
mod remote;
mod restore;
mod retain;
mod retire;
mod schema;
mod serve;
mod show;
mod streams;
mod subscribe;
mod tell;
mod times;
mod undeclare;

pub use app::main;
pub use exit::{CliExit, EXIT_CODES};
