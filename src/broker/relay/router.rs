//! Decides which requests a relay serves itself: all subscriptions. The others are forwarded upstream.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::{RequestRouter, Route, RoutedRequest, Upstream};
use streamcast_proto::{WebSocketCloseReason, is_internal_stream};
use tokio::sync::watch;

use super::node::RelayNode;
use super::subscription::{self, StreamAvailability};
use super::upstream::UpstreamGroup;

const NO_SUCH_STREAM: Route = Route::Refuse(WebSocketCloseReason::NoSuchStream { serves: None });

/// The [`RequestRouter`] of a relay.
pub(super) struct RelayRouter {
    node: Arc<RelayNode>,
    /// Never ends: a forwarded connection lasts as long as its upstream server does.
    term: watch::Sender<()>,
}

impl RequestRouter for RelayRouter {
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        let route = match request {
            RoutedRequest::WebSocket(target) if target.multiplex || is_internal_stream(&target.name) => Route::Local,
            RoutedRequest::WebSocket(target) if !target.publish => return self.subscribe(&target.name).boxed(),
            RoutedRequest::WebSocket(target) => self.forward(self.node.group_of(&target.name)),
            RoutedRequest::Http(Some(stream)) => self.forward(self.node.group_of(stream)),
            RoutedRequest::Http(None) => self.forward(self.node.unrestricted_group()),
            RoutedRequest::Ticket => self.forward(self.node.unrestricted_group().or(self.node.groups.first())),
        };
        std::future::ready(route).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        std::future::ready(true).boxed()
    }

    fn is_edge(&self) -> bool {
        true
    }
}

impl RelayRouter {
    pub(super) fn new(node: Arc<RelayNode>) -> Self {
        Self { node, term: watch::Sender::new(()) }
    }

    fn forward(&self, group: Option<&Arc<UpstreamGroup>>) -> Route {
        let Some(group) = group else { return NO_SUCH_STREAM };
        let (urls, trust) = (group.config.upstream.clone(), group.trust.clone());
        Route::Forward(Upstream { urls, control_url: None, term: self.term.subscribe(), trust })
    }

    /// Waits until the stream is served. Clients give up on a stream that does not exist, so that answer must come from
    /// an attempt that began after the request.
    pub(super) async fn subscribe(&self, name: &str) -> Route {
        if self.node.table.current().find(name).is_some() {
            return Route::Local;
        }
        let (Some(group), requested) = (self.node.group_of(name), Instant::now()) else { return NO_SUCH_STREAM };
        let availability = async {
            loop {
                let handle = subscription::find_or_start(&self.node, group, name, false)?;
                if let Some(availability) = handle.availability(requested).await {
                    return Some(availability);
                }
            }
        };
        match tokio::time::timeout(group.max_silence(), availability).await {
            Ok(Some(StreamAvailability::Served)) => Route::Local,
            Ok(Some(StreamAvailability::Missing)) => NO_SUCH_STREAM,
            _ => Route::Refuse(WebSocketCloseReason::UpstreamUnavailable),
        }
    }
}
