//! Takes the place of `service.rs` and `views.rs` in a build without the `sql` feature.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use streamcast_api::{HttpServerHandle, SqlError, SqlService};
use streamcast_config::BrokerConfig;
use streamcast_streams::{StreamManager, StreamService, ViewPlanner};
use streamcast_sys::ThreadCpuAssignment;
use tokio::runtime::Handle;

pub(crate) fn broker_sql_service(_: &Arc<StreamManager>, _: &ThreadCpuAssignment) -> Option<Arc<dyn SqlService>> {
    None
}

pub(crate) fn local_sql_service(_: &BrokerConfig, _: Option<&str>) -> Result<Box<dyn SqlService>, SqlError> {
    Err(SqlError::not_built())
}

pub(crate) struct PostgresServer;

impl PostgresServer {
    pub(crate) fn start(_: TcpListener, _: HttpServerHandle, _: impl FnOnce()) -> io::Result<Self> {
        Err(io::Error::other(SqlError::not_built()))
    }
}

pub(crate) struct ViewService;

impl ViewService {
    pub(crate) fn declare_in_background(&mut self) {}
}

pub(crate) fn start_views(_: &Arc<StreamService>, _: &ThreadCpuAssignment, _: &Handle) -> ViewService {
    ViewService
}

pub(crate) fn local_view_planner(_: &BrokerConfig) -> Option<Box<dyn ViewPlanner>> {
    None
}
