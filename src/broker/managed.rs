//! What the registry decides, done to the streams of a running broker.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamcast_api::registry::{
    Admission, Definition, Fault, HistoryGuard, Profile, REGISTRY_FILE, Registry, RegistrySettings, RuntimeError,
    Serve, Started, StreamRuntime,
};
use streamcast_journal::{JOURNAL_FILE, RowReader, StreamRecord};
use streamcast_lake::documents::{Document, Documents, check_published};
use streamcast_lake::life;
use streamcast_proto::schema::json::Json;
use streamcast_proto::schema::{Schema, json};
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::telemetry::StreamCounters;
use streamcast_table::columns::Layout;

use super::batches::CLAIM_PATIENCE;
use super::error::BrokerError;
use super::streams::Streams;
use super::succession;
use super::tables::Place;
use crate::config::{self, Config, Limits, StreamConfig};

/// How long the peers of a stream that stops may take to leave.
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// Opens the registry of a data root, if the configuration has one.
pub(super) fn open(config: &Config, root: &Path) -> Result<Registry, BrokerError> {
    let mut settings = RegistrySettings::new(config.transport_max_bytes);
    settings.static_names = config.streams.iter().map(|stream| stream.name.clone()).collect::<BTreeSet<_>>();
    let Some(chosen) = &config.registry else {
        if root.join(REGISTRY_FILE).exists() {
            tracing::warn!(
                "the configuration has no [registry], so {REGISTRY_FILE} is passed over: streams that it has as stopped take rows, and all have the usual limits"
            );
        }
        return Ok(Registry::none(settings));
    };
    settings.broker_id = chosen.broker_id.clone();
    settings.control_max_bytes = chosen.control_max_bytes as usize;
    settings.max_pending = chosen.max_pending as usize;
    for profile in &chosen.profiles {
        let place = Profile { revision: profile.revision.clone(), published: profile.published.clone() };
        settings.rules.profiles.insert(profile.name.clone(), place);
    }
    for guard in &chosen.history_guards {
        settings.history_guards.insert(guard.name.clone(), history_guard(guard));
    }
    Ok(Registry::open(root, settings)?)
}

/// Warns of guards that check nothing: only the streams that are `declared` are compared with theirs.
pub(super) fn report_idle_guards(config: &Config, declared: &[String]) {
    let guards = config.registry.iter().flat_map(|registry| &registry.history_guards);
    for guard in guards.filter(|guard| !declared.contains(&guard.name)) {
        tracing::warn!(
            stream = guard.name,
            "a history guard names no stream that is declared over the control API; its stream_id and known_row are not checked"
        );
    }
}

fn history_guard(guard: &config::HistoryGuard) -> HistoryGuard {
    // What serde writes is JSON; a row that could not be read would match nothing.
    let known_row = json::parse(guard.known_row.to_string().as_bytes()).unwrap_or(Json::Null);
    HistoryGuard { stream_id: guard.stream_id.clone(), known_offset: guard.known_offset, known_row }
}

/// Brings the streams of the registry into service, and starts its worker, which calls `settle` first and holds what that
/// returns.
pub(super) fn recover<Held>(
    registry: &Registry,
    streams: &Arc<Streams>,
    settle: impl FnOnce() -> Held + Send + 'static,
) -> Result<(), BrokerError> {
    if registry.is_managed() {
        streams.managed_by(registry);
        registry.recover(Arc::new(Managed { streams: Arc::clone(streams) }), settle)?;
    }
    Ok(())
}

struct Managed {
    streams: Arc<Streams>,
}

impl Managed {
    /// The record of a stream, which must be the one it is bound to.
    fn record(&self, stream: &Serve) -> Result<Option<StreamRecord>, RuntimeError> {
        let record = self.streams.record(&stream.name).map_err(RuntimeError::new)?;
        match (&record, &stream.stream_id) {
            (Some(record), Some(bound)) if record.stream_id != *bound => Err(RuntimeError(format!(
                "the stream {:?} is bound to {bound} and the journal has {}; restore the journal that belongs to it",
                stream.name, record.stream_id
            ))),
            (None, Some(bound)) => Err(RuntimeError(format!(
                "the stream {:?} is bound to {bound} and the journal does not have it; restore the journal",
                stream.name
            ))),
            _ => Ok(record),
        }
    }

    /// The document of a stream in the data root. One that cannot be read is told when it is served.
    fn document(&self, name: &str) -> Option<Document> {
        Documents::read_home(self.streams.root(), name).ok()?.map(|current| current.document)
    }

    /// Checks that the history of a guarded stream is the known one and is kept so.
    fn check_history(&self, stream: &Serve, record: &StreamRecord, guard: &HistoryGuard) -> Result<(), RuntimeError> {
        let fail = |why: &str| Err(RuntimeError(format!("the guarded stream {:?} {why}", stream.name)));
        if record.stream_id != guard.stream_id {
            return fail("is another one than its guard says");
        }
        let definition = &stream.definition;
        if !definition.exactly_once || !definition.replay_published || definition.max_replay.is_some() {
            return fail("needs exactly_once, replay_published and max_replay = null");
        }
        if record.first_offset != 1 || record.floor.is_some_and(|floor| floor > 1) {
            return fail("does not begin at offset 1");
        }
        let current = Documents::read_home(self.streams.root(), &stream.name).map_err(RuntimeError::new)?;
        let kept = current.map(|current| current.document).filter(|document| {
            document.stream_id == guard.stream_id
                && document.sealed_logs.is_empty()
                && document.live_log.start_offset == 1
                && document.pending.is_none()
        });
        let Some(document) = kept else { return fail("was migrated, trimmed, or has no documents") };
        if document.retention.is_some() {
            return fail("has a retention; stop the broker and take that back with `retain --max-age none`");
        }
        let reader = RowReader::open(&self.streams.root().join(JOURNAL_FILE));
        if reader.and_then(|reader| reader.last_hole(record.id)).map_err(RuntimeError::new)?.is_some() {
            return fail("has offsets without rows, from an erasure, `restore` or `accept-loss`; take its guard out");
        }
        let row = match succession::row(&self.streams, record, &document.live_log, guard.known_offset) {
            // The log ends before it, as that of an older backup does.
            Err(_) if guard.known_offset >= record.end_offset => None,
            read => read.map_err(RuntimeError::new)?,
        };
        match row.and_then(|row| json::parse(row.as_bytes()).ok()) {
            Some(row) if same_row(&row, &guard.known_row) => Ok(()),
            _ => fail("does not have the known row"),
        }
    }
}

impl StreamRuntime for Managed {
    fn hold(&self, names: &[String]) {
        self.streams.hold(names);
    }

    fn release(&self, name: &str) {
        self.streams.release(name);
    }

    fn reserve(&self, name: &str) -> Result<Box<dyn Send + '_>, Fault> {
        Ok(Box::new(self.streams.claim_within(name, CLAIM_PATIENCE).ok_or(Fault::BrokerUnavailable)?))
    }

    fn fits(&self, name: &str, definition: &Definition, profile: &Profile) -> Result<(), Fault> {
        let wanted = Schema::compile(&definition.schema_value(), true).map_err(|_| Fault::InvalidDeclaration)?;
        let document = self.document(name);
        // The columns of the stream that has the name, if one has. One that is declared already is not served.
        let has = match self.streams.find(name) {
            Some(served) => Some(served.schema.as_ref().map(|has| has.canonical().to_owned())),
            None => {
                let unknown = |error| {
                    tracing::warn!(stream = name, %error, "a declaration cannot be compared with the journal");
                    Fault::BrokerUnavailable
                };
                self.streams.record(name).map_err(unknown)?.map(|record| columns(record, document.as_ref()))
            }
        };
        let is_other = has.as_ref().and_then(Option::as_deref) != Some(wanted.canonical());
        if is_other && Layout::of_new_log(&wanted).is_err() {
            return Err(Fault::InvalidDeclaration);
        }
        if has.is_none() {
            return Ok(());
        }
        if is_other {
            return Err(Fault::MigrationRequired);
        }
        let Some(document) = document else { return Ok(()) };
        let order = document.live_log.sort_by.as_ref();
        // One that is not given is the recorded one.
        if !definition.sort_by.is_empty() && order.is_some_and(|has| *has != definition.sort_by) {
            return Err(Fault::MigrationRequired);
        }
        check_place(&document, profile)
    }

    fn is_in_place(&self, name: &str, profile: &Profile) -> Result<(), Fault> {
        self.document(name).map_or(Ok(()), |document| check_place(&document, profile))
    }

    fn may_become(&self, name: &str, present: &Definition, target: &Definition) -> bool {
        let Ok(schema) = Schema::compile(&target.schema_value(), true) else { return false };
        let outcome = life::may_migrate(self.streams.root(), name, &schema, changed_order(present, target));
        if let Err(error) = &outcome {
            tracing::warn!(stream = name, %error, "a migration is refused");
        }
        outcome.is_ok()
    }

    fn is_retired(&self, name: &str) -> bool {
        self.document(name).is_some_and(|document| document.retirement.is_some())
    }

    fn has_bucket(&self, name: &str) -> bool {
        self.document(name).and_then(|document| document.live_log.published).is_some_and(|place| is_in_bucket(&place))
    }

    fn start(&self, stream: &Serve) -> Result<Started, RuntimeError> {
        // What is found below stays so until the stream is served.
        let _claim = self.streams.claim(&stream.name);
        let record = self.record(stream)?.map(|record| succession::caught_up(&self.streams, record));
        let record = record.transpose().map_err(RuntimeError::new)?;
        if record.is_none() && !stream.create {
            return Err(RuntimeError(format!(
                "there is no stream {:?} to open, and its declaration does not say create_if_absent; stop the broker, \
                 `restore` or `create` the stream, without a history guard, then ask for it to be served again; \
                 or `undeclare` it",
                stream.name
            )));
        }
        if let Some(guard) = &stream.guard {
            let record = record.as_ref().ok_or_else(|| RuntimeError("a guarded stream is never created".to_owned()))?;
            self.check_history(stream, record, guard)?;
        }
        if let Some(record) = &record {
            self.streams.choose_exactly_once(record, stream.definition.exactly_once).map_err(RuntimeError::new)?;
        }
        let served = self.streams.start_claimed(&declared(stream), None).map_err(RuntimeError::new)?;
        let stream_id = served.stream_id.clone().ok_or_else(|| RuntimeError("the stream has no log".to_owned()))?;
        Ok(Started { stream_id, generation: self.streams.started() })
    }

    fn stop(&self, name: &str) -> Result<(), RuntimeError> {
        if self.streams.find(name).is_none() {
            return Ok(());
        }
        self.streams.stop(name, STOP_PATIENCE).map_err(RuntimeError::new)
    }

    fn finish_stop(&self, stream: &Serve) -> Result<(), RuntimeError> {
        let (Some(record), Some(document)) = (self.record(stream)?, self.document(&stream.name)) else { return Ok(()) };
        if life::is_behind(&record, &document) {
            // A migration has published all of that log.
            return Ok(());
        }
        let schema = Schema::compile(&document.live_log.schema, true).map_err(RuntimeError::new)?;
        let counters = Arc::new(StreamCounters::new(&record.name, true, Some(record.end_offset)));
        let place = Place { config: self.streams.config(), declared: &declared(stream), root: self.streams.root() };
        let lake = self.streams.lake();
        place.settle(lake, &record, &schema, &counters).map_err(RuntimeError::new)?;
        lake.leave(record.id, STOP_PATIENCE).map_err(RuntimeError::new)
    }

    fn verify(&self, stream: &Serve) -> Result<(), RuntimeError> {
        self.record(stream).map(drop)
    }

    fn retire(&self, stream: &Serve) -> Result<(), RuntimeError> {
        self.record(stream)?;
        if stream.guard.is_some() && !self.is_retired(&stream.name) {
            return Err(guarded_since(stream, "retired"));
        }
        succession::retire(&self.streams, &stream.name).map_err(RuntimeError::new)
    }

    fn migrate(&self, stream: &Serve, target: &Definition) -> Result<(), RuntimeError> {
        self.record(stream)?;
        // One that has begun its new log is completed.
        if stream.guard.is_some() && self.document(&stream.name).is_none_or(|it| it.sealed_logs.is_empty()) {
            return Err(guarded_since(stream, "migrated"));
        }
        let schema = Schema::compile(&target.schema_value(), true).map_err(RuntimeError::new)?;
        let sort_by = changed_order(&stream.definition, target);
        succession::migrate(&self.streams, &stream.name, &schema, sort_by).map_err(RuntimeError::new)
    }

    fn admission(&self, name: &str) -> Option<Admission> {
        self.streams.find(name).map(|stream| Admission { read: true, write: stream.retired.is_none() })
    }

    fn maintenance_ready(&self) -> bool {
        true
    }
}

/// The refusal of what was accepted for a stream before it had its guard.
fn guarded_since(stream: &Serve, done: &str) -> RuntimeError {
    RuntimeError(format!(
        "the whole history of {:?} is guarded by now, so it is not {done}; a start without the guard does it",
        stream.name
    ))
}

/// The order that a migration brings; `None` where it stays as it is recorded, which a declaration need not say.
fn changed_order<'t>(present: &Definition, target: &'t Definition) -> Option<&'t [String]> {
    (target.sort_by != present.sort_by).then_some(&target.sort_by)
}

/// A managed stream as the broker declares streams.
fn declared(stream: &Serve) -> StreamConfig {
    let definition = &stream.definition;
    // The bounds in bytes are reached long before.
    let count = |limit: i64| u32::try_from(limit).unwrap_or(u32::MAX);
    StreamConfig {
        exactly_once: Some(definition.exactly_once),
        group_commit: definition.group_commit,
        sort_by: definition.sort_by.clone(),
        max_replay: definition.max_replay,
        published: stream.profile.published.clone(),
        replay_published: definition.replay_published,
        limits: Limits {
            max_backlog_frames: count(definition.limits.max_backlog),
            max_inbound_rows: count(definition.limits.max_inbound),
            max_in_flight_frames: count(definition.limits.max_in_flight),
            max_message_bytes: Some(definition.limits.max_message_bytes),
        },
        ..StreamConfig::new(stream.name.clone(), Some(definition.schema_value()))
    }
}

/// The columns that a recorded stream is going to be served with, in their canonical form: the journal may have yet to follow.
fn columns(record: StreamRecord, document: Option<&Document>) -> Option<String> {
    match document.filter(|document| life::is_behind(&record, document)) {
        Some(later) => Some(Schema::compile(&later.live_log.schema, true).ok()?.canonical().to_owned()),
        None => Some(record.schema_canonical),
    }
}

/// Checks that a profile has the tables where a stream's are, if it has a place for them.
fn check_place(document: &Document, profile: &Profile) -> Result<(), Fault> {
    if document.live_log.published.is_none() {
        return Ok(());
    }
    check_published(document, profile.published.as_deref()).map_err(|_| Fault::ImmutableStorage)
}

/// Whether two rows have the same values in the same columns, in any order. A column that is left out is null, for which a
/// configuration has no word.
fn same_row(a: &Json, b: &Json) -> bool {
    match (a, b) {
        (Json::Object(a), Json::Object(b)) => {
            let mut values = a.iter().filter(|(_, value)| *value != Json::Null);
            let known = b.iter().filter(|(_, value)| *value != Json::Null).count();
            values.clone().count() == known
                && values.all(|(name, value)| b.iter().any(|(other, known)| other == name && same_row(value, known)))
        }
        (Json::Array(a), Json::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_row(a, b)),
        // 2 is stored as 2.0 in a column of numbers.
        (Json::Int(whole), Json::Float(real)) | (Json::Float(real), Json::Int(whole)) => {
            real.fract() == 0.0 && *real as i128 == i128::from(*whole)
        }
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_row_may_leave_out_what_is_null() {
        let row = |text: &str| json::parse(text.as_bytes()).expect("a row");
        let stored = row(r#"{"id":2,"price":1.5,"name":null}"#);
        for (known, is_it) in [
            (r#"{"price":1.5,"id":2}"#, true),
            (r#"{"id":2,"price":1.5,"name":null}"#, true),
            (r#"{"id":2.0,"price":1.5}"#, true),
            (r#"{"id":2.5,"price":1.5}"#, false),
            (r#"{"id":2}"#, false),
            (r#"{"id":2,"price":1.5,"name":"a"}"#, false),
            (r#"{"id":2,"price":2.5}"#, false),
        ] {
            assert_eq!(same_row(&stored, &row(known)), is_it, "{known}");
            assert_eq!(same_row(&row(known), &stored), is_it, "{known}");
        }
    }
}
