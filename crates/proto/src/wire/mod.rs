//! Messages of the WebSocket protocol: request targets, greetings, publish frames, replies, row frames and close
//! reasons (docs/reference/protocol.md).

pub(crate) mod batch;
pub(crate) mod close;
pub(crate) mod control;
pub(crate) mod error;
pub(crate) mod greeting;
pub(crate) mod multiplex;
pub(crate) mod progress;
pub(crate) mod publish;
pub(crate) mod range;
pub(crate) mod reply;
pub(crate) mod row;
pub(crate) mod run;
pub(crate) mod target;

/// Maximum length of a SQL statement.
pub const MAX_SQL_BYTES: usize = 64 << 10;
