//! The operations of the admin API. One implementation serves a running broker and, without one, the command line.

mod backup;
mod connections;
mod create;
mod delete;
mod error;
mod listing;
mod offline;
mod online;
mod operations;
mod publishers;
mod report;
mod restore;

pub(crate) use backup::backup_error;
pub(crate) use connections::{ConnectionList, ListedConnection};
pub(super) use create::check_request;
pub(crate) use error::lifecycle_error;
pub(crate) use offline::execute_offline;
pub(super) use online::BrokerAdmin;
pub(crate) use online::client_url;
pub(crate) use publishers::{ListedPublisher, PublisherList};
pub(crate) use report::*;
