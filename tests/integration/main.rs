//! The integration tests of the root package. They are one program, because each program links the whole broker.
//!
//! Under `cargo test` they share a process. A test that changes process-wide state must run in a child process.

mod cli;
mod cli_broker;
mod cli_service;
mod embedded;
mod error_reference;
mod fuzz_corpus;
mod reference_docs;
mod rust_client;
mod rust_sources;
mod workspace_rules;
