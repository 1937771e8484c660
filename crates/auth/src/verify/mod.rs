//! Off-thread credential verification, with a result cache and a failure rate limiter.

pub(crate) mod cache;
pub(crate) mod limiter;
pub(crate) mod pool;
