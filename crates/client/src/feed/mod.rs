//! Many subscriptions on one connection, and merged replays (docs/reference/subscriptions.md).

mod cursor;
pub(crate) mod event;
pub(crate) mod live;
mod member;
pub(crate) mod options;
pub(crate) mod replay;
mod replay_body;
