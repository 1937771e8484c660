//! Per-stream recovery at startup. A fault of one stream's storage fails that stream; any other error fails the start.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use streamcast_config::BrokerConfig;
use streamcast_journal::Journal;
use streamcast_lake::{TableMaintenanceService, reconcile_for_serving, reconcile_with_catalog};
use streamcast_proto::{JournalStreamMetadata, check_durable_name};

use super::probe::{OPEN_PROBE_TIMEOUT, check_responsive};
use super::stream_manager::StreamManager;
use crate::error::ServiceError;

/// Maximum number of threads that open streams. It equals the size of maintenance's pool of journal
/// connections, because each further connection would parse the schema of every stream's table again.
const MAX_THREADS: usize = 4;

/// Number of streams for which one more thread is spawned.
const STREAMS_PER_THREAD: usize = 16;

/// The streams that cannot be opened at startup, with the cause. Later steps must not access their files.
#[derive(Default)]
pub struct StartupFailures(BTreeMap<String, ServiceError>);

impl StartupFailures {
    /// Probes the directories of all stored and configured streams, and completes their interrupted lifecycle
    /// operations in the journal. With `group_lake`, the streams that it has not taken over fail.
    ///
    /// # Errors
    /// Any error that is not a storage fault of one stream.
    pub fn recover(
        config: &BrokerConfig,
        journal: &mut Journal,
        group_lake: Option<&TableMaintenanceService>,
    ) -> Result<Self, ServiceError> {
        let (mut failures, root) = (Self::probe(config, journal), journal.root().to_owned());
        if let Some(lake) = group_lake {
            for record in failures.healthy(journal) {
                failures.isolate(&record.name, lake.ensure_taken_over(&record).map_err(Into::into))?;
            }
        }
        for record in failures.healthy(journal) {
            failures.isolate(&record.name, reconcile_for_serving(&root, journal, &record).map_err(Into::into))?;
        }
        Ok(failures)
    }

    /// Finds the stored and configured streams whose directories hang.
    pub fn probe(config: &BrokerConfig, journal: &Journal) -> Self {
        let (root, records) = (journal.root(), journal.streams());
        let mut streams: BTreeMap<&str, _> = records.iter().map(|record| (record.name.as_str(), None)).collect();
        for declared in config.streams.iter().filter(|declared| declared.durable) {
            streams.insert(&declared.name, declared.published.as_deref().or(config.published.as_deref()));
        }
        let streams: Vec<_> = streams.into_iter().filter(|(name, _)| check_durable_name(name).is_ok()).collect();
        let probe = |(name, published): &(&str, Option<&str>)| {
            Some(((*name).to_owned(), check_responsive(root, name, *published, OPEN_PROBE_TIMEOUT).err()?))
        };
        Self(map_in_parallel(&streams, probe).into_iter().flatten().collect())
    }

    /// Completes the interrupted bulk loads and restores of the streams that have not failed, and claims their
    /// ownership.
    ///
    /// # Errors
    /// Any error that is not a storage fault of one stream.
    pub fn claim(&mut self, lake: &TableMaintenanceService, journal: &mut Journal) -> Result<(), ServiceError> {
        for record in self.healthy(journal) {
            let reconciled = reconcile_with_catalog(lake.root(), lake.catalog(), journal, &record);
            self.isolate(&record.name, reconciled.map_err(Into::into))?;
        }
        let records = self.healthy(journal);
        Ok(lake.claim_streams(journal, &records)?)
    }

    /// Whether the stream `name` has failed.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the records of the streams that have not failed.
    fn healthy(&self, journal: &Journal) -> Vec<JournalStreamMetadata> {
        journal.streams().into_iter().filter(|record| !self.contains(&record.name)).collect()
    }

    /// Records a storage fault in `result` as the failure of the stream `name`, and returns `None` for it.
    ///
    /// # Errors
    /// Any other error in `result`.
    pub(crate) fn isolate<T>(
        &mut self,
        name: &str,
        result: Result<T, ServiceError>,
    ) -> Result<Option<T>, ServiceError> {
        match result {
            Err(error) if error.is_storage_fault() => {
                self.0.insert(name.to_owned(), error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Hands the failed streams to `streams`, which retries them. Those in `managed` are left to the registry, which
    /// knows whether they should be served.
    pub fn report(self, streams: &StreamManager, managed: &[String]) {
        for (name, error) in self.0.iter().filter(|(name, _)| !managed.contains(name)) {
            streams.mark_failed(name, error);
        }
        streams.failed.unrecovered().extend(self.0.into_keys());
    }
}

/// Applies `work` to all items and returns the results in order. The calling thread takes part, so this succeeds even
/// if no thread can be spawned.
pub(super) fn map_in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let run = || {
        let positions = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
        positions.map_while(|position| Some((position, work(items.get(position)?)))).collect::<Vec<_>>()
    };
    let mut results = thread::scope(|scope| {
        let spawn = |_| thread::Builder::new().name("open".to_owned()).spawn_scoped(scope, run).ok();
        let helpers: Vec<_> = (1..MAX_THREADS.min(items.len() / STREAMS_PER_THREAD)).filter_map(spawn).collect();
        let mut results = run();
        for helper in helpers {
            results.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    });
    results.sort_unstable_by_key(|(position, _)| *position);
    results.into_iter().map(|(_, result)| result).collect()
}
