//! Rows whose sender waits until they are in the published table: they outlast this machine then.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::error::MoverError;
use super::shared::Shared;
use super::stream::Moved;
use super::{holes, publish, seal};
use crate::boxed::boxed;

/// How long after a failure anybody tries again.
const TRY_AGAIN: Duration = Duration::from_millis(500);

/// Waits until the rows of a stream below `end`, which are in the journal, are in its table, `until` at the latest. Everybody who
/// comes while files are on their way is served by the next turn.
pub(super) async fn through(
    shared: Arc<Shared>,
    stream: Arc<Moved>,
    end: i64,
    until: Instant,
) -> Result<(), MoverError> {
    let mut why = None;
    loop {
        let late = || MoverError::Late { stream: stream.name.clone() };
        let Ok(turn) = timeout_at(until, Arc::clone(&stream.acknowledging).lock_owned()).await else {
            return Err(why.unwrap_or_else(late));
        };
        // Without its documents nobody could restore it.
        if stream.view(&shared.catalog)?.published_end >= end && !stream.documents_due.is_due() {
            return Ok(());
        }
        match timeout_at(until, begin(&shared, &stream, end, turn)).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(error))) => why = Some(error),
            // It ended by a panic, or with the work on the stream.
            Ok(Err(_)) => {
                why = Some(late());
                if !stream.stopped.load(SeqCst) {
                    sleep(TRY_AGAIN).await;
                }
            }
            Err(_) => return Err(why.unwrap_or_else(late)),
        }
        if stream.stopped.load(SeqCst) {
            return Err(why.unwrap_or_else(late));
        }
    }
}

/// Has it done as work on the stream, which goes on to its end even if nobody waits any more.
fn begin(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    end: i64,
    turn: OwnedMutexGuard<()>,
) -> oneshot::Receiver<Result<(), MoverError>> {
    let (tell, told) = oneshot::channel();
    let mut acknowledger = stream.acknowledger.lock().unwrap_or_else(PoisonError::into_inner);
    // Whoever ends the work on a stream says so first, and then takes what is here.
    if !stream.stopped.load(SeqCst) {
        let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
        *acknowledger = Some(tokio::spawn(async move {
            let outcome = boxed(pass(&shared, &stream, end)).await;
            let failed = outcome.is_err();
            // Whoever has gone does not want to know.
            let _ = tell.send(outcome);
            if failed {
                sleep(TRY_AGAIN).await;
            }
            drop(turn);
        }));
    }
    told
}

/// Seals and publishes the rows below `end` and all others that there are now, and makes sure that the stream can be restored from
/// there. Rows that come meanwhile are for the next pass: beside a fast publisher this one would never end.
async fn pass(shared: &Arc<Shared>, stream: &Arc<Moved>, end: i64) -> Result<(), MoverError> {
    holes::complete_documents(shared, stream).await?;
    seal::seal_all(shared, stream, end.max(stream.counters.end_offset.load(SeqCst)), true).await?;
    publish::publish(shared, stream).await?;
    // A table that was gone has been made again, and then they are as well.
    holes::complete_documents(shared, stream).await
}
