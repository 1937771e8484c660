//! Disaster recovery: restoring a stream from its tables, taking over a replication group's streams, and accepting the
//! loss of journal commits.

pub(crate) mod data_loss;
pub(crate) mod group_takeover;
pub(crate) mod hole_scan;
pub(crate) mod python_buffer;
pub(crate) mod restore;
pub(crate) mod roll_forward;
pub(crate) mod source;
pub(crate) mod takeover;
pub(crate) mod warm_up;
