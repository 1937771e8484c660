//! Reads the state of each etcd member, for diagnosis.

use std::sync::OnceLock;

use futures_util::future::join_all;
use serde_json::json;
use streamcast_store::ObjectStoreClient;

use super::binding::{CLUSTER_ID, parse_id};
use super::cluster::check_id;
use super::member::Member;
use crate::error::Result;
use crate::settings::EtcdAccess;
use crate::store::{ObjectStore as _, PrefixedObjectStore};

const QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes ";

/// The state of an etcd member that accepts this node and belongs to the group's cluster.
#[derive(Debug)]
pub struct EtcdMemberState {
    /// The member's URL, without credentials.
    pub endpoint: String,
    /// Size at which its database refuses writes; `None` if its metrics do not say.
    pub quota_bytes: Option<u64>,
    /// The reasons for which it refuses writes, such as `alarm:NOSPACE` or the lack of a leader.
    pub errors: Vec<String>,
}

/// Returns the state or the error of each member. Writes nothing. If the group at `url` has no cluster yet, the members
/// must agree with each other.
///
/// # Errors
/// If `access` is invalid or the bucket is unreadable.
pub async fn inspect_etcd(
    client: &ObjectStoreClient,
    url: &str,
    access: &EtcdAccess,
) -> Result<Vec<Result<EtcdMemberState>>> {
    let members = Member::all(access)?;
    let recorded = PrefixedObjectStore::new(client.clone(), url).get(CLUSTER_ID).await?;
    let expected = recorded.map_or_else(OnceLock::new, |stored| OnceLock::from(parse_id(&stored)));
    Ok(join_all(members.iter().map(|member| inspect(member, &expected))).await)
}

async fn inspect(member: &Member, expected: &OnceLock<String>) -> Result<EtcdMemberState> {
    let session = member.session().await?;
    check_id(member, &session.cluster_id, expected.get_or_init(|| session.cluster_id.clone()))?;
    let errors = member.call(&session, "maintenance/status", &json!({})).await?.errors;
    let metrics = session.metrics().await.unwrap_or_default();
    let quota = metrics.lines().find_map(|line| line.strip_prefix(QUOTA_METRIC)?.parse::<f64>().ok());
    Ok(EtcdMemberState {
        endpoint: member.origin(),
        // A negative quota is none.
        quota_bytes: quota.map(|bytes| if bytes < 0.0 { u64::MAX } else { bytes as u64 }),
        errors,
    })
}
