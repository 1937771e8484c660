pub(crate) mod newer_files;
pub(crate) mod startup_check;
