pub(crate) mod block;
pub(crate) mod frame;
