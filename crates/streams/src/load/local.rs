//! Loads into a data root or a broker of this process.

use std::sync::Arc;

use streamcast_columnar::TableLayout;
use streamcast_config::BrokerConfig;
use streamcast_lake::OfflineDataRoot;

use super::files::LoadTarget;
use super::messages::{LoadArgs, LoadChunk, LoadError, LoadPlan, LoadedRows};
use super::staging::PendingLoad;
use crate::operations::context::StreamOperations;
use crate::operations::service::Locking;
use crate::{AdminError, AdminErrorKind, ServiceError, StreamRef, StreamService};

impl StreamService {
    pub(super) fn begin_load(
        self: &Arc<Self>,
        args: &LoadArgs,
    ) -> Result<(LoadPlan, Option<PendingLoad>), ServiceError> {
        let stream = StreamRef { name: &args.stream, stream_id: args.stream_id.as_deref() };
        self.run(stream, Locking::Name, |operations| operations.begin_load(args))
    }

    pub(super) fn commit_load(self: &Arc<Self>, stream: &str, load: PendingLoad) -> Result<LoadedRows, ServiceError> {
        self.run(stream.into(), Locking::Name, |operations| operations.commit_load(load))
    }
}

enum Destination<'a> {
    Broker(&'a Arc<StreamService>),
    DataRoot(&'a BrokerConfig, &'a mut OfflineDataRoot),
}

/// A [`LoadTarget`] in this process.
pub struct LocalLoadTarget<'a> {
    destination: Destination<'a>,
    /// The stream's name and the load that has begun.
    pending: Option<(String, PendingLoad)>,
}

impl std::fmt::Debug for LocalLoadTarget<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalLoadTarget").finish_non_exhaustive()
    }
}

impl<'a> LocalLoadTarget<'a> {
    /// Loads into a running broker.
    #[must_use]
    pub fn broker(service: &'a Arc<StreamService>) -> Self {
        Self { destination: Destination::Broker(service), pending: None }
    }

    /// Loads into a data root that no broker serves.
    #[must_use]
    pub fn data_root(config: &'a BrokerConfig, root: &'a mut OfflineDataRoot) -> Self {
        Self { destination: Destination::DataRoot(config, root), pending: None }
    }
}

impl LoadTarget for LocalLoadTarget<'_> {
    type Error = AdminError;

    fn begin(&mut self, args: &LoadArgs) -> Result<LoadPlan, AdminError> {
        let (plan, load) = match &mut self.destination {
            Destination::Broker(service) => service.begin_load(args),
            Destination::DataRoot(config, root) => StreamOperations { config, root, broker: None }.begin_load(args),
        }?;
        self.pending = load.map(|load| (args.stream.clone(), load));
        Ok(plan)
    }

    fn push(&mut self, chunk: LoadChunk, _: &TableLayout) -> Result<(), AdminError> {
        let (_, load) = self.pending.as_mut().ok_or(ServiceError::from(LoadError::UnknownUpload))?;
        Ok(load.push(chunk)?)
    }

    fn commit(&mut self) -> Result<LoadedRows, AdminError> {
        let (stream, load) = self.pending.take().ok_or(ServiceError::from(LoadError::UnknownUpload))?;
        Ok(match &mut self.destination {
            Destination::Broker(service) => service.commit_load(&stream, load),
            Destination::DataRoot(config, root) => StreamOperations { config, root, broker: None }.commit_load(load),
        }?)
    }

    fn abort(&mut self) {
        self.pending = None;
    }

    fn is_transient(&self, error: &AdminError) -> bool {
        let is_running = matches!(self.destination, Destination::Broker(service) if service.check_running().is_ok());
        is_running && error.kind == AdminErrorKind::Unavailable
    }

    fn is_refusal(error: &AdminError) -> bool {
        !matches!(error.kind, AdminErrorKind::Storage | AdminErrorKind::Unavailable)
            || matches!(error.code.as_deref(), Some("load_outdated" | "load_no_space" | "upload_unknown"))
    }
}
