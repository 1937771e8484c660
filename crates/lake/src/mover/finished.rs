//! Logs that are over, as far as purging needs them: their files come into the catalog if they are not there, and what
//! the manifest says of them follows the files.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_proto::schema::Schema;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::disk::may_exist;
use streamcast_sys::telemetry::{StreamCounters, now_us};
use streamcast_table::table::Table;

use super::error::MoverError;
use super::shared::Shared;
use super::stream::{LakeStream, Moved};
use crate::catalog::{NewFile, Tier};
use crate::documents::{Document, Documents, SealedLog, local_path};
use crate::life;

/// What there is of a stream besides its current log.
#[derive(Default)]
pub(super) struct Finished {
    /// The logs that are over and may have files with rows that erasures took.
    pub logs: Vec<Arc<Moved>>,
    /// Whether the stream's last log is over as well.
    pub is_retired: bool,
    /// Whether retention has dropped logs or files that are still there.
    pub has_dropped: bool,
    /// The offset below which retention is deleting files, if it is.
    pub cut_below: Option<i64>,
    /// Why not all logs are known, if the document stands in for one that is away, or files have outlasted their table.
    pub untold: Option<MoverError>,
}

/// What is over of a stream, but for logs that are purged of what erasures up to `newest` took.
pub(super) async fn find(shared: &Arc<Shared>, stream: &Arc<Moved>, newest: i64) -> Result<Finished, MoverError> {
    let documents = Documents::new(&shared.root, &stream.name, None);
    let mut current = documents.current().await.map_err(MoverError::documents)?;
    let mut _rewriting = None;
    // Whoever holds it may be waiting for a bucket, which an erasure needs for nothing else where no log is over.
    if current.as_ref().is_some_and(|current| !current.document.sealed_logs.is_empty()) {
        // One at a time: whoever finds files that the catalog does not have adds them.
        _rewriting = Some(stream.rewriting.lock().await);
        // Retention may have dropped logs meanwhile.
        current = documents.current().await.map_err(MoverError::documents)?;
    }
    let Some(document) = current.map(|current| current.document) else {
        // The first log has the name of its stream.
        if stream.log_name == stream.name {
            return Ok(Finished::default());
        }
        return Err(MoverError::documents("they are gone, and nothing else tells of its earlier logs; put them back"));
    };
    let (mut logs, mut outlasted) = (Vec::new(), None);
    for log in &document.sealed_logs {
        if !is_purged(shared, &stream.name, &log.name, newest)? {
            match finished(shared, stream, log).await {
                // It keeps no erased rows in other logs.
                Err(error @ MoverError::Outlasted { .. }) => outlasted = Some(error),
                found => logs.push(found?),
            }
        }
    }
    let untold = untold(shared, stream, &document).or(outlasted);
    // Files that are being deleted leave the catalog before they leave the table.
    let cut_below = document.pending.as_ref().filter(|pending| pending.is_due(now_us())).map(|pending| pending.floor);
    let has_dropped = document.pending.is_some_and(|pending| !pending.dropped.is_empty()) || cut_below.is_some();
    Ok(Finished { logs, is_retired: document.retirement.is_some(), has_dropped, cut_below, untold })
}

/// Tells of a log with files that the catalog has and the document lacks, unless its table was deleted.
fn untold(shared: &Shared, stream: &Moved, document: &Document) -> Option<MoverError> {
    let log = shared.catalog.logs_of(&stream.name, &stream.stream_id).find(|log| {
        !log.files.is_empty()
            && document.tables().all(|(_, name)| name != log.name)
            && local_path(&log.location).is_none_or(|table| may_exist(&table))
    })?;
    let (name, table) = (&log.name, &log.location);
    Some(MoverError::documents(format!(
        "they do not tell of its log {name:?}; put the earlier ones back. Only if they are lost, delete {table}"
    )))
}

fn is_purged(shared: &Shared, stream: &str, log: &str, newest: i64) -> Result<bool, MoverError> {
    let Ok(known) = shared.catalog.find(stream, log) else { return Ok(false) };
    let rewritten = shared.catalog.rewritten_through(known.id)?.is_some_and(|through| through >= newest);
    Ok(rewritten && shared.catalog.first_condemned(known.id)?.is_none())
}

/// A log that is over as one whose files can be changed. The caller holds `rewriting` of the stream.
pub(super) async fn finished(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    log: &SealedLog,
) -> Result<Arc<Moved>, MoverError> {
    let published = log.published.as_deref().unwrap_or_default();
    let table = Table::open_own(&shared.store, &log.table(), stream.owner.as_ref()).await?;
    let files = match table {
        Some(mut table) => table.files().await?,
        None if shared.catalog.find(&stream.name, &log.name).is_ok_and(|known| !known.files.is_empty()) => Vec::new(),
        // After a restore only the table tells of them, and a filter would pass them over.
        None => match super::purge::data_files(shared, &log.table()).await?.pop() {
            Some(uri) => return Err(MoverError::Outlasted { location: log.table(), uri }),
            None => Vec::new(),
        },
    };
    // Retention may have cut off the first rows of a file that the others keep in the table.
    let start_offset = files.first().map_or(log.start_offset, |file| file.start.min(log.start_offset));
    let schema = Schema::compile(&log.schema, true).map_err(MoverError::documents)?;
    let record = StreamRecord {
        id: stream.id,
        name: stream.name.clone(),
        stream_id: stream.stream_id.clone(),
        log: log.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: log.sort_by.clone().unwrap_or_default(),
        exactly_once: false,
        first_offset: log.start_offset,
        floor: None,
        end_offset: log.end_offset,
        created_us: 0,
    };
    let moved = Arc::new(Moved::new(
        shared,
        &LakeStream {
            record: &record,
            schema: &schema,
            published,
            start_offset,
            replay_published: false,
            settings: stream.settings.clone(),
            counters: Arc::new(StreamCounters::new(&stream.name, true, Some(log.end_offset))),
        },
    )?);
    // It takes no rows, and the table of the last log tells of an older copy.
    moved.note_compared();
    moved.stopped.store(stream.stopped.load(Relaxed), Relaxed);
    let known = moved.view(&shared.catalog)?;
    let files = files.into_iter().filter(|file| file.start >= known.sealed_end);
    let new: Vec<NewFile> =
        files.map(|file| NewFile { file, path: None, tier: Tier::Ingested, local: false, published: true }).collect();
    if !new.is_empty() {
        shared.catalog.append(moved.log, &new)?;
    }
    Ok(moved)
}

/// The table of a log that is over is going to have fewer rows than its manifest says, and readers would take it for
/// short.
pub(super) async fn before(shared: &Arc<Shared>, log: &Moved) -> Result<(), MoverError> {
    life::forget_count(shared.grounds(), &log.name, &log.log_name).await.map_err(MoverError::documents)
}

/// The manifest says of a log that is over what its files say now.
pub(super) async fn after(shared: &Arc<Shared>, log: &Moved) -> Result<(), MoverError> {
    life::count_anew(shared.grounds(), &log.name, &log.log_name).await.map_err(MoverError::documents)
}
