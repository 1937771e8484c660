//! Socket I/O: listening, accepting, readiness polling and sending.

pub(crate) mod accept_notifier;
pub(crate) mod accept_polling;
pub(crate) mod backend;
pub(crate) mod batch_sender;
pub(crate) mod epoll;
pub(crate) mod listen;
pub(crate) mod peer;
pub(crate) mod probe;
pub(crate) mod proxy_protocol;
pub(crate) mod reactor;
pub(crate) mod sendfile;
