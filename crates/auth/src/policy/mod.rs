//! The access policy: its file format, grants, and the compiled form that requests are checked against.

pub(crate) mod file;
pub(crate) mod grants;
pub(crate) mod lints;
pub(crate) mod loaded;
pub(crate) mod overview;
pub(crate) mod reload;
