//! The registry of streams declared at run time through the control API, stored in the journal.
//!
//! A mutation is validated, stored with its idempotency receipt and acknowledged. A worker thread then carries it out
//! by calling the broker through [`StreamLifecycleController`].

pub(crate) mod api_error;
pub(crate) mod cursor;
pub(crate) mod definition;
pub(crate) mod error;
pub(crate) mod external;
pub(crate) mod handle;
pub(crate) mod profile;
pub(crate) mod record;
pub(crate) mod runtime;
pub(crate) mod settings;
pub(crate) mod state;
pub(crate) mod store;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod validate;
pub(crate) mod view;
pub(crate) mod worker;
