//! The places in buckets that the configuration names: whether tables can be kept there, and two writers apart.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::runtime::block_on;
use streamcast_table::store::{Conditions, S3Config, Store, StoreConfig, StoreError};

use super::report::Finding;
use crate::broker::{s3, uninterrupted};
use crate::config::Config;

const NAME: &str = "bucket";
/// For one request. Less than a broker has, for signals wait meanwhile.
const PATIENCE: Duration = Duration::from_secs(10);
const ACCESS: &str = "look at [s3], and run this with the broker's keys and environment; the keys need s3:GetObject, \
                      s3:ListBucket, s3:PutObject and s3:DeleteObject below the prefix";
const ONE_WRITER: &str = "use a store that has conditional writes; with `conditional_put = false` in [s3], see to it \
                          yourself that no two data roots of a stream ever run at once";

pub fn check(config: &Config) -> Vec<Finding> {
    let of_streams = config.streams.iter().filter_map(|stream| stream.published.as_deref());
    let profiles = config.registry.iter().flat_map(|registry| &registry.profiles);
    let of_profiles = profiles.filter_map(|profile| profile.published.as_deref());
    let places: BTreeSet<&str> = of_streams.chain(of_profiles).filter(|place| is_in_bucket(place)).collect();
    if places.is_empty() {
        return Vec::new();
    }
    let settings = S3Config { request_timeout: PATIENCE, retry_timeout: PATIENCE, ..s3(config) };
    let store = Store::new(StoreConfig { s3: settings });
    let all = join_all(places.into_iter().map(|place| examine(&store, place, config.s3.conditional_put)));
    uninterrupted(|| block_on(all))
        .unwrap_or_else(|error| vec![Finding::warn(NAME, format!("unknown: {error}"), "run this again")])
}

async fn examine(store: &Store, place: &str, is_conditional: bool) -> Finding {
    // No stream's name begins with a dot, and other hosts may be doing the same.
    let uri = format!("{place}/.streamcast-doctor-{}", uuid::Uuid::new_v4().simple());
    if let Err(error) = reach(store, &uri).await {
        return Finding::fail(NAME, error.to_string(), ACCESS);
    }
    let finding = match store.put(&uri, Bytes::from_static(b"first")).await {
        Ok(()) if is_conditional => judge(place, store.conditions(&uri).await),
        Ok(()) => Finding::warn(NAME, format!("{place}: written without conditions, as [s3] says"), ONE_WRITER),
        Err(error) => Finding::fail(NAME, error.to_string(), ACCESS),
    };
    match store.delete(&uri).await {
        Ok(()) => finding,
        Err(error) => Finding::fail(NAME, error.to_string(), format!("delete {uri} by hand, and run this again")),
    }
}

/// Deletes what is not there yet, so that keys which may not delete write nothing.
async fn reach(store: &Store, uri: &str) -> Result<(), StoreError> {
    store.get(uri).await?;
    store.list(uri)?.next_page().await?;
    store.delete(uri).await
}

fn judge(place: &str, conditions: Result<Conditions, StoreError>) -> Finding {
    match conditions {
        Ok(Conditions { if_none_match: true, if_match: true }) => {
            Finding::ok(NAME, format!("{place}: goes by If-None-Match and If-Match"))
        }
        Ok(Conditions { if_none_match: true, if_match: false }) => {
            let found = format!("{place}: does not go by If-Match, so a write that comes late can set a table back");
            Finding::warn(NAME, found, "use a store, or a version of it, that has If-Match on a PUT")
        }
        Ok(Conditions { if_none_match: false, .. }) => {
            let found = format!("{place}: does not go by If-None-Match, so two writers of a table are not kept apart");
            Finding::fail(NAME, found, ONE_WRITER)
        }
        Err(error) => Finding::fail(NAME, format!("a write with a condition fails: {error}"), ONE_WRITER),
    }
}
