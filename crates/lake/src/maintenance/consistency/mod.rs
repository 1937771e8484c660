//! Checks that this data root owns its streams, and that the journal, the catalog and the tables agree.

pub(crate) mod claims;
pub(crate) mod fencing;
pub(crate) mod newer_files;
pub(crate) mod startup_check;
