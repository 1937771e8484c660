//! The command-line interface: argument parsing, one thin module per command, and shared exit codes.

pub(crate) mod app;
pub(crate) mod commands;
pub(crate) mod data_root;
pub(crate) mod dead_letter;
pub(crate) mod exit;
pub(crate) mod offline;
pub(crate) mod options;
pub(crate) mod print;
pub(crate) mod progress;
pub(crate) mod row_output;
pub(crate) mod time_format;

pub use app::main;
pub use exit::{CliExit, EXIT_CODES};
