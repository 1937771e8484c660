//! Connects views to a running broker, or to a command that creates one without it.

use std::sync::Arc;

use streamcast_config::BrokerConfig;
use streamcast_query::{QueryEngine, QueryLimits};
use streamcast_store::ObjectStoreClient;
use streamcast_streams::{StreamService, ViewPlanner, store_config};
use streamcast_sys::{BackgroundNiceLevel, ThreadCpuAssignment};
use streamcast_views::{EnginePlanner, ViewService};
use tokio::runtime::Handle;

use super::service::{SPILL_DIRECTORY, background_engine, limits};
use super::source::DataRootSource;

/// Starts to run the views of `service`. They have an engine of their own, so that queries cannot hold them up.
pub(crate) fn start_views(service: &Arc<StreamService>, plan: &ThreadCpuAssignment, runtime: &Handle) -> ViewService {
    let (manager, config) = (&service.manager, service.manager.config());
    let limits = limits(&config, manager.root().join(SPILL_DIRECTORY), plan.background.len());
    // The one spare thread plans new views while the others are busy.
    let limits = QueryLimits { max_concurrent: 1, ..limits };
    let engine = Arc::new(background_engine(limits, manager, plan, BackgroundNiceLevel::Replay));
    let store = ObjectStoreClient::new(store_config(&config));
    service.view_planner.get_or_init(|| Arc::new(EnginePlanner { engine: engine.clone(), store: store.clone() }));
    let (lake, manager) = (Arc::downgrade(manager.lake()), Arc::downgrade(manager));
    let source = Arc::new(DataRootSource { lake, manager, store, copy_budget_bytes: 0.into() });
    ViewService::start(service.clone(), engine, source, runtime)
}

/// Returns the planner of a command that runs without a broker.
pub(crate) fn local_view_planner(config: &BrokerConfig) -> Option<Box<dyn ViewPlanner>> {
    let engine = Arc::new(QueryEngine::new(QueryLimits { max_concurrent: 0, ..QueryLimits::default() }));
    Some(Box::new(EnginePlanner { engine, store: ObjectStoreClient::new(store_config(config)) }))
}
