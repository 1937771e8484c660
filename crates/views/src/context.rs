//! The parts of a broker that the tasks of all views share.

use std::sync::{Arc, mpsc};

use streamcast_journal::{JournalError, JournalRowReader};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_query::{QueryEngine, StreamSource};
use streamcast_streams::StreamService;
use tokio::sync::Semaphore;

use crate::interruption::{Interruption, Result};

pub(crate) struct ViewContext {
    pub(crate) service: Arc<StreamService>,
    pub(crate) engine: Arc<QueryEngine>,
    pub(crate) source: Arc<dyn StreamSource>,
    /// Limits the number of long scans, each of which holds decoded pages.
    pub(crate) long_scans: Arc<Semaphore>,
    /// Dropped last, which shows that no task uses the broker any more.
    pub(crate) _alive: mpsc::Sender<()>,
}

impl ViewContext {
    /// Runs a short query on the calling thread, which saves the latency of a hand-off.
    pub(crate) fn read_journal<T>(&self, read: impl FnOnce(&JournalRowReader) -> Result<T, JournalError>) -> Result<T> {
        self.service.manager.lake().read_journal(read).map_err(|error| Interruption::Retry(error.coded().to_string()))
    }
}
