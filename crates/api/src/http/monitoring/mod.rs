//! Health checks, statistics and Prometheus metrics.

pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod quotas;
pub(crate) mod stats;
