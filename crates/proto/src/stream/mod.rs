//! Stream state without I/O: offsets, exactly-once marks, replay resolution, name rules and stored records.

pub(crate) mod event_time;
pub(crate) mod holes;
pub(crate) mod marks;
pub(crate) mod name;
pub(crate) mod offsets;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod retention;
pub(crate) mod roles;
pub(crate) mod time_bound;
pub(crate) mod view;
