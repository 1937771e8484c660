//! The operations on streams, one to a file. Each implementation serves a running broker and, without one, the command
//! line.

pub(crate) mod admin_error;
pub(crate) mod alter;
pub(crate) mod append;
pub(crate) mod backup;
pub(crate) mod connections;
pub(crate) mod context;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod error;
pub(crate) mod flush;
pub(crate) mod listing;
pub(crate) mod migrate;
pub(crate) mod offline;
pub(crate) mod publishers;
pub(crate) mod report;
pub(crate) mod request;
pub(crate) mod restore;
pub(crate) mod retain;
pub(crate) mod retire;
pub(crate) mod schema_change;
pub(crate) mod service;
pub(crate) mod validator;
