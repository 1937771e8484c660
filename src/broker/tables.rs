//! A stream's documents and its place in the lake, from the configuration.

use std::path::Path;
use std::sync::Arc;

use streamcast_api::registry;
use streamcast_api::registry::{REGISTRY_FILE, Record, RegistryError};
use streamcast_journal::{JOURNAL_FILE, StreamRecord};
use streamcast_lake::documents;
use streamcast_lake::documents::{Declared, Documents, Objects};
use streamcast_lake::life::{Chosen, GivenUp, LifeError, Migrated, Outstanding, Root};
use streamcast_lake::mover::{Lake, LakeSettings, LakeStream, MoverSettings};
use streamcast_proto::schema::Schema;
use streamcast_sys::cores::CorePlan;
use streamcast_sys::telemetry::StreamCounters;
use streamcast_table::store::{S3Config, StoreConfig};

use super::declared::{Migrations, admit_all};
use super::error::BrokerError;
use super::{build, managed, remains};
use crate::config::{self, Config, Refusal, Setting, StreamConfig};

/// What the documents of a stream say that its connections have to know.
pub(super) struct StreamDocuments {
    /// Where they are: the plain copy and the hint.
    pub(super) uris: (String, String),
    /// When the stream was retired, in microseconds, and where it ends.
    pub(super) retired: Option<(i64, i64)>,
}

/// Where a stream comes from.
pub(super) struct Place<'a> {
    pub(super) config: &'a Config,
    pub(super) declared: &'a StreamConfig,
    pub(super) root: &'a Path,
}

impl Place<'_> {
    /// Makes sure of the stream's documents and takes it into the lake.
    pub(super) fn settle(
        &self,
        lake: &Lake,
        record: &StreamRecord,
        schema: &Schema,
        counters: &Arc<StreamCounters>,
    ) -> Result<StreamDocuments, BrokerError> {
        let published = self.declared.published.as_deref();
        let bucket = Some(Arc::new(lake.store().clone()) as Arc<dyn Objects>);
        let declared = Declared {
            published,
            table: lake.table_of(record),
            first_ts_us: lake.first_ts_us(record),
            misses_files: lake.misses_files(record),
            bucket,
        };
        let document = documents::ensure(self.root, record, &declared)?;
        let live = &document.live_log;
        let retired = document.retirement.is_some();
        let settings = mover_settings(self.declared.lake.as_ref().unwrap_or(&self.config.lake));
        lake.add(&LakeStream {
            record,
            schema,
            published: live.published.as_deref().unwrap_or_default(),
            start_offset: live.start_offset,
            replay_published: self.declared.replay_published || retired,
            // Nothing of a retired stream moves any more, but what is erased goes.
            settings: MoverSettings { maintain: settings.maintain && !retired, ..settings },
            counters: Arc::clone(counters),
        })?;
        Ok(StreamDocuments {
            uris: documents::uris(self.root, &document),
            retired: document.retirement.map(|retirement| (retirement.at, retirement.end_offset)),
        })
    }
}

/// Whether a stream has documents in the data root, or some in their place that cannot be read. Those of another stream are
/// none of its own.
pub(super) fn has_documents(root: &Path, record: &StreamRecord) -> bool {
    if root.join(&record.name).is_file() {
        // Somebody has put a file of this name into the data root.
        return false;
    }
    Documents::read_home(root, &record.name)
        .map_or(true, |found| found.is_some_and(|found| found.document.stream_id == record.stream_id))
}

/// Migrates the streams that are declared with `migrate = true` to what is declared of them.
pub(super) fn migrate_declared(config: &Config) -> Result<(), BrokerError> {
    let wanted: Vec<_> = config.streams.iter().filter(|declared| declared.may_migrate()).collect();
    if wanted.is_empty() || !config.root.join(JOURNAL_FILE).exists() {
        return Ok(());
    }
    let mut root = match open_root(&config.root, config) {
        // Streams that have their columns can be served. One that has not refuses the start, as without `migrate`.
        Err(LifeError::Journal(error)) if error.is_out_of_room() => {
            tracing::warn!(%error, "this start migrates no stream");
            return Ok(());
        }
        opened => opened?,
    };
    let (known, mut due, mut begins_log) = (root.names(), Vec::new(), false);
    for declared in wanted.into_iter().filter(|declared| known.contains(&declared.name)) {
        let Some(schema) = build::compile(declared, false)? else { continue };
        let outstanding = root.outstanding(&declared.name, &schema, declared.order())?;
        match outstanding {
            Outstanding::Nothing => continue,
            Outstanding::Completion => {}
            Outstanding::NewLog if config.guards(&declared.name) => {
                let message = format!(
                    "the whole history of {:?} is guarded, so it is not migrated; declare it as it is, or take its guard out",
                    declared.name
                );
                return Err(Refusal { setting: Setting::stream(&declared.name, "migrate"), message }.into());
            }
            Outstanding::NewLog if unheeded(config, &declared.name)?.is_some() => {
                let message = format!(
                    "{:?} is declared over the control API, and its declaration would not know of a migration; start with [registry], \
                     and use `streamcast-uring remote migrate`",
                    declared.name
                );
                return Err(Refusal { setting: Setting::stream(&declared.name, "migrate"), message }.into());
            }
            Outstanding::NewLog => begins_log = true,
        }
        due.push((declared, schema, outstanding));
    }
    if begins_log {
        let (journal, lake) = (root.journal(), root.lake());
        let has_registry = config.registry.is_some() && journal.root().join(REGISTRY_FILE).exists();
        // It may refuse the start as well.
        let names = if has_registry { managed::open(config, journal.root())?.names() } else { Vec::new() };
        remains::clear_all_ways(config, lake, journal, &journal.recorded()?.deleted)?;
        admit_all(config, &[], journal, lake.store(), Migrations::Due)?;
        // Any stream may tell that this is an older copy, which would end a log before rows that only the later data root has.
        build::settle_recorded(config, &names, journal, lake)?;
    }
    for (declared, schema, outstanding) in due {
        match root.migrate(&declared.name, &schema, declared.order()) {
            Ok(Migrated { changed: true, log, start_offset: offset }) => {
                tracing::info!(stream = declared.name, log, offset, "migrated to the declared columns");
            }
            Ok(_) => {}
            // It has its columns. That its tables are somebody else's by now is no reason to serve no stream.
            Err(error) if outstanding == Outstanding::Completion => {
                tracing::warn!(stream = declared.name, %error, "what its last migration may have left is not done");
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The declaration of a stream in a registry that the configuration passes over.
pub(super) fn unheeded(config: &Config, stream: &str) -> Result<Option<Record>, RegistryError> {
    if config.registry.is_some() { Ok(None) } else { registry::declared(&config.root, stream) }
}

/// Opens the data root at `root` for work on streams that are not served, with what `config` chooses for them.
///
/// # Errors
/// As [`Root::open`].
pub fn open_root(root: &Path, config: &Config) -> Result<Root, LifeError> {
    Ok(configured(Root::open(root, &lake_settings(config, None))?, config))
}

/// As [`Root::accept_loss`], for the data root of `config`.
///
/// # Errors
/// As there, and as [`Root::open_as_it_is`].
pub fn accept_loss(config: &Config, tell: &mut dyn FnMut(&GivenUp)) -> Result<(), LifeError> {
    let root = configured(Root::open_as_it_is(&config.root, &lake_settings(config, None))?, config);
    // Nothing can be done for those here, but whoever asks must not think that they have lost nothing.
    if let Ok(recorded) = root.journal().recorded() {
        remains::tell_unrecorded(root.journal(), &recorded.deleted);
    }
    root.accept_loss(tell)
}

fn configured(root: Root, config: &Config) -> Root {
    let chosen = config.streams.iter().map(|stream| {
        let moving = mover_settings(stream.lake.as_ref().unwrap_or(&config.lake));
        (stream.name.clone(), Chosen { published: stream.published.clone(), moving })
    });
    let managed = by_profiles(root.journal().root(), config);
    root.choosing(managed.into_iter().chain(chosen).collect(), mover_settings(&config.lake))
}

/// What their profiles choose for the streams that are declared over the control API.
fn by_profiles(root: &Path, config: &Config) -> Vec<(String, Chosen)> {
    let Some(registry) = &config.registry else { return Vec::new() };
    let records = registry::declarations(root).unwrap_or_else(|error| {
        tracing::warn!(%error, "the profiles of declared streams are not known: one without a document yet gets its table in the data root");
        Vec::new()
    });
    let chosen = |record: Record| {
        let profile = registry.profile(&record.definition.storage_profile)?;
        Some((record.name, Chosen { published: profile.published.clone(), moving: mover_settings(&config.lake) }))
    };
    records.into_iter().filter_map(chosen).collect()
}

/// What is chosen for moving rows.
pub fn mover_settings(lake: &config::Lake) -> MoverSettings {
    MoverSettings {
        maintain: lake.maintain,
        // Whoever moves rows by hand does not erase by hand.
        purge: true,
        flush_every: lake.flush_every,
        seal_every: lake.seal_every,
        publish_every: lake.publish_every,
        compact_every: lake.compact_every,
        clean_every: lake.clean_every,
        target_seal_bytes: lake.target_seal_bytes,
        target_seal_rows: lake.target_seal_rows,
        target_compact_bytes: lake.target_compact_bytes,
        compact_min_files: lake.compact_min_files as usize,
        local_max_bytes: lake.local_max_bytes,
        local_retention: lake.local_retention,
        snapshot_retention: lake.snapshot_retention,
    }
}

/// The way to buckets.
#[must_use]
pub fn s3(config: &Config) -> S3Config {
    let config::S3 { endpoint, region, profile, path_style, allow_http, conditional_put } = config.s3.clone();
    S3Config { endpoint, region, profile, path_style, allow_http, conditional_put, ..S3Config::default() }
}

/// What is chosen for the lake as a whole. Without a plan nobody else needs the cores.
pub(super) fn lake_settings(config: &Config, plan: Option<&CorePlan>) -> LakeSettings {
    let (cores, shares_cores) =
        plan.map_or_else(Default::default, |plan| (plan.background.clone(), plan.shares_background()));
    // A broker has fitted them already.
    let memory = plan.map_or_else(|| super::memory::bounds(config, 1), |_| config.memory.clone());
    LakeSettings {
        store: StoreConfig { s3: s3(config) },
        cores,
        shares_cores,
        max_replay_file_bytes: Some(memory.max_replay_file_bytes() as usize),
        max_row_group_bytes: Some(memory.max_row_group_bytes()),
        guarded: config.registry.iter().flat_map(|it| &it.history_guards).map(|guard| guard.name.clone()).collect(),
    }
}
