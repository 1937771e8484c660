//! Creating streams, changing their validators, deleting them.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use serde_json::Value;
use streamcast_journal::Deleted;
use streamcast_sys::telemetry::now_us;
use tokio::sync::oneshot;

use super::directory::{Created, FirstValidator};
use super::error::ApiError;
use super::name;
use super::service::{Check, Service, Stream};
use super::validator::Validator;

/// How long a step of background work that failed is left alone.
pub(super) const TRY_AGAIN: Duration = Duration::from_secs(30);

/// How long the answer to a deletion that failed waits for the stream to be back.
const SERVED_AGAIN: Duration = Duration::from_secs(5);

impl Service {
    /// Creates a stream and serves it.
    ///
    /// # Errors
    /// 400 for a name or validator that is none, 409 if the name is taken, 422 if the schema is none.
    pub async fn create(
        self: &Arc<Self>,
        name: &str,
        validator: Option<String>,
        schema: Option<Value>,
    ) -> Result<Arc<Stream>, ApiError> {
        if !name::is_name(name) {
            return Err(ApiError::new(
                400,
                "invalid_name",
                "a name begins with a letter or digit and goes on with letters, digits, _, . and -, 128 in all; str_ and 32 \
                 digits of base 16 would be an id",
            ));
        }
        if let Some(source) = validator.clone() {
            self.compile(source).await?;
        }
        let (service, owned) = (Arc::clone(self), name.to_owned());
        Self::to_the_end(async move {
            let directory = service.directory();
            let validator = validator.map(|source| {
                let (service, known) = (Arc::clone(&service), source.clone());
                let recorded = move |id| {
                    let mut recorded = service.recorded.lock().unwrap_or_else(PoisonError::into_inner);
                    recorded.validators.insert(id, (1, Some(known)));
                };
                FirstValidator { source, recorded: Box::new(recorded) }
            });
            let name = owned.clone();
            let create = move || directory.create(&owned, schema.as_ref(), validator);
            let served = match service.changing.run(create).await? {
                Created::Served(served) => served,
                Created::Half(error) => {
                    tokio::spawn(async move {
                        // Until then it is left to whoever repeats the call.
                        tokio::time::sleep(TRY_AGAIN).await;
                        service.serve_again(name).await;
                    });
                    return Err(error);
                }
            };
            // Not by its name: it may have been deleted at once.
            let stream = service.stream(&served)?;
            if service.gone(&stream.id).is_some() {
                service.forget(&stream);
            }
            Ok(stream)
        })
        .await
    }

    /// Gives a stream another validator, or none. Returns what was recorded, which somebody else may have changed again.
    ///
    /// # Errors
    /// 400 for one that does not compile.
    pub async fn set_validator(
        self: &Arc<Self>,
        stream: &Arc<Stream>,
        source: Option<String>,
    ) -> Result<Arc<Check>, ApiError> {
        let validator = match source.clone() {
            Some(source) => Some(self.compile(source).await?),
            None => None,
        };
        let (service, stream) = (Arc::clone(self), Arc::clone(stream));
        Self::to_the_end(async move { service.record_validator(&stream, source, validator).await }).await
    }

    async fn record_validator(
        &self,
        stream: &Stream,
        source: Option<String>,
        validator: Option<Validator>,
    ) -> Result<Arc<Check>, ApiError> {
        self.still_served(stream)?;
        let (id, recorded) = (stream.journal_id, source.clone());
        // It waits for no turn, in which a deletion could pass it.
        let version = self.errand(move |office| office.set_validator(id, recorded.as_deref())).await?;
        let check = Arc::new(Check::new(version, source, validator));
        stream.set_check(&check);
        Ok(check)
    }

    /// The parser of expressions recurses, so it runs where there is a stack for it.
    async fn compile(&self, source: String) -> Result<Validator, ApiError> {
        self.compiling.run(move || Validator::accept(&source)).await
    }

    /// Deletes a stream: out of service at once, its storage later.
    ///
    /// # Errors
    /// 409 if others decide about the stream, 410 if somebody else has deleted it.
    pub async fn delete(self: &Arc<Self>, stream: &Arc<Stream>) -> Result<(), ApiError> {
        let (done, recorded) = oneshot::channel();
        let deletion = Self::to_the_end(Arc::clone(self).carry_out_deletion(Arc::clone(stream), done));
        tokio::select! {
            // The rest is nobody's to wait for.
            Ok(()) = recorded => Ok(()),
            ended = deletion => ended,
        }
    }

    async fn carry_out_deletion(
        self: Arc<Self>,
        stream: Arc<Stream>,
        done: oneshot::Sender<()>,
    ) -> Result<(), ApiError> {
        let (service, known) = (Arc::clone(&self), Arc::clone(&stream));
        let recorded = move |deleted: &Deleted| {
            service.recorded.lock().unwrap_or_else(PoisonError::into_inner).deleted.push(deleted.clone());
            service.forget(&known);
            // Only now: whoever is woken is told that it is deleted.
            service.end_reads(&known);
            // Whoever asked may have gone.
            let _ = done.send(());
        };
        let (directory, served) = (self.directory(), Arc::clone(&stream.served));
        match self.deleting.run(move || directory.delete(&served, Box::new(recorded))).await {
            Ok(deleted) => {
                tokio::spawn(self.clear(deleted));
                Ok(())
            }
            Err(error) => {
                if self.still_served(&stream).is_err() {
                    // It went out of service and no further.
                    self.end_reads(&stream);
                }
                // Whoever asks again finds it, unless the disk still refuses.
                let again = tokio::spawn(Arc::clone(&self).serve_again(stream.served.name.clone()));
                let _ = tokio::time::timeout(SERVED_AGAIN, again).await;
                Err(self.gone(&stream.id).unwrap_or(error))
            }
        }
    }

    /// Wakes who waits for rows of a stream that is out of service.
    fn end_reads(&self, stream: &Stream) {
        stream.served.is_over.store(true, SeqCst);
        self.answers.wake(stream.journal_id);
    }

    /// Takes a recorded stream into service that a failed creation or deletion, or a start without room, has left out of it.
    async fn serve_again(self: Arc<Self>, name: String) {
        let _vital = self.telemetry.vitals.of("the task that serves a stream again");
        loop {
            let (directory, owned) = (self.directory(), name.clone());
            let outcome = self.changing.run(move || directory.serve_again(&owned)).await;
            self.note_served(&name, outcome.is_ok());
            let Err(error) = outcome else { return };
            tracing::warn!(%error, stream = name, "a recorded stream cannot be served yet");
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    fn note_served(&self, name: &str, is_served: bool) {
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        recorded.unserved.retain(|other| other != name);
        if !is_served {
            recorded.unserved.push(name.to_owned());
        }
    }

    /// How many recorded streams could not be taken into service when that was last tried.
    #[must_use]
    pub fn unserved(&self) -> usize {
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner).unserved.len()
    }

    /// Goes on with what an earlier process has left to do. To be called once, where requests are served.
    pub fn resume(self: &Arc<Self>) {
        let (unpurged, unserved, deleted) = {
            let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
            let unfinished = recorded.deleted.iter().filter(|deleted| deleted.purged_us.is_none()).cloned();
            let unfinished: Vec<Deleted> = unfinished.collect();
            (std::mem::take(&mut recorded.unpurged), recorded.unserved.clone(), unfinished)
        };
        for deleted in deleted {
            tokio::spawn(Arc::clone(self).clear(deleted));
        }
        for name in unserved {
            tokio::spawn(Arc::clone(self).serve_again(name));
        }
        for stream in unpurged {
            self.purge(stream);
        }
    }

    /// Takes the storage of a deleted stream away, until it is gone.
    async fn clear(self: Arc<Self>, deleted: Deleted) {
        let _vital = self.telemetry.vitals.of("the task that clears a deleted stream");
        while let Err(error) = self.try_clear(&deleted).await {
            tracing::warn!(%error, stream = deleted.name, "a deleted stream cannot be cleared yet");
            tokio::time::sleep(TRY_AGAIN).await;
        }
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        for known in recorded.deleted.iter_mut().filter(|known| known.stream_id == deleted.stream_id) {
            known.purged_us = Some(now_us());
        }
    }

    async fn try_clear(&self, deleted: &Deleted) -> Result<(), ApiError> {
        let stream = deleted.stream;
        let purged = loop {
            match self.writing_errand(move |office| office.purge_deleted(stream)).await {
                // Others have their turn.
                Ok(true) => tokio::task::yield_now().await,
                ended => break ended,
            }
        };
        // Whatever the journal has said: on a full disk it needs the room of the files.
        let (directory, owned) = (self.directory(), deleted.clone());
        self.clearing.run(move || directory.clear(&owned)).await?;
        purged?;
        self.scrub_away().await?;
        let stream_id = deleted.stream_id.clone();
        self.writing_errand(move |office| office.note_deleted(&stream_id, now_us())).await
    }
}
