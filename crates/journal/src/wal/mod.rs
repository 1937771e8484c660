pub(crate) mod checkpointer;
pub(crate) mod file;
pub(crate) mod preallocation;
