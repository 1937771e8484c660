//! Checks that each etcd member accepts this node, belongs to the group's cluster, and has room for the log.

use streamcast_config::ReplicationConfig;
use streamcast_replication::{EtcdMemberState, ReplicationError, inspect_etcd};
use streamcast_store::ObjectStoreClient;

use super::report::DoctorCheckResult;
use crate::broker::etcd_access;

const NAME: &str = "etcd";
/// Quota per byte of `max_log_bytes`. etcd can hold three full logs: one that it is compacting, one that waits for its
/// trim, and the current one. Its keys and partly filled pages can take more than twice the size of small slots.
const ADVISED_QUOTA_FACTOR: u64 = 8;
/// Below this factor, even a log of large slots can fill the quota.
const MIN_QUOTA_FACTOR: u64 = 4;
const FIX_ACCESS: &str = "check that the member runs, and `endpoints` and the `etcd_` keys in [replication]";

pub(super) async fn check(store: &ObjectStoreClient, config: &ReplicationConfig) -> Vec<DoctorCheckResult> {
    let Some(access) = etcd_access(config) else { return Vec::new() };
    let failure = |error: ReplicationError| DoctorCheckResult::from_error(NAME, &error, FIX_ACCESS);
    match inspect_etcd(store, &config.url, &access).await {
        Ok(members) => {
            members.into_iter().map(|member| member.map_or_else(failure, |state| finding(state, config))).collect()
        }
        Err(error) => vec![failure(error)],
    }
}

fn finding(state: EtcdMemberState, config: &ReplicationConfig) -> DoctorCheckResult {
    let EtcdMemberState { endpoint, quota_bytes, errors } = state;
    if let Some(error) = errors.first() {
        let found = format!("{endpoint}: refuses writes: {}", error.trim());
        let fix = "for NOSPACE, raise the quota, then run `etcdctl defrag --cluster` and `etcdctl alarm disarm`";
        return DoctorCheckResult::fail(NAME, found, fix);
    }
    let needed = config.max_log_bytes * ADVISED_QUOTA_FACTOR;
    let fix = format!("set ETCD_QUOTA_BACKEND_BYTES to at least {needed}, or lower `max_log_bytes`");
    match quota_bytes {
        None => DoctorCheckResult::warn(NAME, format!("{endpoint}: /metrics does not show the quota"), fix),
        Some(quota) if quota < needed => {
            let factor = quota / config.max_log_bytes;
            let found = format!("{endpoint}: the quota of {quota} bytes is only {factor} times `max_log_bytes`");
            match factor < MIN_QUOTA_FACTOR {
                true => DoctorCheckResult::fail(NAME, found, fix),
                false => DoctorCheckResult::warn(NAME, found, fix),
            }
        }
        Some(quota) => DoctorCheckResult::ok(NAME, format!("{endpoint}: the quota of {quota} bytes holds the log")),
    }
}
