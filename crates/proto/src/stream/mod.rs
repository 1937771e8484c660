//! Stream state without I/O: offsets, exactly-once marks, replay resolution, name rules and stored records.

pub mod calendar;
pub mod holes;
pub mod marks;
pub mod name;
pub mod offsets;
pub mod place;
pub mod record;
pub mod replay;
