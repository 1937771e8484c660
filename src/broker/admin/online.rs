//! Runs admin operations in a running broker.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use streamcast_api::{AdminCall, AdminError, AdminErrorKind, AdminRequest, AdminService, HttpBatchApiBackend};
use streamcast_session::ServedStream;

use super::error::{RejectedOperation, insert_error, not_found};
use super::listing;
use super::operations::{StreamOperations, to_json};
use super::report::{AppendedRows, BrokerStatus, ReplicationStatus, StreamList};
use crate::broker::error::BrokerError;
use crate::broker::placement::check_own_stream;
use crate::broker::stream::manager::StreamManager;
use crate::broker::upgrade::{UpgradeControl, UpgradeError};
use crate::config::StreamConfig;

/// Maximum wait for another operation on the same stream.
pub(super) const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Time that an `append` waits for the slowest subscriber to read a row. A subscriber that stalls for longer is left to
/// the stream's backlog limit, so that it cannot block a load.
const STALLED_SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a waiting `append` checks the subscribers' backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(2);

/// The admin API of a running broker.
pub(crate) struct BrokerAdmin {
    pub manager: Arc<StreamManager>,
    pub batches: Arc<HttpBatchApiBackend>,
    /// URL at which clients on this host reach the broker.
    pub url: String,
    /// `None` if the broker cannot be upgraded in place.
    pub upgrades: Option<Arc<UpgradeControl>>,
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

impl AdminService for BrokerAdmin {
    fn execute(&self, request: AdminRequest, call: AdminCall<'_>) -> Result<Value, AdminError> {
        // A leader that was replaced without knowing it fails because of outdated streams or fenced tables. The request
        // may then succeed on its successor.
        self.execute_declared(request, call, None).map_err(|error| {
            let is_final = error.kind != AdminErrorKind::Unavailable;
            if is_final && !self.confirms_leadership() { RejectedOperation::NotLeader.into() } else { error }
        })
    }

    fn upgrade(&self, body: &[u8], uid: u32) -> Result<Value, AdminError> {
        to_json(Ok(self.upgrades.as_ref().ok_or(UpgradeError::Unsupported)?.respond(body, uid)?))
    }
}

impl BrokerAdmin {
    /// Runs an operation, and checks it against `declared` as if the configuration had that stream.
    pub(crate) fn execute_declared(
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
            AdminRequest::Status {} => {
                return to_json(Ok(BrokerStatus {
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    url: self.url.clone(),
                    replication: manager.replication.get().map(|log| log.status()),
                }));
            }
            AdminRequest::Streams { stream } => {
                let mut streams =
                    listing::list(&manager.config(), &manager.journal(), Some(manager), stream.as_deref())?;
                streams.retain(|stream| (call.is_visible)(&stream.name));
                return to_json(Ok(StreamList { streams }));
            }
            AdminRequest::Connections { stream } => return to_json(self.connections(stream.as_deref())),
            AdminRequest::Disconnect { id } => return to_json(self.disconnect(id)),
            AdminRequest::Handover { to } => return to_json(self.hand_over(to)),
            AdminRequest::Append { stream, stream_id, rows } => return to_json(self.append(&stream, &stream_id, rows)),
            AdminRequest::Show { .. } | AdminRequest::Publishers { .. } => None,
            _ => request.stream().map(str::to_owned),
        };
        // Fail instead of hanging with the stream's name locked. A deletion makes its own check, and goes ahead.
        if let Some(name) = locked_name.as_deref().filter(|_| !matches!(request, AdminRequest::Delete { .. })) {
            manager.check_responsive(name, None)?;
        }
        let lock = |name: &str| {
            manager.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or(BrokerError::Busy { name: name.to_owned() })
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

    /// Whether no other node has replaced this one. Waits for the replication log, if commits do.
    fn confirms_leadership(&self) -> bool {
        self.manager.replication.get().is_none_or(|log| log.is_async())
            || matches!(self.manager.on_writer(|writer| writer.confirm_leadership()), Ok(Ok(())))
    }

    /// Begins a hand-over, and returns the state before it.
    fn hand_over(&self, successor: Option<String>) -> Result<ReplicationStatus, AdminError> {
        let state = self.manager.replication.get().filter(|it| it.may_follow).ok_or(RejectedOperation::NoFollowers)?;
        Ok(state.request_handover(successor).ok_or(RejectedOperation::BrokerUnavailable)?)
    }

    /// Commits `rows` to a served stream once its subscribers have room for them.
    fn append(&self, name: &str, stream_id: &str, rows: String) -> Result<AppendedRows, AdminError> {
        let Some(served) = self.manager.find(name) else {
            self.manager.record(name)?.ok_or_else(|| not_found(name))?;
            return Err(BrokerError::NotServed { name: name.to_owned() }.into());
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
