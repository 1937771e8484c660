pub(crate) mod file;
pub(crate) mod grants;
pub(crate) mod lints;
pub(crate) mod loaded;
pub(crate) mod overview;
