//! What finished logs leave behind: states of their tables that nobody reads any more, and what crashes have left. When
//! nothing of it is left the table says so, and from then on only its metadata is looked at, once a start.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_sys::steps::step;
use streamcast_table::table::Table;

use super::clean::{SAFETY_AGE, empty_trash, expire, sweep, sweep_here, with_missed_rows};
use super::error::MoverError;
use super::finished::finished;
use super::purge::forget_emptied;
use super::repair::{Asks, repair};
use super::shared::Shared;
use super::stream::Moved;
use crate::documents::{Documents, SealedLog};

/// Deletes what the finished logs of a stream do not need any more, the last one of a retired stream included. What fails is
/// tried again at the next such look.
pub(super) async fn clear(shared: &Arc<Shared>, stream: &Arc<Moved>) {
    if let Err(error) = clear_all(shared, stream, SAFETY_AGE).await {
        tracing::warn!(stream = stream.name, %error, "files of finished logs are not deleted yet");
    }
}

/// Files younger than `min_age` may be in the making, so a log is done with only when its table has not changed for so long.
pub(super) async fn clear_all(shared: &Arc<Shared>, stream: &Arc<Moved>, min_age: Duration) -> Result<(), MoverError> {
    // Their parts and copies, too: where no rows move nobody else does that.
    empty_trash(shared).await?;
    let current = Documents::new(&shared.root, &stream.name, None).current().await.map_err(MoverError::documents)?;
    let Some(document) = current.map(|current| current.document) else { return Ok(()) };
    let last = document.retirement.is_some().then_some((&stream.log_name, None));
    let mut failed = None;
    for (name, log) in document.sealed_logs.iter().map(|log| (&log.name, Some(log))).chain(last) {
        if stream.stopped.load(Relaxed) {
            break;
        }
        if stream.cleared().contains(name) {
            continue;
        }
        match clear_log(shared, stream, log, min_age).await {
            Ok(true) => drop(stream.cleared().insert(name.clone())),
            Ok(false) => {}
            // The others are most likely in the same store.
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Deletes what one log does not need any more, the current one without `sealed`. Returns whether this process is done with it.
async fn clear_log(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    sealed: Option<&SealedLog>,
    min_age: Duration,
) -> Result<bool, MoverError> {
    // Retention, which cuts tables of finished logs, holds it as well.
    let _rewriting = stream.rewriting.lock().await;
    let location = sealed.map_or_else(|| stream.location.clone(), SealedLog::table);
    let Some(mut table) = Table::open_own(&shared.store, &location, stream.owner.as_ref()).await? else {
        return Ok(true);
    };
    if table.is_cleared() {
        return Ok(true);
    }
    // What was superseded before the last change can go once that is long enough ago: all at once, and not bit by bit.
    let unchanged = table.unchanged_for().await?;
    let retention = stream.settings.snapshot_retention;
    let is_last = unchanged > retention.max(min_age);
    if !is_last && (unchanged <= retention || table.snapshot_count() <= 1) && !table.is_dated_ahead().await? {
        return Ok(false);
    }
    let log = match sealed {
        Some(sealed) => finished(shared, stream, sealed).await?,
        None => Arc::clone(stream),
    };
    // A purge that was cut off: a file that the catalog still names would outlast the last state that tells of it.
    if !repair(shared, &log, Asks::Table).await? {
        return Ok(false);
    }
    forget_emptied(shared, &log).await?;
    if !expire(shared, &log).await? {
        return Ok(false);
    }
    if is_last {
        sweep_here(shared, &log, min_age, false).await?;
        while sweep(shared, &log, false).await?.more {}
        // Removing a tag makes no new snapshot, so the mark would hold. It takes a stop, and the next start looks again.
        // Nor does the return of a missing file make one, after which those that were kept for it can go.
        if table.is_held_back()? || !with_missed_rows(shared, &log).await?.is_empty() {
            return Ok(true);
        }
        step("remains: nothing of a finished log is left");
        table.set_cleared(stream.owner.as_ref()).await?;
    }
    Ok(is_last)
}
