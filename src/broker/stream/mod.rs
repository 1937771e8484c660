//! Stream management: setting up streams at startup, and creating, stopping, migrating and deleting them at run time.

pub(super) mod batch_api;
pub(super) mod build;
pub(super) mod cleanup;
pub(super) mod failed;
pub(super) mod lake_setup;
pub(super) mod lifecycle;
pub(super) mod manager;
pub(super) mod name_locks;
pub(super) mod operations;
pub(super) mod probe;
pub(super) mod registry_runtime;
pub(super) mod reload;
pub(super) mod replica;
pub(super) mod startup;
#[cfg(test)]
mod tests;
pub(super) mod throttle;
pub(super) mod validate;
