pub(crate) mod batch_api;
pub(crate) mod build;
pub(crate) mod cleanup;
pub(crate) mod lake_setup;
pub(crate) mod lifecycle;
pub(crate) mod manager;
pub(crate) mod name_locks;
pub(crate) mod registry_runtime;
#[cfg(test)]
mod tests;
pub(crate) mod throttle;
pub(crate) mod validate;
