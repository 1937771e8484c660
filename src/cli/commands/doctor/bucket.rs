//! Checks that each configured bucket location is writable and supports the conditional writes that fencing needs.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use streamcast_config::BrokerConfig;
use streamcast_proto::{DiagnosticDisplayExt as _, is_s3_uri};
use streamcast_store::{ObjectStoreClient, S3ConditionalWriteSupport, StoreError};
use streamcast_streams::store_config;
use streamcast_sys::block_on;

use super::report::DoctorCheckResult;
use crate::broker::with_signals_blocked;

const NAME: &str = "bucket";
/// Timeout of one S3 request. Shorter than the broker's, because signals are blocked during the check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of races between conditional writes on a replication group's bucket.
const RACE_ROUNDS: usize = 1;
const FIX_ACCESS: &str = "check [s3], and run doctor with the broker's credentials and environment; they need \
                          s3:GetObject, s3:ListBucket, s3:PutObject and s3:DeleteObject below the prefix";
const FIX_CONDITIONAL_WRITES: &str = "use an object store with conditional writes; with `conditional_put = false` in \
                                      [s3], you must ensure that two brokers never write the same stream";

pub(super) fn check(config: &BrokerConfig) -> Vec<DoctorCheckResult> {
    let stream_locations = config.streams.iter().filter_map(|stream| stream.published.as_deref());
    let profiles = config.registry.iter().flat_map(|registry| &registry.profiles);
    let profile_locations = profiles.filter_map(|profile| profile.published.as_deref());
    let locations: BTreeSet<&str> = stream_locations
        .chain(profile_locations)
        .chain(config.published.as_deref())
        .filter(|location| is_s3_uri(location))
        .collect();
    if locations.is_empty() && config.replication.is_none() {
        return Vec::new();
    }
    let mut settings = store_config(config);
    for s3 in settings.prefixes.iter_mut().map(|(_, s3)| s3).chain([&mut settings.s3]) {
        (s3.request_timeout, s3.retry_timeout) = (REQUEST_TIMEOUT, REQUEST_TIMEOUT);
    }
    let store = ObjectStoreClient::new(settings.clone());
    let all = join_all(
        locations
            .into_iter()
            .map(|location| check_location(&store, location, settings.s3_for(location).conditional_put)),
    );
    let all = async {
        let mut results = all.await;
        if let Some(replication) = &config.replication {
            results.push(check_race(&store, &replication.url).await);
            results.extend(super::etcd::check(&store, replication).await);
        }
        results
    };
    with_signals_blocked(|| block_on(all))
        .unwrap_or_else(|error| vec![DoctorCheckResult::warn(NAME, format!("unknown: {error}"), "run doctor again")])
}

/// Races conditional writes, because some stores honor a condition only if the requests arrive one after another.
async fn check_race(store: &ObjectStoreClient, url: &str) -> DoctorCheckResult {
    match streamcast_replication::check_conditional_writes(store, url, RACE_ROUNDS).await {
        Ok(()) => DoctorCheckResult::ok(NAME, format!("{url}: concurrent conditional writes have one winner")),
        Err(error) => DoctorCheckResult::fail(NAME, error.coded().to_string(), "do not replicate to this store"),
    }
}

async fn check_location(store: &ObjectStoreClient, location: &str, is_conditional: bool) -> DoctorCheckResult {
    // The probe object's name starts with a dot so that it cannot collide with a stream, and has a UUID so that it
    // cannot collide with a `doctor` run on another host.
    let uri = format!("{location}/.streamcast-doctor-{}", uuid::Uuid::new_v4().simple());
    if let Err(error) = check_access(store, &uri).await {
        return DoctorCheckResult::fail(NAME, error.coded().to_string(), FIX_ACCESS);
    }
    let finding = match store.put(&uri, Bytes::from_static(b"first")).await {
        Ok(()) if is_conditional => conditional_write_finding(location, store.probe_preconditions(&uri).await),
        Ok(()) => DoctorCheckResult::warn(
            NAME,
            format!("{location}: conditional writes are disabled in [s3]"),
            FIX_CONDITIONAL_WRITES,
        ),
        Err(error) => DoctorCheckResult::fail(NAME, error.coded().to_string(), FIX_ACCESS),
    };
    match store.delete(&uri).await {
        Ok(()) => finding,
        Err(error) => DoctorCheckResult::fail(
            NAME,
            error.coded().to_string(),
            format!("delete {uri} manually, and run doctor again"),
        ),
    }
}

/// Tests the bucket's get, list and delete permissions before `doctor` writes its probe object, so that credentials
/// that cannot delete leave no object behind.
async fn check_access(store: &ObjectStoreClient, uri: &str) -> Result<(), StoreError> {
    store.get(uri).await?;
    store.list(uri)?.next_page().await?;
    store.delete(uri).await
}

fn conditional_write_finding(
    location: &str,
    conditions: Result<S3ConditionalWriteSupport, StoreError>,
) -> DoctorCheckResult {
    match conditions {
        Ok(S3ConditionalWriteSupport { if_none_match: true, if_match: true }) => {
            DoctorCheckResult::ok(NAME, format!("{location}: supports If-None-Match and If-Match"))
        }
        Ok(S3ConditionalWriteSupport { if_none_match: true, if_match: false }) => {
            let found = format!("{location}: ignores If-Match, so a delayed write can roll a table back");
            DoctorCheckResult::warn(NAME, found, "use an object store that supports If-Match on PUT")
        }
        Ok(S3ConditionalWriteSupport { if_none_match: false, .. }) => {
            let found = format!("{location}: ignores If-None-Match, so there is no fencing between writers");
            DoctorCheckResult::fail(NAME, found, FIX_CONDITIONAL_WRITES)
        }
        Err(error) => DoctorCheckResult::fail(
            NAME,
            format!("conditional write failed: {}", error.coded()),
            FIX_CONDITIONAL_WRITES,
        ),
    }
}
