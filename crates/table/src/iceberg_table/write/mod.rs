pub(crate) mod append;
pub(crate) mod commit;
pub(crate) mod purge;
pub(crate) mod replace;
