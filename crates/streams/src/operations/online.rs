//! Runs admin operations in a running broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use streamcast_config::StreamConfig;
use streamcast_session::ServedStream;

use super::dispatch::{StreamOperations, to_json};
use super::error::{RejectedOperation, insert_error, not_found};
use super::listing;
use super::report::{AppendedRows, StreamList};
use crate::error::ServiceError;
use crate::manager::placement::check_own_stream;
use crate::manager::stream_manager::StreamManager;
use crate::{AdminCall, AdminError, AdminErrorKind, AdminRequest, HttpBatchApiBackend};

/// Maximum wait for another operation on the same stream.
pub(super) const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that an `append` waits for the slowest subscriber to read a row. A subscriber that stalls for longer is left to
/// the stream's backlog limit, so that it cannot block a load.
const STALLED_SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a waiting `append` checks the subscribers' backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(2);

/// The admin API of a running broker.
pub struct BrokerAdmin {
    pub manager: Arc<StreamManager>,
    pub batches: Arc<HttpBatchApiBackend>,
}

impl BrokerAdmin {
    /// Runs an authorized operation and returns its result as a JSON object. Blocks on the disk, the object store and
    /// clients.
    ///
    /// # Errors
    /// The operation's error.
    pub fn execute(&self, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, AdminError> {
        // A leader that was replaced without knowing it fails because of outdated streams or fenced tables. The request
        // may then succeed on its successor.
        self.execute_declared(request, call, None).map_err(|error| {
            let is_final = error.kind != AdminErrorKind::Unavailable;
            if is_final && !self.confirms_leadership() { RejectedOperation::NotLeader.into() } else { error }
        })
    }

    /// Runs an operation, and checks it against `declared` as if the configuration had that stream.
    pub fn execute_declared(
        &self,
        request: AdminRequest,
        call: AdminCall<'_>,
        declared: Option<&StreamConfig>,
    ) -> Result<Value, AdminError> {
        let manager = &*self.manager;
        let _running = manager.begin_operation().ok_or(RejectedOperation::BrokerUnavailable)?;
        // A stream whose name was reassigned to another group can still be backed up and deleted here.
        if let Some(name) = request.stream()
            && let Err(foreign) = check_own_stream(&manager.config(), name)
            && manager.record(name)?.is_none()
        {
            return Err(foreign.into());
        }
        let locked_name = match request {
            AdminRequest::Streams { stream } => {
                let mut streams =
                    listing::list(&manager.config(), &manager.journal(), Some(manager), stream.as_deref())?;
                streams.retain(|stream| (call.is_visible)(&stream.name));
                return to_json(Ok(StreamList { streams }));
            }
            AdminRequest::Connections { stream } => return to_json(self.connections(stream.as_deref())),
            AdminRequest::Disconnect { id } => return to_json(self.disconnect(id)),
            AdminRequest::Append { stream, stream_id, rows } => return to_json(self.append(&stream, &stream_id, rows)),
            AdminRequest::Show { .. } | AdminRequest::Publishers { .. } => None,
            _ => request.stream().map(str::to_owned),
        };
        // Fail instead of hanging with the stream's name locked. A deletion makes its own check, and goes ahead.
        if let Some(name) = locked_name.as_deref().filter(|_| !matches!(request, AdminRequest::Delete { .. })) {
            manager.check_responsive(name, None)?;
        }
        let lock = |name: &str| {
            manager.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or(ServiceError::Busy { name: name.to_owned() })
        };
        // These operations may change or remove a control API declaration.
        let _external_change = match &request {
            AdminRequest::Migrate { stream, .. }
            | AdminRequest::Retire { stream }
            | AdminRequest::Revive { stream }
            | AdminRequest::Delete { stream } => manager.begin_external_change(stream)?,
            AdminRequest::Restore(args) => manager.begin_external_change(&args.stream)?,
            _ => None,
        };
        let _name_lock = locked_name.as_deref().map(lock).transpose()?;
        let config = declared.map_or_else(|| manager.config(), |it| Arc::new(manager.config().with_stream(it.clone())));
        let mut root = manager.data_root(request.stream().unwrap_or_default());
        let result = StreamOperations { config: &config, root: &mut root, broker: Some(self), call }.execute(request);
        locked_name.iter().for_each(|name| manager.unregister_unserved(name));
        result
    }

    /// # Errors
    /// Fails once the broker is shutting down.
    pub fn check_running(&self) -> Result<(), AdminError> {
        Ok(self.manager.begin_operation().map(drop).ok_or(RejectedOperation::BrokerUnavailable)?)
    }

    /// Whether no other node has replaced this one. Waits for the replication log, if commits do.
    fn confirms_leadership(&self) -> bool {
        self.manager.replication.get().is_none_or(|log| log.is_async())
            || matches!(self.manager.on_writer(|writer| writer.confirm_leadership()), Ok(Ok(())))
    }

    /// Commits `rows` to a served stream once its subscribers have room for them.
    fn append(&self, name: &str, stream_id: &str, rows: String) -> Result<AppendedRows, AdminError> {
        let Some(served) = self.manager.find(name) else {
            self.manager.record(name)?.ok_or_else(|| not_found(name))?;
            return Err(ServiceError::NotServed { name: name.to_owned() }.into());
        };
        if served.stream_id.as_deref() != Some(stream_id) {
            return Err(RejectedOperation::Replaced(name.to_owned()).into());
        }
        self.wait_for_subscribers(&served);
        let inserted = tokio::runtime::Handle::current().block_on(self.batches.insert_ndjson(name, rows.into()));
        let offsets = inserted.map_err(insert_error)?;
        Ok(AppendedRows {
            rows: offsets.end.abs_diff(offsets.start),
            first_offset: offsets.start,
            end_offset: offsets.end,
        })
    }

    /// Waits until the slowest subscriber's backlog is below a quarter of the limit, or stops shrinking. A chunk takes
    /// at most half of the limit, which leaves a quarter for other publishers.
    fn wait_for_subscribers(&self, stream: &ServedStream) {
        let (mut lowest, mut progressed_at) = (u64::MAX, Instant::now());
        loop {
            let backlog = self.manager.subscriber_backlog(stream);
            if backlog < lowest {
                (lowest, progressed_at) = (backlog, Instant::now());
            }
            let has_room = backlog <= u64::from(stream.settings.max_backlog_frames / 4);
            if has_room || progressed_at.elapsed() >= STALLED_SUBSCRIBER_TIMEOUT {
                return;
            }
            std::thread::sleep(BACKLOG_POLL);
        }
    }
}
