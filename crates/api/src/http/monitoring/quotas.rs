//! Metrics of the quotas. They have no label for the principal, whose values are unbounded.

use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, IntGauge, Opts};
use streamcast_auth::{Quota, QuotaTable, SharedPool};

/// Reads the metrics of `quotas`.
pub(crate) fn metrics(quotas: &QuotaTable) -> prometheus::Result<Vec<MetricFamily>> {
    let help = "Requests that were refused, and publishers that were paused, because a client reached a quota.";
    let exceeded = IntCounterVec::new(Opts::new("streamcast_quota_exceeded_total", help), &["quota"])?;
    for quota in Quota::ALL {
        exceeded.with_label_values(&[quota.as_str()]).inc_by(quotas.exceeded_total(quota));
    }
    for (pool, label) in SharedPool::ALL {
        exceeded.with_label_values(&[label]).inc_by(quotas.share_exceeded_total(pool));
    }
    let accounts =
        IntGauge::new("streamcast_quota_accounts", "Principals and client addresses whose usage is tracked.")?;
    accounts.set(quotas.accounts() as i64);
    Ok([exceeded.collect(), accounts.collect()].concat())
}
