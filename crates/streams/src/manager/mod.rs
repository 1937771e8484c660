//! Stream management: setting up streams at startup, and creating, stopping, migrating and deleting them at run time.

pub(crate) mod build;
pub(crate) mod cleanup;
pub(crate) mod connections;
pub(crate) mod declared_streams;
pub(crate) mod failed;
pub(crate) mod lake_setup;
pub(crate) mod lifecycle;
pub(crate) mod name_locks;
pub(crate) mod pausing;
pub(crate) mod placement;
pub(crate) mod probe;
pub(crate) mod reload;
pub(crate) mod replica;
pub(crate) mod startup;
pub(crate) mod stream_manager;
pub(crate) mod takeover;
pub(crate) mod takeover_queue;
pub(crate) mod throttle;
pub(crate) mod validate;
