pub(crate) mod connection;
pub(crate) mod cursor;
pub(crate) mod pages;
pub(crate) mod resuming;
