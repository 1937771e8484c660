//! Checks that the journal, the catalog and the table agree, to detect a data root restored from an outdated backup.

pub(crate) mod newer_files;
pub(crate) mod startup_check;
