pub(crate) mod data_root;
pub(crate) mod report;
