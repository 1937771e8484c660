//! Runs validators on the WebSocket publish frames that the journal writer holds for them.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use streamcast_journal::{FrameRefusal, FrameValidationRequest, FrameValidationResult, WriterJob};

use crate::DurableStream;
use crate::entries::error::RequestError;
use crate::entries::limits::VALIDATION_TIMEOUT;
use crate::entries::service::StreamService;
use crate::entries::validator::CelValidator;

/// Time after which no further frame of a request is started, so that the checked frames are committed and other
/// streams get the thread.
const TIME_SLICE: Duration = Duration::from_millis(50);

impl StreamService {
    /// Answers the writer's validation requests, forever. Spawn this once on the HTTP runtime.
    pub async fn validate_frames(self: Arc<Self>) {
        let _vital = self.process.panic_monitor.guard("the frame validation task");
        let Some(mut requests) = self.waiters.take_validation_requests() else { return };
        while let Some(request) = requests.recv().await {
            tokio::spawn(Arc::clone(&self).answer_validation(request));
        }
    }

    async fn answer_validation(self: Arc<Self>, request: FrameValidationRequest) {
        let (stream, version, frames) = (request.stream, request.validator.version, request.frames.len());
        // The writer holds the stream's frames until it gets an answer, so even a panic must produce one.
        let checked = Self::run_detached(Arc::clone(&self).check_frames(request)).await;
        let (version, verdicts) =
            checked.unwrap_or_else(|error| (version, vec![Some(FrameRefusal::Unavailable(error.message)); frames]));
        // Sending fails only after the writer has stopped and dropped the frames.
        let _ = self.jobs.send(WriterJob::Validated(FrameValidationResult { stream, version, verdicts }));
    }

    /// Returns the version of the validator that was evaluated, which may be newer than requested, and its verdicts.
    async fn check_frames(
        self: Arc<Self>,
        request: FrameValidationRequest,
    ) -> Result<(u64, Vec<Option<FrameRefusal>>), RequestError> {
        let catalog = self.manager.table();
        let served = catalog.find_by_journal_id(request.stream).filter(|served| !served.is_stopped.load(SeqCst));
        let stream = self.stream(served.ok_or_else(RequestError::not_served)?)?;
        let current = stream.sync_validator(&request.validator);
        let Some(validator) = self.validator(&stream, &current).await? else {
            return Ok((current.version, vec![None; request.frames.len()]));
        };
        if validator.can_run_inline(request.rows.body.len()) {
            return Ok((current.version, verdicts(&validator, &stream, &request)));
        }
        let permit = Arc::clone(&self.validation_slots).acquire_owned().await;
        self.run_blocking(move || {
            let _permit = permit;
            Ok((current.version, verdicts(&validator, &stream, &request)))
        })
        .await
    }
}

/// Checks the frames of `request` in order for one [`TIME_SLICE`], and always the first.
fn verdicts(
    validator: &CelValidator,
    stream: &DurableStream,
    request: &FrameValidationRequest,
) -> Vec<Option<FrameRefusal>> {
    let (started, mut verdicts) = (Instant::now(), Vec::new());
    for frame in &request.frames {
        let rows = frame.clone().map(|index| request.rows.row(index));
        verdicts.push(validator.check_frame(rows, stream.served.schema.as_ref(), Instant::now() + VALIDATION_TIMEOUT));
        if started.elapsed() > TIME_SLICE {
            break;
        }
    }
    verdicts
}
