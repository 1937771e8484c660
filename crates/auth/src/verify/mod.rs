pub(crate) mod cache;
pub(crate) mod limiter;
pub(crate) mod pool;
