//! Failure domains (bulkheads) of maintenance.
//!
//! A system call on a lost network mount never returns. It keeps its thread, and every permit that its task holds. Each
//! table prefix in a local directory therefore has its own runtime and its own permits. The data root, which also
//! holds the local files of tables in buckets, is one more domain.

use std::collections::HashMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use futures_util::future::BoxFuture;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, block_in_place};

use super::runtime::start_runtime;
use super::settings::MaintenanceRuntimeSettings;
use crate::boxed::boxed;
use crate::catalog::{LogId, ParquetFileCatalog, TrashEntry};
use crate::metadata::file_uri_to_path;

/// Maximum number of concurrent seals in one domain.
const MAX_CONCURRENT_SEALS: usize = 2;

/// Maximum number of domains besides the data root, which bounds the number of threads. Further prefixes share the
/// existing domains.
const MAX_EXTERNAL_DOMAINS: usize = 16;

/// The threads and permits of the streams whose files are in one directory tree.
pub(crate) struct FailureDomain {
    /// Distinguishes the domain from the others of its service. The data root has index 0.
    pub index: usize,
    pub runtime: Handle,
    /// Allows one compaction at a time, since each may use the whole compaction memory budget.
    merge_permits: Semaphore,
    /// Allows one pre-publish compaction at a time, without queueing behind the longer regular compactions.
    pub pre_publish_permits: Semaphore,
    pub seal_permits: Semaphore,
    /// Limits the background seals that wait for `seal_permits`. Many streams flush at the same moment, and a seal that
    /// a caller is blocked on would otherwise queue behind all of them.
    pub background_seal_permits: Semaphore,
    /// Held by the one task that deletes the domain's trashed files. Maps each log to its first undeletable file, the
    /// only one that is reported.
    pub trash_lock: tokio::sync::Mutex<HashMap<LogId, String>>,
}

impl FailureDomain {
    fn new(index: usize, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            index,
            runtime,
            merge_permits: Semaphore::new(1),
            pre_publish_permits: Semaphore::new(1),
            seal_permits: Semaphore::new(MAX_CONCURRENT_SEALS),
            background_seal_permits: Semaphore::new(MAX_CONCURRENT_SEALS),
            trash_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Spawns a task that may access the file system. See [`allow_blocking`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.runtime.spawn(boxed(allow_blocking(boxed(task))))
    }

    /// Runs `write` while holding the semaphore permit that allows one compaction at a time. `write` must not wait for
    /// an Iceberg table or a bucket, which would stall the compactions of the domain's other streams.
    pub(crate) async fn with_merge_permit<T>(&self, write: impl Future<Output = T>) -> T {
        // panics: never, the semaphore is never closed
        let _permit = self.merge_permits.acquire().await.expect("the semaphore is never closed");
        write.await
    }
}

/// Hands the runtime's other tasks to another thread during each poll of `work`. Maintenance makes many short system
/// calls outside the blocking pool, and one that hangs must not stop the other streams of the domain.
pub(crate) async fn allow_blocking<T>(mut work: BoxFuture<'_, T>) -> T {
    poll_fn(|context| block_in_place(|| work.as_mut().poll(context))).await
}

/// The failure domains of one data root.
pub(crate) struct FailureDomains {
    root: PathBuf,
    data_root: Arc<FailureDomain>,
    external: Mutex<ExternalDomains>,
    cores: Vec<usize>,
    shares_cores: bool,
}

#[derive(Default)]
struct ExternalDomains {
    by_prefix: HashMap<PathBuf, Arc<FailureDomain>>,
    started: Vec<(Arc<FailureDomain>, Runtime)>,
}

impl FailureDomains {
    /// Creates the domain of the data root `root`, whose tasks run on `runtime`.
    pub(crate) fn new(root: &Path, runtime: Handle, settings: &MaintenanceRuntimeSettings) -> Self {
        Self {
            root: root.to_owned(),
            data_root: FailureDomain::new(0, runtime),
            external: Mutex::default(),
            cores: settings.cores.clone(),
            shares_cores: settings.shares_cores,
        }
    }

    fn external(&self) -> MutexGuard<'_, ExternalDomains> {
        self.external.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the domain of the table at the URI `location`, starting its runtime on first use.
    pub(crate) fn of_table(&self, stream: &str, location: &str) -> Arc<FailureDomain> {
        let Some(prefix) = external_table_prefix(&self.root, stream, location) else {
            return Arc::clone(&self.data_root);
        };
        let mut external = self.external();
        if let Some(domain) = external.by_prefix.get(&prefix) {
            return Arc::clone(domain);
        }
        let domain = if external.started.len() == MAX_EXTERNAL_DOMAINS {
            Arc::clone(&external.started[external.by_prefix.len() % MAX_EXTERNAL_DOMAINS].0)
        } else if let Ok(Ok(runtime)) = catch_unwind(AssertUnwindSafe(|| start_runtime(&self.cores, self.shares_cores)))
        {
            let domain = FailureDomain::new(external.started.len() + 1, runtime.handle().clone());
            external.started.push((Arc::clone(&domain), runtime));
            domain
        } else {
            // tokio panics if it cannot spawn the runtime's first thread.
            tracing::warn!(
                prefix = %prefix.display(),
                "cannot start threads for a table directory; it shares those of the data root"
            );
            Arc::clone(&self.data_root)
        };
        external.by_prefix.insert(prefix, Arc::clone(&domain));
        domain
    }

    /// Whether a trashed file belongs to `domain`, so that deleting it cannot hang on the directory of another.
    pub(crate) fn has_file(&self, domain: &FailureDomain, catalog: &ParquetFileCatalog, file: &TrashEntry) -> bool {
        let external = self.external();
        let owner = match catalog.log(file.log) {
            Some(log) => external_table_prefix(&self.root, &log.stream, &log.location)
                .map_or(Some(&self.data_root), |prefix| external.by_prefix.get(&prefix)),
            // The stream was deleted, so only the file's path is known.
            None => file_uri_to_path(&file.uri)
                .filter(|path| !path.starts_with(&self.root))
                .and_then(|path| path.ancestors().find_map(|prefix| external.by_prefix.get(prefix)))
                .or(Some(&self.data_root)),
        };
        owner.is_some_and(|owner| owner.index == domain.index)
    }

    /// Stops the runtimes of the external domains. Threads that are still busy at `deadline` are detached.
    pub(crate) fn shut_down(&self, deadline: Instant) {
        let started = std::mem::take(&mut *self.external()).started;
        for (_, runtime) in started {
            runtime.shutdown_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

/// Returns the directory that holds the directory of `stream`, if its table at the URI `location` is local and not in
/// its default place in the data root `root`. Does not access the file system.
#[must_use]
pub fn external_table_prefix(root: &Path, stream: &str, location: &str) -> Option<PathBuf> {
    let table = file_uri_to_path(location).filter(|table| !table.starts_with(root.join(stream)))?;
    // A table is at `<prefix>/<stream>/<log>`, or at `<data root>/<stream>/<log>/published/<log>`.
    let depth = if table.parent()?.ends_with(stream) { 2 } else { 4 };
    table.ancestors().nth(depth).map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_derived_from_the_table_location() {
        for (location, prefix) in [
            ("file:///root/t/t/published/t", None),
            ("s3://bucket/t/t", None),
            ("file:///mnt/far/t/t-v2", Some("/mnt/far")),
            ("file:///root/tables/t/t", Some("/root/tables")),
            ("file:///former/t/t/published/t", Some("/former")),
        ] {
            assert_eq!(external_table_prefix(Path::new("/root"), "t", location), prefix.map(PathBuf::from));
        }
    }
}
