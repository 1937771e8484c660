//! Placement of streams in several replication groups: requests for another group's stream are forwarded to its nodes.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::{RequestRouter, Route, RoutedRequest, Upstream};
use streamcast_config::{BrokerConfig, ReplicationConfig};
use streamcast_session::ForeignStreamCheck;
use tokio::sync::watch;

/// Routes the streams of other groups, and leaves every other request to the router of this node's group.
struct GroupRouter {
    config: ReplicationConfig,
    own: Arc<dyn RequestRouter>,
    /// Never ends: the node that receives a request follows the leadership of its group.
    term: watch::Sender<()>,
}

impl RequestRouter for GroupRouter {
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        let stream = match request {
            RoutedRequest::WebSocket(target) => Some(target.name.as_str()),
            RoutedRequest::Http(stream) => stream,
            RoutedRequest::Ticket => None,
        };
        let Some(group) = stream.and_then(|name| self.config.foreign_group(name)) else {
            return self.own.route(request);
        };
        let upstream =
            Upstream { urls: group.nodes.clone(), control_url: None, term: self.term.subscribe(), trust: None };
        std::future::ready(Route::Forward(upstream)).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        self.own.confirm_leadership()
    }
}

fn with_several_groups(config: &BrokerConfig) -> Option<ReplicationConfig> {
    config.replication.as_ref().filter(|replication| replication.groups.len() > 1).cloned()
}

/// Extends the router of this node's group to the other groups, if there are any.
pub(super) fn route_between_groups(config: &BrokerConfig, own: Arc<dyn RequestRouter>) -> Arc<dyn RequestRouter> {
    match with_several_groups(config) {
        Some(config) => Arc::new(GroupRouter { config, own, term: watch::Sender::new(()) }),
        None => own,
    }
}

/// Returns the check with which shards recognize the streams of other groups, if there are any.
pub(super) fn foreign_stream_check(config: &BrokerConfig) -> Option<ForeignStreamCheck> {
    let config = with_several_groups(config)?;
    Some(Box::new(move |stream| config.foreign_group(stream).is_some()))
}
