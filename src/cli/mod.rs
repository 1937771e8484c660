//! The command-line interface: argument parsing, one thin module per command, and shared exit codes.

mod admin;
mod app;
mod commands;
mod data_file;
mod data_root;
mod error;
mod exit;
mod help;
mod offline;
mod options;
mod print;
mod progress;
mod runtime;
mod stream_url;
mod time_format;

pub use app::{command, main};
pub use exit::{CliExitCode, EXIT_CODES};
pub use help::COMMAND_GROUPS;
