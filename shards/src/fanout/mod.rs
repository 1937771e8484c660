//! Fan-out: feeds, their subscribers and backlog limits, and the send phase of the event loop.

pub(crate) mod backlog;
pub(crate) mod channel;
pub(crate) mod deflate;
pub(crate) mod flush;
pub(crate) mod pace;
pub(crate) mod ring;
pub(crate) mod shedding;
pub(crate) mod slow_start;
pub(crate) mod subscription;
