pub(crate) mod context;
pub(crate) mod deletion;
pub(crate) mod erase;
pub(crate) mod log_rollover;
pub(crate) mod purge;
pub(crate) mod transaction;
pub(crate) mod undo_create;
