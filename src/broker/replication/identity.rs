//! The id and addresses that a node writes into its claim, and its credentials for etcd.
//!
//! An id is `NAME/ROOT` or `NAME/ROOT/async`. It distinguishes data roots, because a journal that was replaced cannot
//! continue its predecessor's term. The address is the node's URL, then a space and its control URL if it has one.

use std::net::SocketAddr;

use streamcast_config::{ReplicationConfig, ReplicationMode};
use streamcast_replication::{EtcdAccess, NodeIdentity};

/// Ends the id of a node in async mode, whose successor must skip offsets unless it released the log.
const ASYNC_SUFFIX: &str = "/async";

/// The base URLs at which other nodes reach a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AdvertisedUrls {
    pub url: String,
    pub control_url: Option<String>,
}

impl AdvertisedUrls {
    /// Returns the configured URLs, or else those of the bound addresses.
    pub(crate) fn new(config: &ReplicationConfig, main: SocketAddr, control: Option<SocketAddr>, is_tls: bool) -> Self {
        let scheme = if is_tls { "https" } else { "http" };
        let of_address = |address: SocketAddr| match address.ip().is_unspecified() {
            true => format!("{scheme}://{}:{}", host_name(), address.port()),
            false => format!("{scheme}://{address}"),
        };
        Self {
            url: config.advertise.clone().unwrap_or_else(|| of_address(main)),
            control_url: config.advertise_control.clone().or_else(|| control.map(of_address)),
        }
    }

    pub(super) fn of_node(node: &NodeIdentity) -> Self {
        let mut urls = node.address.split(' ').map(str::to_owned);
        Self { url: urls.next().unwrap_or_default(), control_url: urls.next() }
    }
}

/// Returns the endpoints and credentials of a group in etcd mode.
pub(crate) fn etcd_access(config: &ReplicationConfig) -> Option<EtcdAccess> {
    let ReplicationMode::Etcd(endpoints) = &config.mode else { return None };
    Some(EtcdAccess {
        endpoints: endpoints.clone(),
        password_file: config.etcd_password_file.clone(),
        ca: config.etcd_ca.clone(),
        identity: config.etcd_identity.clone(),
    })
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

pub(super) fn own_name(config: &ReplicationConfig) -> String {
    config.node.clone().unwrap_or_else(host_name)
}

pub(super) fn own_identity(config: &ReplicationConfig, root_id: &str, urls: &AdvertisedUrls) -> NodeIdentity {
    let suffix = if config.mode == ReplicationMode::Async { ASYNC_SUFFIX } else { "" };
    let address = [Some(urls.url.as_str()), urls.control_url.as_deref()].into_iter().flatten();
    NodeIdentity { id: format!("{}/{root_id}{suffix}", own_name(config)), address: Vec::from_iter(address).join(" ") }
}

pub(super) fn name_of(node: &NodeIdentity) -> &str {
    let id = node.id.strip_suffix(ASYNC_SUFFIX).unwrap_or(&node.id);
    id.rsplit_once('/').map_or(id, |(name, _)| name)
}

pub(super) fn has_root(node: &NodeIdentity, root_id: &str) -> bool {
    node.id.split('/').any(|part| part == root_id)
}

pub(super) fn is_async(node: &NodeIdentity) -> bool {
    node.id.ends_with(ASYNC_SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_carries_the_name_and_both_urls() {
        let mut config = ReplicationConfig::new(ReplicationMode::Async, "s3://bucket/group");
        config.node = Some("rack/a".to_owned());
        let (main, control) = ("10.0.0.1:1".parse().expect("an address"), "0.0.0.0:2".parse().ok());
        let urls = AdvertisedUrls::new(&config, main, control, true);
        assert_eq!(urls.url, "https://10.0.0.1:1");
        assert_eq!(urls.control_url, Some(format!("https://{}:2", host_name())));
        let node = own_identity(&config, "root", &urls);
        assert_eq!((name_of(&node), AdvertisedUrls::of_node(&node)), ("rack/a", urls));
        assert!(is_async(&node) && has_root(&node, "root"));
    }
}
