//! What the batch API asks of the running broker: streams that are created and deleted over HTTP.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use serde_json::Value;
use streamcast_api::batches::retention::Retention;
use streamcast_api::batches::{ApiError, Created, Directory, FirstValidator};
use streamcast_api::registry::Record;
use streamcast_journal::{Deleted, JournalError, StreamRecord};
use streamcast_lake::life::{Gone, LifeError, delete_published};
use streamcast_lake::{LakeError, life};
use streamcast_proto::schema::Predicate;
use streamcast_session::{Catalog, ServedStream};
use streamcast_sys::telemetry::now_us;
use streamcast_table::table::TableError;

use super::claims::Claim;
use super::declared::completed;
use super::error::BrokerError;
use super::streams::{Streams, all_left};
use super::{build, remains, succession, tables};
use crate::config::StreamConfig;

/// How long the publishers of a stream that is deleted may take to get their answers. Its rows go anyway, so frames that are
/// still under way then are refused.
const STOP_PATIENCE: Duration = Duration::from_millis(200);

/// How long a request waits for another change of its stream, which may wait for a bucket. It has one of few threads meanwhile.
pub(super) const CLAIM_PATIENCE: Duration = Duration::from_secs(10);

/// What a stream was to be created with.
#[derive(Clone, PartialEq)]
pub(super) struct Asked {
    declared: StreamConfig,
    validator: Option<String>,
}

impl Directory for Streams {
    fn open_to_this_host(&self) -> bool {
        !self.config().auth.any() && self.config().listen.ip().to_canonical().is_loopback()
    }

    fn catalog(&self) -> Arc<Catalog> {
        Streams::catalog(self)
    }

    fn create(
        &self,
        name: &str,
        schema: Option<&Value>,
        validator: Option<FirstValidator>,
    ) -> Result<Created, ApiError> {
        let taken = || ApiError::new(409, "stream_exists", format!("there is a stream {name:?} already"));
        // Whoever deletes a stream of this name frees it first.
        let _claim = self.claim_for_request(name)?;
        // Of a name that the registry has, only the registry brings a stream back after a start. One that cannot be read is in
        // the way only of what cannot be undone.
        let is_declared = self.is_managed(name) || matches!(tables::unheeded(self.config(), name), Ok(Some(_)));
        let is_held = Streams::catalog(self).holds(name) && !self.unfinished().contains_key(name);
        if is_declared || Streams::catalog(self).find(name).is_some() || is_held {
            return Err(taken());
        }
        let declared = StreamConfig { durable: true, ..StreamConfig::new(name, schema.cloned()) };
        let asked = Asked { declared, validator: validator.as_ref().map(|first| first.source.clone()) };
        if self.record(name).map_err(|error| failed(&error))?.is_some() {
            // Any other stream that is recorded and not served is stopped, and belongs to whoever stopped it.
            let first = self.unfinished().get(name).cloned().ok_or_else(taken)?;
            let served = self.start_claimed(&first.declared, None).map_err(|error| failed(&error))?;
            self.unfinished().remove(name);
            return if first == asked { Ok(Created::Served(served)) } else { Err(taken()) };
        }
        // It would stand in for the one with the history.
        self.check_unguarded(name)?;
        let started = self.start_claimed(&asked.declared, validator).map_err(|error| match error {
            BrokerError::Served { .. } => taken(),
            BrokerError::Lake(LakeError::Occupied { .. }) => {
                tracing::warn!(%error, "a stream is not made");
                ApiError::new(409, "stream_exists", format!("the name {name:?} is taken by files on the broker's disk"))
            }
            BrokerError::Deleting { .. } => ApiError::unavailable(error.to_string()),
            BrokerError::Reserved { .. } | BrokerError::Journal(JournalError::Name(_)) => {
                ApiError::new(400, "invalid_name", error.to_string())
            }
            BrokerError::Schema { .. } | BrokerError::Table { .. } => {
                ApiError::new(422, "invalid_schema", error.to_string())
            }
            other => failed(&other),
        });
        match started {
            Err(error) if !matches!(self.record(name), Ok(None)) => {
                self.unfinished().insert(name.to_owned(), asked);
                self.hold(&[name.to_owned()]);
                Ok(Created::Half(error))
            }
            started => {
                self.unfinished().remove(name);
                started.map(Created::Served)
            }
        }
    }

    fn delete(&self, stream: &ServedStream, recorded: Box<dyn FnOnce(&Deleted) + Send>) -> Result<Deleted, ApiError> {
        let name = &stream.name;
        if self.config().streams.iter().any(|declared| declared.name == *name) {
            return Err(ApiError::new(
                409,
                "stream_is_configured",
                format!(
                    "the stream {name:?} is declared in the broker's configuration, which decides about it; take it out \
                     of there and start the broker again, then it can be deleted"
                ),
            ));
        }
        if self.config().guards(name) {
            return Err(ApiError::new(
                409,
                "stream_is_configured",
                format!("the broker's configuration guards the history of the stream {name:?}"),
            ));
        }
        let (Some(journal_id), Some(stream_id)) = (stream.journal_id, stream.stream_id.clone()) else {
            return Err(ApiError::new(409, "stream_not_durable", "the stream has no log"));
        };
        let _claim = self.claim_of(stream)?;
        let is_bound = |record: Record| record.stream_id == stream.stream_id;
        let unheeded = tables::unheeded(self.config(), name).map_err(|error| failed(&BrokerError::from(error)))?;
        if self.is_managed(name) || unheeded.is_some_and(is_bound) {
            // Its declaration would stay, bound to a stream that is no more, and no other one could have the name.
            return Err(ApiError::new(
                409,
                "stream_is_declared",
                format!(
                    "the stream {name:?} is declared through the control API; retire it there, or erase its entries. To \
                     delete it, stop the broker and `undeclare` it first"
                ),
            ));
        }
        self.lake().block_on(life::check_deletable(self.lake().store(), self.root(), name)).map_err(|error| {
            if !matches!(error, LifeError::Table(TableError::Owned { .. })) {
                return ApiError::unavailable(format!(
                    "cannot tell whose tables the directory of {name:?} has: {error}"
                ));
            }
            let message = format!(
                "the directory of {name:?} has a table of another data root; delete the stream there first: {error}"
            );
            ApiError::new(409, "stream_is_taken_over", message)
        })?;
        // Nobody must take it for gone before that is recorded, or, if it cannot be, until it is served again.
        self.hold(std::slice::from_ref(name));
        // Who waits for rows is told by the caller, once it is recorded what became of the stream.
        self.send_home(stream);
        all_left(stream, STOP_PATIENCE);
        let deleted =
            Deleted { stream_id, stream: journal_id, name: name.clone(), deleted_us: now_us(), purged_us: None };
        let change = self.begin_change();
        let entry = deleted.clone();
        let outcome = self.errand(move |office| {
            office.detach(entry.stream);
            office.delete(&entry)
        });
        drop(change);
        let outcome = outcome.and_then(|outcome| outcome.map_err(BrokerError::from));
        if outcome.is_ok() {
            // Before anybody is answered: the work on its files may take seconds to end.
            self.unlist(stream);
            self.release(name);
            recorded(&deleted);
        }
        self.let_go(stream);
        outcome.map_err(|error| failed(&error))?;
        tracing::info!(stream = name, "a stream was deleted");
        // It is gone, whatever the disk says to the rest. The next one of the name sees to it as well.
        if let Err(error) = self.clear_the_way(name) {
            tracing::warn!(%error, stream = name, "what is left of a deleted stream is still in its place");
        }
        Ok(deleted)
    }

    fn serve_again(&self, name: &str) -> Result<(), ApiError> {
        let _claim = self.claim_for_request(name)?;
        // The registry starts and stops its streams itself. Whoever had the claim may have declared this one.
        if self.is_managed(name) {
            return Ok(());
        }
        let Some(record) = self.record(name).map_err(|error| failed(&error))? else {
            self.release(name);
            return Ok(());
        };
        // A deletion that was refused has left it in service. What fails is told by the caller.
        if self.find(name).is_none() {
            self.start_recorded(record).map_err(|error| ApiError::unavailable(error.to_string()))?;
        }
        self.unfinished().remove(name);
        Ok(())
    }

    fn find_unreplayed(&self, stream: u32, filter: Arc<Predicate>, most: usize) -> Result<Vec<i64>, ApiError> {
        self.lake().find_unreplayed(stream, filter, most).map_err(|error| match error {
            streamcast_lake::mover::MoverError::Unknown(_) => ApiError::out_of_service(),
            error => unkept(&error),
        })
    }

    fn published(&self, stream: u32, end: i64, until: Instant) -> Option<BoxFuture<'static, Result<(), ApiError>>> {
        let published = self.lake().published(stream, end, until)?;
        let told = published.map_err(|error| {
            ApiError::unavailable(format!(
                "the entries are stored on this machine and not in the published table yet; insert them again with the same \
                 idempotency key to learn when they are: {error}"
            ))
        });
        Some(told.boxed())
    }

    fn purge_soon(&self, stream: u32) {
        self.lake().purge_soon(stream);
    }

    fn purged_through(&self, stream: u32) -> Option<i64> {
        self.lake().purged_through(stream)
    }

    fn retention(&self, stream: &ServedStream) -> Result<Retention, ApiError> {
        let documents = self.lake().grounds().documents(&stream.name);
        let current = self.lake().block_on(documents.current()).map_err(|error| unkept(&error))?;
        let missing = || ApiError::unavailable(format!("the documents of the stream {:?} are missing", stream.name));
        let document = current.ok_or_else(missing)?.document;
        let first = document.sealed_logs.first().map_or(document.live_log.start_offset, |log| log.start_offset);
        Ok(Retention {
            max_age_us: document.retention,
            first_offset: first,
            pending: document.pending.map(|pending| (pending.floor, pending.at)),
        })
    }

    fn check_unguarded(&self, name: &str) -> Result<(), ApiError> {
        if self.config().guards(name) {
            let message = format!("the whole history of {name:?} is guarded by the broker's configuration");
            return Err(ApiError::new(409, "history_is_guarded", message));
        }
        Ok(())
    }

    fn retain(&self, stream: &ServedStream, max_age_us: Option<i64>) -> Result<(), ApiError> {
        if max_age_us.is_some() {
            self.check_unguarded(&stream.name)?;
        }
        let _claim = self.claim_of(stream)?;
        self.lake().check_copy(&stream.name).map_err(|error| ApiError::unavailable(error.to_string()))?;
        let documents = self.lake().grounds().documents(&stream.name);
        let outcome = self.lake().block_on(life::retain(&documents, &stream.name, max_age_us));
        match stream.journal_id {
            Some(journal_id) if outcome.is_ok() => self.lake().retain_soon(journal_id),
            Some(journal_id) => self.lake().documents_may_differ(journal_id),
            None => {}
        }
        outcome.map_err(|error| {
            tracing::error!(%error, "a retention cannot be set");
            ApiError::unavailable(format!(
                "{error}; the retention may be in effect all the same: ask for it, or set it again"
            ))
        })
    }

    fn clear(&self, deleted: &Deleted) -> Result<(), ApiError> {
        let claim = self.claim_for_request(&deleted.name)?;
        let (deletions, is_recorded) = self.holders_of(&deleted.name).map_err(|error| failed(&error))?;
        remains::move_away(self.root(), &deletions, is_recorded).map_err(|error| failed(&error))?;
        drop(claim);
        let trash = remains::trash(self.root(), deleted);
        let gone = Gone { stream: &deleted.name, stream_id: &deleted.stream_id, home: &trash, root: self.root() };
        let published = self.lake().block_on(delete_published(self.lake().store(), &gone));
        published.map_err(|error| ApiError::unavailable(error.to_string()))?;
        remains::remove(&trash, &deleted.name)
            .map_err(|source| LakeError::Io { action: "delete", path: trash.clone(), source })
            .map_err(|error| ApiError::unavailable(error.to_string()))?;
        // The catalog has the least and the greatest values of every file. It comes last: on a full disk it needs the room of the files.
        let claim = self.claim_for_request(&deleted.name)?;
        if self.record(&deleted.name).map_err(|error| failed(&error))?.is_none() {
            remains::forget_files(self.lake().catalog(), deleted).map_err(|error| failed(&error))?;
        }
        drop(claim);
        let is_wiped = self.lake().catalog().empty_log().map_err(|error| ApiError::unavailable(error.to_string()))?;
        if is_wiped { Ok(()) } else { Err(ApiError::unavailable("another process reads lake.db")) }
    }
}

impl Streams {
    /// Takes a recorded stream into service as a start would have, for whoever has the claim.
    fn start_recorded(&self, record: StreamRecord) -> Result<Arc<ServedStream>, BrokerError> {
        let record = succession::caught_up(self, record)?;
        let Some(configured) = self.config().streams.iter().find(|declared| declared.name == record.name) else {
            return self.start_claimed(&build::as_recorded(record)?, None);
        };
        let declared = completed(configured, Some(&record))?;
        self.choose_exactly_once(&record, declared.exactly_once == Some(true))?;
        self.start_claimed(&declared, None)
    }

    fn claim_for_request(&self, name: &str) -> Result<Claim<'_>, ApiError> {
        let busy = || ApiError::unavailable(format!("another change of the stream {name:?} is under way; try again"));
        self.claim_within(name, CLAIM_PATIENCE).ok_or_else(busy)
    }

    /// The claim of a stream's name, unless somebody else was faster: the name may be another stream's by now.
    fn claim_of(&self, stream: &ServedStream) -> Result<Claim<'_>, ApiError> {
        let claim = self.claim_for_request(&stream.name)?;
        let is_it = self.find(&stream.name).is_some_and(|served| std::ptr::eq(Arc::as_ptr(&served), stream));
        if is_it {
            return Ok(claim);
        }
        // It may only have been stopped, or its deletion have failed.
        let record = self.record(&stream.name).map_err(|error| failed(&error))?;
        let is_recorded = record.is_some_and(|record| stream.stream_id.as_ref() == Some(&record.stream_id));
        Err(if is_recorded { ApiError::out_of_service() } else { ApiError::no_stream(&stream.name) })
    }
}

fn failed(error: &BrokerError) -> ApiError {
    // HTTP and its background work outlast the writer at every stop. One that has ended by itself is told of elsewhere.
    if matches!(error, BrokerError::WriterGone) {
        return ApiError::unavailable("the broker stops");
    }
    tracing::error!(%error, "a stream cannot be created or deleted");
    ApiError::unavailable(error.to_string())
}

fn unkept(error: &dyn std::error::Error) -> ApiError {
    tracing::error!(%error, "what is kept of a stream cannot be read or written");
    ApiError::unavailable(error.to_string())
}
