//! The streams of the upstream servers, for the subscriptions of multiplexed connections.

use std::collections::BTreeSet;
use std::sync::{Arc, Once};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use streamcast_api::Route;
use streamcast_client::{FeedEvent, SubscribeOptions};
use streamcast_proto::WebSocketCloseReason;
use streamcast_session::UpstreamDirectory;
use tokio::sync::mpsc;

use super::node::RelayNode;
use super::router::RelayRouter;
use super::upstream::{UpstreamError, UpstreamGroup};

/// Pause before the names are requested from the next server of a group.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The [`UpstreamDirectory`] of a relay.
pub(super) struct RelayDirectory {
    node: Arc<RelayNode>,
    names: Arc<ArcSwapOption<Arc<[String]>>>,
    watching: Once,
}

impl RelayDirectory {
    pub(super) fn new(node: Arc<RelayNode>) -> Self {
        Self { node, names: Arc::default(), watching: Once::new() }
    }

    /// Starts to follow the names of each group, and publishes their union once all are known.
    fn watch(&self) {
        let (node, union) = (Arc::clone(&self.node), Arc::clone(&self.names));
        let (sender, mut updates) = mpsc::channel(1);
        for (index, group) in node.groups.iter().cloned().enumerate() {
            let sender = sender.clone();
            node.replay_runtime.spawn(async move {
                for server in (0..group.config.upstream.len()).cycle() {
                    if let Err(error) = follow_names(&group, server, index, &sender).await {
                        tracing::debug!(%error, "cannot list the upstream streams");
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            });
        }
        self.node.replay_runtime.spawn(async move {
            let mut lists = vec![None; node.groups.len()];
            while let Some((index, mut names)) = updates.recv().await {
                names.retain(|name| node.group_of(name).is_some_and(|group| Arc::ptr_eq(group, &node.groups[index])));
                lists[index] = Some(names);
                if lists.iter().all(Option::is_some) {
                    let all: BTreeSet<&String> = lists.iter().flatten().flatten().collect();
                    union.store(Some(Arc::new(all.into_iter().cloned().collect())));
                }
            }
        });
    }
}

async fn follow_names(
    group: &UpstreamGroup,
    server: usize,
    index: usize,
    sender: &mpsc::Sender<(usize, Vec<String>)>,
) -> Result<(), UpstreamError> {
    let mut feed = group.client(server).await?.feed().retry_timeout(Some(Duration::ZERO));
    feed.subscribe("*", &SubscribeOptions::default().names_only());
    while let Some(event) = feed.recv().await? {
        match event {
            // The receiver ends only with the runtime.
            FeedEvent::Streams { names, .. } => drop(sender.send((index, names)).await),
            FeedEvent::Failed { error, .. } => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

impl UpstreamDirectory for RelayDirectory {
    fn request(&self, name: &str, done: Box<dyn FnOnce(Result<(), WebSocketCloseReason>) + Send>) {
        let (router, name) = (RelayRouter::new(Arc::clone(&self.node)), name.to_owned());
        self.node.live_runtime.spawn(async move {
            done(match router.subscribe(&name).await {
                Route::Refuse(reason) => Err(reason),
                _ => Ok(()),
            });
        });
    }

    fn names(&self) -> Option<Arc<[String]>> {
        self.watching.call_once(|| self.watch());
        self.names.load().as_deref().cloned()
    }
}
