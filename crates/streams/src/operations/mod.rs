//! The operations of the admin API. One implementation serves a running broker and, without one, the command line.

pub(crate) mod admin_error;
pub(crate) mod backup;
pub(crate) mod connections;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod dispatch;
pub(crate) mod error;
pub(crate) mod listing;
pub(crate) mod offline;
pub(crate) mod online;
pub(crate) mod publishers;
pub(crate) mod report;
pub(crate) mod request;
pub(crate) mod restore;
pub(crate) mod service;
