//! Operations on a data root that no broker is serving, used by the command-line tools.

pub(crate) mod data_root;
pub(crate) mod report;
