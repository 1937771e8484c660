//! From a configuration to the streams in service: schemas compiled, logs declared, documents written.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use streamcast_api::http::console;
use streamcast_journal::{Journal, StreamRecord, StreamSpec};
use streamcast_lake::mover::Lake;
use streamcast_proto::schema::{Schema, json};
use streamcast_proto::stream::name::check_durable_name;
use streamcast_proto::stream::offsets::FIRST_OFFSET;
use streamcast_session::{Catalog, CatalogBounds, ServedStream, StreamSettings};
use streamcast_sys::telemetry::{StreamCounters, Telemetry};
use streamcast_table::columns::Layout;

use super::declared::{Admitted, Migrations, admit, admit_all};
use super::error::BrokerError;
use super::tables::{Place, StreamDocuments, has_documents};
use crate::config::{Config, Slow, StreamConfig};

/// Bytes of backlog that the console's own stream may hold.
const CONSOLE_BACKLOG_BYTES: u64 = 4 << 20;

/// The streams in service and the place of the console's.
pub(super) struct Built {
    pub(super) catalog: Catalog,
    pub(super) console: u32,
    /// The names of streams whose making or migration cannot be completed for want of room.
    pub(super) unserved: Vec<String>,
}

/// Declares every stream of the configuration, and the console's own. The streams `managed`, if there is a registry, come
/// and go as it says. Those `behind` their documents are served later.
pub(super) fn build(
    config: &Config,
    managed: Option<&[String]>,
    behind: &[String],
    journal: &mut Journal,
    lake: &Lake,
    telemetry: &Arc<Telemetry>,
    shards: usize,
) -> Result<Built, BrokerError> {
    let counters = Arc::clone(telemetry);
    let queued_bytes = move || counters.writer.queued_bytes.load(Relaxed);
    let mut bounds = CatalogBounds::new(
        config.transport_max_bytes,
        config.memory.max_inbound_bytes(),
        Box::new(queued_bytes),
        console::is_internal,
    );
    bounds.tells_names = managed.is_none();
    let (mut streams, managed) = (Vec::new(), managed.unwrap_or_default());
    let mut unserved: Vec<String> = behind.iter().filter(|name| !managed.contains(name)).cloned().collect();
    let mut admitted = admit_all(config, behind, journal, lake.store(), Migrations::Done)?;
    for recorded in undeclared(config, managed, journal)? {
        if !behind.contains(&recorded.name) {
            admitted.push(admit(Cow::Owned(recorded), journal, lake.store(), false)?);
        }
    }
    // Only settling tells whether the data root is an older copy, and a start that is refused must not have taken a place for tables.
    let mut in_turn: Vec<_> = admitted.into_iter().enumerate().collect();
    in_turn.sort_by_cached_key(|(_, admitted)| is_unplaced(journal, &admitted.declared.name));
    let mut ready = Vec::new();
    for (position, Admitted { declared: kept, schema }) in in_turn {
        let declared = &*kept;
        let record = match spec(declared, schema.as_ref()) {
            Some(spec) => Some(recorded(journal, spec)?),
            None => None,
        };
        if declared.open && record.is_none() {
            tracing::info!(
                stream = declared.name,
                "live only: its rows are not stored; give it a schema or `durable = true` to keep them"
            );
        }
        let counters = counters_of(declared, record.as_ref());
        let documents = match (&record, &schema) {
            (Some(record), Some(schema)) => {
                let place = Place { config, declared, root: journal.root() };
                match place.settle(lake, record, schema, &counters) {
                    Err(error) if error.is_out_of_room() && may_be_half_made(config, record) => {
                        tracing::warn!(%error, stream = declared.name, "a stream whose log has no rows is served when there is room");
                        unserved.push(declared.name.clone());
                        continue;
                    }
                    settled => Some(settled?),
                }
            }
            _ => None,
        };
        ready.push((position, kept, Parts { schema, record, documents, counters }));
    }
    ready.sort_by_key(|(position, ..)| *position);
    for (_, declared, parts) in ready {
        if let Some(record) = &parts.record {
            journal.attach_counters(record.id, Arc::clone(&parts.counters));
        }
        telemetry.add_stream(Arc::clone(&parts.counters));
        let settings = settings(config, &declared);
        streams.push(Arc::new(served(&declared, settings, streams.len() as u32, shards, parts)));
    }
    let console = streams.len() as u32;
    streams.push(Arc::new(console_stream(console, config)));
    Ok(Built { catalog: Catalog::new(bounds).with(streams).holding(&unserved), console, unserved })
}

/// Refuses what [`build`] is going to refuse when it settles the streams that have a place already, each with the columns that are
/// recorded. Want of room is left to that.
pub(super) fn settle_recorded(
    config: &Config,
    managed: &[String],
    journal: &Journal,
    lake: &Lake,
) -> Result<(), BrokerError> {
    let others = undeclared(config, managed, journal)?;
    for declared in config.streams.iter().chain(&others).filter(|declared| !is_unplaced(journal, &declared.name)) {
        let Some(record) = journal.record(&declared.name) else { continue };
        let Some(schema) = compile(&as_recorded(record.clone())?, false)? else { continue };
        let place = Place { config, declared, root: journal.root() };
        if let Err(error) = place.settle(lake, record, &schema, &counters_of(declared, Some(record)))
            && !error.is_out_of_room()
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Whether a stream has neither rows nor documents, so that settling it takes a place for its tables.
fn is_unplaced(journal: &Journal, name: &str) -> bool {
    journal
        .record(name)
        .is_none_or(|record| record.end_offset == record.first_offset && !has_documents(journal.root(), record))
}

/// Whether a stream has never had a row, and is not the configuration's: the request to make it may have got no further than its record.
/// Or whether a later log of it has had none: the catalog learns of that when it is first served.
fn may_be_half_made(config: &Config, record: &StreamRecord) -> bool {
    let is_configured = || config.streams.iter().any(|declared| declared.name == record.name);
    record.floor == Some(record.end_offset) || (record.end_offset == record.first_offset && !is_configured())
}

/// Creates a stream or opens it. Whether its rows may be numbered is chosen at every start.
fn recorded(journal: &mut Journal, mut spec: StreamSpec) -> Result<StreamRecord, BrokerError> {
    let numbered = spec.exactly_once;
    if let Some(there) = journal.record(&spec.name) {
        spec.exactly_once = there.exactly_once;
    }
    let record = journal.declare(&spec)?;
    if record.exactly_once != numbered {
        journal.choose_exactly_once(record.id, numbered)?;
    }
    Ok(StreamRecord { exactly_once: numbered, ..record })
}

/// Streams that the journal has and neither the configuration nor the registry names, such as those of the `create`
/// command: they are served with what is recorded of them and the usual limits.
fn undeclared(config: &Config, managed: &[String], journal: &Journal) -> Result<Vec<StreamConfig>, BrokerError> {
    let mut named: HashSet<&str> = config.streams.iter().map(|stream| stream.name.as_str()).collect();
    named.extend(managed.iter().map(String::as_str));
    let recorded = journal.streams().into_iter().filter(|record| !named.contains(record.name.as_str()));
    let is_sound = |record: &StreamRecord| {
        let is_sound = check_durable_name(&record.name).is_ok();
        if !is_sound {
            tracing::warn!(stream = record.name, "a stream is not served: its name is the broker's own");
        }
        is_sound
    };
    recorded.filter(is_sound).map(as_recorded).collect()
}

/// A declaration that says what is recorded.
pub(super) fn as_recorded(record: StreamRecord) -> Result<StreamConfig, BrokerError> {
    let schema = json::deserialize(&record.schema_canonical)
        .map_err(|error| BrokerError::Recorded { name: record.name.clone(), detail: error.to_string() })?;
    Ok(StreamConfig {
        exactly_once: Some(record.exactly_once),
        sort_by: record.sort_by,
        ..StreamConfig::new(record.name, Some(schema))
    })
}

/// Refuses names that the broker keeps for itself.
pub(super) fn check_name(declared: &StreamConfig) -> Result<(), BrokerError> {
    if console::is_internal(&declared.name) {
        return Err(BrokerError::Reserved { name: declared.name.clone() });
    }
    Ok(())
}

/// The columns of a stream, if it has any.
pub(super) fn compile(declared: &StreamConfig, is_new: bool) -> Result<Option<Schema>, BrokerError> {
    let fail = |source| BrokerError::Schema { name: declared.name.clone(), source };
    let compile = |document| Schema::compile(document, declared.durable).map_err(fail);
    let schema = match &declared.schema {
        Some(document) => Some(compile(document)?),
        // A log without columns keeps any objects (docs/batches.md).
        None => declared.durable.then(Schema::any_object),
    };
    if let Some(schema) = schema.as_ref().filter(|_| declared.durable) {
        // Before anything is recorded: a log without a table would never move its rows.
        let layout = if is_new { Layout::of_new_log(schema) } else { Layout::new(schema) };
        layout
            .and_then(|layout| layout.sort_places(&declared.sort_by))
            .map_err(|source| BrokerError::Table { name: declared.name.clone(), source })?;
    }
    Ok(schema)
}

/// What is recorded of a stream with a log; `None` without one.
pub(super) fn spec(declared: &StreamConfig, schema: Option<&Schema>) -> Option<StreamSpec> {
    let schema = schema.filter(|_| declared.durable)?;
    Some(StreamSpec {
        name: declared.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: declared.sort_by.clone(),
        exactly_once: declared.exactly_once == Some(true),
        group_commit: declared.group_commit,
    })
}

/// Counters for a stream that comes into service.
pub(super) fn counters_of(declared: &StreamConfig, record: Option<&StreamRecord>) -> Arc<StreamCounters> {
    Arc::new(StreamCounters::new(&declared.name, record.is_some(), record.map(|record| record.end_offset)))
}

/// What a served stream is put together from.
pub(super) struct Parts {
    pub(super) schema: Option<Schema>,
    pub(super) record: Option<StreamRecord>,
    pub(super) documents: Option<StreamDocuments>,
    pub(super) counters: Arc<StreamCounters>,
}

/// A stream for the catalog.
pub(super) fn served(
    declared: &StreamConfig,
    settings: StreamSettings,
    place: u32,
    shards: usize,
    parts: Parts,
) -> ServedStream {
    let record = parts.record.as_ref();
    parts.counters.max_replay.store(settings.max_replay.unwrap_or(u64::MAX), Relaxed);
    ServedStream {
        index: place,
        name: declared.name.clone(),
        schema: parts.schema.filter(|schema| !schema.is_any_object()),
        journal_id: record.map(|record| record.id),
        stream_id: record.map(|record| record.stream_id.clone()),
        first_offset: record.map_or(FIRST_OFFSET, |record| record.first_offset),
        created_us: record.map_or(0, |record| record.created_us),
        floor: record.and_then(|record| record.floor),
        retired: parts.documents.as_ref().and_then(|documents| documents.retired),
        metadata: parts.documents.map(|documents| documents.uris),
        settings,
        home_shard: place as usize % shards,
        counters: parts.counters,
        waiting_shards: Default::default(),
        sleepers: AtomicUsize::new(0),
        erased: Default::default(),
        arrears_bytes: AtomicUsize::new(0),
        is_over: AtomicBool::new(false),
    }
}

/// What is chosen for a stream.
pub(super) fn settings(config: &Config, declared: &StreamConfig) -> StreamSettings {
    StreamSettings {
        exactly_once: declared.exactly_once == Some(true),
        group_commit: declared.group_commit,
        max_replay: declared.max_replay,
        replay_when_slow: declared.slow == Slow::Replay,
        max_backlog_frames: declared.limits.max_backlog_frames,
        max_backlog_bytes: config.memory.max_backlog_bytes(),
        max_inbound_rows: declared.limits.max_inbound_rows,
        max_in_flight_frames: declared.limits.max_in_flight_frames,
        max_message_bytes: declared.limits.max_message_bytes.unwrap_or(u32::MAX),
        inserts_wait: declared.lake.as_ref().unwrap_or(&config.lake).inserts_wait,
    }
}

/// The live-only stream that feeds the console page.
fn console_stream(place: u32, config: &Config) -> ServedStream {
    let declared = StreamConfig::new(console::STREAM, None);
    let settings = StreamSettings {
        max_backlog_bytes: CONSOLE_BACKLOG_BYTES,
        // Only the broker itself writes here: a publisher's first frame is too big.
        max_message_bytes: 0,
        ..settings(config, &declared)
    };
    let counters = Arc::new(StreamCounters::new(console::STREAM, false, None));
    let parts = Parts { schema: None, record: None, documents: None, counters };
    ServedStream { home_shard: 0, ..served(&declared, settings, place, 1, parts) }
}
