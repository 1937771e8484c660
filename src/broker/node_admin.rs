//! The admin operations on the process: `status`, `handover` and `upgrade`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamcast_api::NodeAdmin;
use streamcast_streams::{AdminError, AdminErrorKind};

use super::replication::ReplicationState;
use super::upgrade::{UpgradeControl, UpgradeError};

/// Result of `status`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BrokerStatus {
    pub version: String,
    /// URL at which clients on the broker's host reach it.
    pub url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationStatus>,
}

/// A replicated broker's part in its group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReplicationStatus {
    /// `leader`, `follower` or `rejoining`.
    pub role: String,
    /// Name of the node that answers.
    pub node: String,
    /// Name of the node that leads, as far as this one knows.
    pub leader: Option<String>,
    pub mode: String,
    /// URL of the group.
    pub url: String,
    pub epoch: u64,
    /// Last slot written or applied.
    pub position: u64,
    /// Age of the oldest transaction that is not yet in the log, or how far a follower is behind it, in seconds.
    pub lag_s: f64,
}

#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(super) enum HandoverError {
    #[error("a hand-over needs a server with replication in bucket or etcd mode")]
    #[diagnostic(code(invalid_option))]
    NoFollowers,
    #[error("this node does not lead its replication group")]
    #[diagnostic(code(broker_unavailable), help("Retry the command."))]
    NotLeader,
}

/// The parts of a running broker that those operations use.
pub(crate) struct BrokerNodeAdmin {
    /// URL at which clients on this host reach the broker.
    pub url: String,
    pub replication: Option<Arc<ReplicationState>>,
    /// `None` if the broker cannot be upgraded in place.
    pub upgrades: Option<Arc<UpgradeControl>>,
}

impl NodeAdmin for BrokerNodeAdmin {
    fn status(&self) -> Value {
        json!(BrokerStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            url: self.url.clone(),
            replication: self.replication.as_ref().map(|state| state.status()),
        })
    }

    fn hand_over(&self, successor: Option<String>) -> Result<Value, AdminError> {
        let Some(state) = self.replication.as_ref().filter(|state| state.may_follow) else {
            return Err(AdminError::new(AdminErrorKind::Invalid, &HandoverError::NoFollowers));
        };
        let not_leader = || AdminError::new(AdminErrorKind::Unavailable, &HandoverError::NotLeader);
        Ok(json!(state.request_handover(successor).ok_or_else(not_leader)?))
    }

    fn upgrade(&self, body: &[u8], uid: u32) -> Result<Value, AdminError> {
        Ok(json!(self.upgrades.as_ref().ok_or(UpgradeError::Unsupported)?.respond(body, uid)?))
    }
}

/// The URL at which clients on this host reach a broker that listens on `address`.
pub(crate) fn client_url(mut address: SocketAddr, is_tls: bool) -> String {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    format!("{}://{address}", if is_tls { "https" } else { "http" })
}
