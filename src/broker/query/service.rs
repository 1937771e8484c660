//! Implements the API's [`SqlService`] with the query engine.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use streamcast_api::{SqlCaller, SqlError, SqlErrorKind, SqlOutput, SqlRequest, SqlService, SqlServiceStats};
use streamcast_config::{BrokerConfig, QueryConfig};
use streamcast_lake::{IncompleteRestoreMarker, TableMaintenanceService};
use streamcast_proto::{TimeBound, is_s3_uri};
use streamcast_query::{
    OutputFormat, PublishedSource, QueryEngine, QueryError, QueryLimits, QueryRequest, StreamSource,
};
use streamcast_store::ObjectStoreClient;
use streamcast_streams::{StreamManager, open_data_root, store_config};
use streamcast_sys::{
    BackgroundNiceLevel, DiskSpace, ThreadCpuAssignment, allowed_cores, enable_throttle, ignore_not_found,
    lower_thread_priority, now_us, try_pin_current_thread,
};

use super::source::{DataRootSource, check_queryable};

/// Directory in the data root for spill files. No stream can have this name, because it starts with a dot.
pub(super) const SPILL_DIRECTORY: &str = ".query-spill";

/// The footer cache, and each query's copy of unsealed rows, may add this fraction to the memory limit of queries.
const EXTRA_MEMORY_DIVISOR: usize = 32;

/// Timeout of a query that runs in the command's own process, where the user can interrupt it.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// Creates the source of one query.
type SourceFactory = Box<dyn Fn() -> Arc<dyn StreamSource> + Send + Sync>;

struct EngineSqlService {
    engine: QueryEngine,
    new_source: SourceFactory,
    /// Dangling outside a broker.
    manager: Weak<StreamManager>,
    /// The locked data root or the temporary directory of a command.
    _resources: Mutex<Box<dyn Any + Send>>,
}

/// Creates the SQL service of a broker. Its threads start with the first query.
pub(crate) fn broker_sql_service(
    manager: &Arc<StreamManager>,
    plan: &ThreadCpuAssignment,
) -> Option<Arc<dyn SqlService>> {
    let config = manager.config();
    let limits = limits(&config, clean_spill_directory(manager.lake().root()), plan.background.len());
    let new_source = data_root_sources(&config, &limits, manager.lake(), Arc::downgrade(manager));
    let engine = background_engine(limits, manager, plan, BackgroundNiceLevel::Lowest);
    let manager = Arc::downgrade(manager);
    Some(Arc::new(EngineSqlService { engine, new_source, manager, _resources: Mutex::new(Box::new(())) }))
}

/// Creates an engine that runs on the broker's background cores, within its memory budget.
pub(super) fn background_engine(
    limits: QueryLimits,
    manager: &StreamManager,
    plan: &ThreadCpuAssignment,
    priority: BackgroundNiceLevel,
) -> QueryEngine {
    let plan = plan.clone();
    QueryEngine::new(limits).with_memory_budget(Arc::clone(&manager.process.memory)).on_thread_start(move || {
        try_pin_current_thread(&plan.background);
        lower_thread_priority(priority);
        if plan.shares_background() {
            enable_throttle();
        }
    })
}

/// Creates a SQL service in this process: on the location `published`, or else on the data root of `config`, which
/// stays locked until the service is dropped. Create and drop it outside a Tokio runtime.
///
/// # Errors
/// If the data root is in use or cannot be opened.
pub(crate) fn local_sql_service(
    config: &BrokerConfig,
    published: Option<&str>,
) -> Result<Box<dyn SqlService>, SqlError> {
    // The process has no other work, so the query may use half of its memory.
    let memory = config.memory.within_cgroup(1);
    let max_memory_bytes = config.query.max_memory_bytes.or(memory.max_memory_bytes().map(|bytes| bytes / 2));
    let query = QueryConfig { max_memory_bytes, timeout: LOCAL_TIMEOUT, ..config.query };
    let config = &BrokerConfig { memory, query, ..config.clone() };
    let threads = allowed_cores().len();
    let (limits, new_source, resources): (_, SourceFactory, Box<dyn Any + Send>) = match published {
        Some(location) => {
            if !is_s3_uri(location) && !location.starts_with("file:///") {
                let reason = format_args!("{location:?} is neither s3://bucket/prefix nor file:///path");
                return Err(SqlError::invalid_request(reason));
            }
            let failed = |error| classify(QueryError::Internal(format!("cannot create the spill directory: {error}")));
            let temporary = tempfile::tempdir().map_err(failed)?;
            let source = Arc::new(PublishedSource::new(ObjectStoreClient::new(store_config(config)), location));
            let limits = limits(config, temporary.path().join(SPILL_DIRECTORY), threads);
            (limits, Box::new(move || source.clone()), Box::new(temporary))
        }
        None => {
            IncompleteRestoreMarker::check_absent(&config.root)
                .map_err(|error| SqlError::new(SqlErrorKind::Internal, &error))?;
            let root =
                open_data_root(&config.root, config).map_err(|error| SqlError::new(SqlErrorKind::Internal, &error))?;
            let limits = limits(config, clean_spill_directory(root.path()), threads);
            let new_source = data_root_sources(config, &limits, root.lake(), Weak::new());
            (limits, new_source, Box::new(root))
        }
    };
    let (engine, manager) = (QueryEngine::new(limits), Weak::new());
    Ok(Box::new(EngineSqlService { engine, new_source, manager, _resources: Mutex::new(resources) }))
}

/// Deletes the spill files that a crash left in the locked data root `root`, and returns their directory.
fn clean_spill_directory(root: &Path) -> PathBuf {
    let directory = root.join(SPILL_DIRECTORY);
    if let Err(error) = ignore_not_found(std::fs::remove_dir_all(&directory)) {
        tracing::warn!(%error, directory = %directory.display(), "cannot delete the spill files of earlier queries");
    }
    directory
}

pub(super) fn limits(config: &BrokerConfig, spill_directory: PathBuf, threads: usize) -> QueryLimits {
    let disk = spill_directory.parent().and_then(|parent| DiskSpace::measure(parent).ok());
    let max_spill_bytes = config.query.max_spill_bytes(disk.map_or(0, |disk| disk.total_bytes));
    let memory_bytes = config.query.max_memory_bytes(&config.memory) as usize;
    QueryLimits {
        memory_bytes,
        spill_directory: (max_spill_bytes > 0).then_some(spill_directory),
        max_spill_bytes,
        timeout: config.query.timeout,
        max_concurrent: config.query.max_concurrent as usize,
        threads: threads.max(1),
        footer_cache_bytes: memory_bytes / EXTRA_MEMORY_DIVISOR,
    }
}

fn data_root_sources(
    config: &BrokerConfig,
    limits: &QueryLimits,
    lake: &Arc<TableMaintenanceService>,
    manager: Weak<StreamManager>,
) -> SourceFactory {
    let (lake, store) = (Arc::downgrade(lake), ObjectStoreClient::new(store_config(config)));
    let copy_bytes = limits.memory_bytes / EXTRA_MEMORY_DIVISOR;
    Box::new(move || {
        let (lake, manager, store) = (lake.clone(), manager.clone(), store.clone());
        Arc::new(DataRootSource { lake, manager, store, copy_budget_bytes: copy_bytes.into() })
    })
}

impl SqlService for EngineSqlService {
    fn execute(
        &self,
        request: SqlRequest,
        accept: &str,
        caller: SqlCaller,
    ) -> BoxFuture<'_, Result<SqlOutput, SqlError>> {
        let request = engine_request(request, accept, caller);
        async move {
            let request = request?;
            let media_type = request.format.media_type();
            let output = self.engine.execute((self.new_source)(), request).await.map_err(|error| {
                // The engine reports an unknown table only to a caller that may read it.
                let reason = match &error {
                    QueryError::UnknownTable(name) => check_queryable(&self.manager, name).err(),
                    _ => None,
                };
                classify(reason.unwrap_or(error))
            })?;
            Ok(SqlOutput { media_type, chunks: output.map_err(classify).boxed() })
        }
        .boxed()
    }

    fn stats(&self) -> SqlServiceStats {
        let stats = self.engine.stats();
        SqlServiceStats {
            running: stats.running as u64,
            max_running: stats.max_running,
            memory_bytes: stats.memory_bytes as u64,
            footer_cache_bytes: stats.footer_cache_bytes as u64,
            read_bytes: stats.bytes_read,
        }
    }
}

fn engine_request(request: SqlRequest, accept: &str, caller: SqlCaller) -> Result<QueryRequest, SqlError> {
    let SqlRequest { sql, replay, parameters, describe, database, format, as_of_offset, as_of_time } = request;
    let format = match format {
        Some(name) => OutputFormat::from_name(&name).ok_or_else(|| {
            let known = OutputFormat::ALL.map(OutputFormat::name).join(", ");
            SqlError::invalid_request(format_args!("unknown format {name:?}, expected one of {known}"))
        })?,
        None => {
            let mut accepted = accept.split(',').filter_map(|range| range.split(';').next());
            accepted
                .find_map(|media_type| OutputFormat::from_media_type(media_type.trim()))
                .unwrap_or(OutputFormat::Json)
        }
    };
    let as_of = as_of_time.map(|time| time.parse::<TimeBound>()).transpose().map_err(SqlError::invalid_request)?;
    let as_of_ts_us = as_of.map(|time| time.resolve(now_us()));
    if replay.is_none() && sql.is_empty() {
        return Err(SqlError::invalid_request("the request needs sql or replay"));
    }
    if replay.is_some() && !(sql.is_empty() && parameters.is_empty() && as_of_offset.is_none() && !describe) {
        return Err(SqlError::invalid_request(
            "replay cannot be combined with sql, parameters, describe or asOfOffset",
        ));
    }
    let replay = replay.map(serde_json::from_value).transpose();
    let replay = replay.map_err(|error| SqlError::invalid_request(format_args!("replay: {error}")))?;
    let format = if replay.is_some() && format == OutputFormat::Json { OutputFormat::Ndjson } else { format };
    let defaults = QueryRequest::new(sql, format);
    let user = caller.name.unwrap_or_else(|| defaults.user.clone());
    Ok(QueryRequest {
        replay,
        parameters,
        describes: describe,
        user,
        database: database.unwrap_or_else(|| defaults.database.clone()),
        as_of_offset,
        as_of_ts_us,
        may_read: caller.may_read,
        ..defaults
    })
}

fn classify(error: QueryError) -> SqlError {
    let kind = match error {
        QueryError::Invalid(_) => SqlErrorKind::Invalid,
        QueryError::Forbidden(_) => SqlErrorKind::Forbidden,
        QueryError::UnknownTable(_) => SqlErrorKind::UnknownTable,
        QueryError::ResourceLimit(_) => SqlErrorKind::ResourceLimit,
        QueryError::Busy(_) => SqlErrorKind::Busy,
        QueryError::Unavailable(_) => SqlErrorKind::Unavailable,
        QueryError::Read { .. } | QueryError::Internal(_) => {
            tracing::warn!(%error, "query failed");
            SqlErrorKind::Internal
        }
        QueryError::Timeout(_) => SqlErrorKind::Timeout,
    };
    SqlError::new(kind, &error)
}
