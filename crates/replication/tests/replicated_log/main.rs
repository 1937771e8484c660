//! Tests of the protocol on simulated stores, in virtual time and on one thread. `tests/log_backends` at the root of
//! the repository tests the real backends.

mod format;
mod node;
mod progress;
mod protocol;
mod simulation;
mod stores;
mod world;
