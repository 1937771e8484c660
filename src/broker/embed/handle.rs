//! The cloneable handle of a broker: opens streams and runs queries.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{FutureExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use streamcast_api::{NodeAdmin, SqlCaller, SqlError, SqlRequest, SqlService};
use streamcast_config::{StreamConfig, ViewConfig};
use streamcast_journal::JobSender;
use streamcast_proto::{is_internal_stream, json};
use streamcast_session::{ServedStream, SessionInboxMessage, SharedServedStreams};
use streamcast_shards::{ShardCommand, ShardInboxSender};
use streamcast_streams::{
    CommitWaiters, CreateStreamArgs, RestoreStreamArgs, ServiceError, StreamService, check_request,
};
use streamcast_sys::ProcessState;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::error::StreamError;
use super::stream::StreamHandle;
use crate::broker::replication::ReplicationState;

/// Maximum wait for a stream that is paused, for example by a migration.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The services that keep the data root open. Only the broker's own threads hold them, so that a handle neither keeps
/// files open after a shutdown nor drops a Tokio runtime in the caller's async code.
pub(crate) struct BrokerServices {
    pub streams: Arc<StreamService>,
    pub node: Arc<dyn NodeAdmin>,
    pub sql: Option<Arc<dyn SqlService>>,
    /// Serializes changes of the declared streams.
    declaring: Mutex<()>,
}

impl BrokerServices {
    pub(crate) fn new(streams: Arc<StreamService>, node: Arc<dyn NodeAdmin>, sql: Option<Arc<dyn SqlService>>) -> Self {
        Self { streams, node, sql, declaring: Mutex::default() }
    }
}

/// The parts of a broker that a handle uses directly.
pub(crate) struct BrokerLink {
    pub address: SocketAddr,
    pub control_address: Option<SocketAddr>,
    pub postgres_address: Option<SocketAddr>,
    /// The runtime of the HTTP thread.
    pub runtime: Handle,
    pub services: Weak<BrokerServices>,
    pub table: Arc<SharedServedStreams>,
    pub jobs: JobSender,
    pub waiters: CommitWaiters,
    pub inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    pub max_inbox_bytes: u64,
    pub process: Arc<ProcessState>,
    pub replication: Option<Arc<ReplicationState>>,
}

/// A task on the broker's runtime, which is aborted when this is dropped.
struct BrokerTask<T>(JoinHandle<Result<T, StreamError>>);

impl<T> Future for BrokerTask<T> {
    type Output = Result<T, StreamError>;

    fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map(|joined| match joined.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_cancelled)) => Err(StreamError::Stopped),
        })
    }
}

impl<T> Drop for BrokerTask<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl BrokerLink {
    /// Runs `work` on the broker's runtime until the future is dropped.
    pub(super) async fn run<T: Send + 'static, F: Future<Output = Result<T, StreamError>> + Send>(
        &self,
        work: impl FnOnce(Arc<BrokerServices>) -> F + Send + 'static,
    ) -> Result<T, StreamError> {
        let services = self.services.clone();
        BrokerTask(self.runtime.spawn(async move { work(services.upgrade().ok_or(StreamError::Stopped)?).await })).await
    }

    /// Runs `work` on a blocking thread of the broker. Once begun, it continues if the future is dropped.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BrokerServices) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<T, StreamError> {
        // Spawn from the HTTP thread, so that a new thread inherits its cores and priority instead of the caller's.
        self.run(|services| BrokerTask(tokio::task::spawn_blocking(move || work(&services)))).await
    }

    /// Sleeps on the broker's timer, because the caller's executor may have none.
    pub(super) async fn sleep(&self, duration: Duration) -> Result<(), StreamError> {
        self.run(move |_| tokio::time::sleep(duration).map(Ok)).await
    }

    pub(super) fn check_running(&self) -> Result<(), StreamError> {
        if self.waiters.is_stopping() { Err(StreamError::Stopped) } else { Ok(()) }
    }

    /// Looks up a served stream, and waits while it is paused.
    pub(super) async fn find(&self, name: &str) -> Result<Arc<ServedStream>, StreamError> {
        self.check_running()?;
        if let Some(found) = look_up(&self.table, name) {
            return found;
        }
        let table = Arc::clone(&self.table);
        let name = name.to_owned();
        self.run(async move |_| {
            let found = tokio::time::timeout(PAUSE_TIMEOUT, table.changes.wait_for(|| look_up(&table, &name))).await;
            found.map_err(|_| StreamError::Unavailable(format!("stream {name:?} is out of service")))?
        })
        .await
    }
}

/// Returns `None` while the stream is paused.
fn look_up(table: &SharedServedStreams, name: &str) -> Option<Result<Arc<ServedStream>, StreamError>> {
    let table = table.current();
    match table.find(name) {
        Some(served) if !is_internal_stream(name) => Some(Ok(Arc::clone(served))),
        _ if table.is_reserved(name) => None,
        _ => Some(Err(StreamError::NotFound(name.to_owned()))),
    }
}

/// The treatment of a stream that exists, or does not exist, when it is opened.
enum OpenMode {
    Create,
    OpenOrCreate,
    OpenOrRestore(RestoreStreamArgs),
}

/// Opens the streams of a [`Broker`](crate::Broker) and queries them. Cheap to clone.
///
/// Calls fail with [`StreamError::Stopped`] once the broker has stopped.
///
/// # Cancel safety
/// A call that opens a stream may still take effect after its future is dropped. Dropping a query cancels it.
#[derive(Clone)]
pub struct BrokerHandle(Arc<BrokerLink>);

impl std::fmt::Debug for BrokerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerHandle").field("address", &self.0.address).finish_non_exhaustive()
    }
}

impl BrokerHandle {
    pub(crate) fn new(link: BrokerLink) -> Self {
        Self(Arc::new(link))
    }

    /// The address on which the broker listens; the first one if a service manager passed several sockets.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// The control API's address, if `control_listen` gives it a separate one.
    #[must_use]
    pub fn control_address(&self) -> Option<SocketAddr> {
        self.0.control_address
    }

    /// The address for PostgreSQL clients, if `postgres_listen` is set.
    #[must_use]
    pub fn postgres_address(&self) -> Option<SocketAddr> {
        self.0.postgres_address
    }

    /// The runtime that runs HTTP and other background work.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// Returns the existing stream `name` with its current settings.
    ///
    /// # Errors
    /// [`StreamError::NotFound`], or [`StreamError::Unavailable`] if it stays out of service for 30 seconds.
    pub async fn stream(&self, name: &str) -> Result<StreamHandle, StreamError> {
        Ok(StreamHandle::new(Arc::clone(&self.0), self.0.find(name).await?))
    }

    /// Opens a stream as declared, and creates it if it is missing. If it was being served with other settings, it is
    /// restarted, and its remote clients reconnect.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the declaration is invalid, or its schema, sort order, durability or table location
    /// conflicts with the data root. Nothing is changed then.
    pub async fn open_stream(&self, declared: StreamConfig) -> Result<StreamHandle, StreamError> {
        self.open(declared, OpenMode::OpenOrCreate).await
    }

    /// Creates a stream that must not exist yet.
    ///
    /// # Errors
    /// [`StreamError::AlreadyExists`], and those of [`Self::open_stream`].
    pub async fn create_stream(&self, declared: StreamConfig) -> Result<StreamHandle, StreamError> {
        self.open(declared, OpenMode::Create).await
    }

    /// Opens a stream as declared. If the data root lacks it, first restores it from the tables under the `s3://` or
    /// `file://` prefix `published` (docs/guides/backup-and-restore.md).
    ///
    /// `take_over` fences a broker that has not released the stream. That broker's unpublished rows are lost.
    ///
    /// # Errors
    /// Those of [`Self::open_stream`], and [`StreamError::Operation`] if the tables are missing, differ from the
    /// declaration or have another owner.
    pub async fn restore_stream(
        &self,
        declared: StreamConfig,
        published: &str,
        take_over: bool,
    ) -> Result<StreamHandle, StreamError> {
        let args = RestoreStreamArgs {
            stream: declared.name.clone(),
            published: published.to_owned(),
            take_over,
            exactly_once: declared.exactly_once == Some(true),
            ..RestoreStreamArgs::default()
        };
        self.open(declared, OpenMode::OpenOrRestore(args)).await
    }

    /// Opens a view, and creates it if it is missing (docs/guides/views.md).
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the query cannot be a view, or a stream of the name has another.
    pub async fn open_view(&self, declared: ViewConfig) -> Result<StreamHandle, StreamError> {
        let name = declared.name.clone();
        self.0.run_blocking(move |services| Ok(services.streams.declare_view(&declared)?)).await?;
        self.stream(&name).await
    }

    async fn open(&self, declared: StreamConfig, mode: OpenMode) -> Result<StreamHandle, StreamError> {
        let name = declared.name.clone();
        let declare = move |services: &BrokerServices| {
            let _declaring = services.declaring.lock().unwrap_or_else(PoisonError::into_inner);
            let (manager, name) = (&services.streams.manager, declared.name.clone());
            if is_internal_stream(&name) {
                return Err(ServiceError::ReservedName { name }.into());
            }
            let is_stored = manager.record(&name)?.is_some();
            match mode {
                OpenMode::Create if is_stored || manager.find(&name).is_some() => {
                    return Err(StreamError::AlreadyExists(name));
                }
                OpenMode::OpenOrRestore(args) if !is_stored => {
                    services.streams.restore(&args, Some(&declared))?;
                }
                _ if declared.durable && !is_stored => {
                    let (schema, sort_by) = (declared.schema.clone(), declared.sort_by.clone());
                    check_request(&CreateStreamArgs { stream: name, schema, sort_by, ..CreateStreamArgs::default() })?;
                }
                _ => {}
            }
            Ok(manager.reload(&manager.config().with_stream(declared))?)
        };
        self.0.run_blocking(declare).await?;
        self.stream(&name).await
    }

    /// Runs one SQL statement over all acknowledged rows, and collects the result in memory. Each durable stream is a
    /// table, and each result row is deserialized from a JSON object (docs/guides/query-with-sql.md).
    ///
    /// # Errors
    /// [`StreamError::Query`], also without the `sql` feature, or [`StreamError::Serde`] if a row does not fit `T`.
    /// [`StreamError::Unavailable`] if a replicated broker cannot confirm that it still leads.
    pub async fn query<T: DeserializeOwned>(&self, sql: &str) -> Result<Vec<T>, StreamError> {
        self.query_with(sql, &[]).await
    }

    /// Like [`Self::query`], with the values of `$1`, `$2` and so on (docs/reference/sql.md#parameters).
    ///
    /// # Errors
    /// As for [`Self::query`].
    pub async fn query_with<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: &[serde_json::Value],
    ) -> Result<Vec<T>, StreamError> {
        self.0.check_running()?;
        let format = Some("ndjson".to_owned());
        let request =
            SqlRequest { sql: sql.to_owned(), parameters: parameters.to_vec(), format, ..SqlRequest::default() };
        let replication = self.0.replication.clone();
        let collect = |services: Arc<BrokerServices>| async move {
            if let Some(replication) = replication
                && !replication.confirm_leadership().await
            {
                return Err(StreamError::Unavailable("this node may no longer lead its replication group".to_owned()));
            }
            let service = services.sql.as_ref().ok_or_else(SqlError::not_built)?;
            let (mut output, mut text) = (service.execute(request, "", SqlCaller::unrestricted()).await?, Vec::new());
            while let Some(chunk) = output.chunks.try_next().await? {
                text.extend_from_slice(&chunk);
            }
            Ok(text)
        };
        let text = self.0.run(collect).await?;
        text.split_inclusive(|byte| *byte == b'\n').map(|line| Ok(json::deserialize(line)?)).collect()
    }
}
