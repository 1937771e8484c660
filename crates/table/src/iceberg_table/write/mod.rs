//! Commits that add, replace or remove data files.

pub(crate) mod append;
pub(crate) mod commit;
pub(crate) mod purge;
pub(crate) mod replace;
