//! Making sure, before a stream is served, that its documents are there, complete and those of this stream.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use streamcast_proto::schema::json;
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::disk;
use streamcast_sys::runtime::block_on;
use streamcast_table::store::{StoreError, local_uri};

use super::claim::check_claim;
use super::commit::{Change, Current, Documents, Order};
use super::files::at_home;
use super::home::{any_file, in_the_way};
use super::model::{Document, LiveLog, system_schema};
use super::place::{TABLE_HINT, check_neighbours, chosen_prefix, has_table, lies_in_anothers_log, take_along_if_sure};
use super::remote::Objects;
use super::uri::local_path;
use crate::boxed::boxed;
use crate::error::LakeError;

/// How long the bucket of a stream that the data root knows nothing of may take to answer all that is asked.
const BUCKET_PATIENCE: Duration = Duration::from_secs(20);

/// The directories of a table, in which everything counts as its own.
pub const TABLE_PARTS: [&str; 2] = ["data", "metadata"];

/// What is known of a stream besides its record in the journal.
#[derive(Debug, Clone, Default)]
pub struct Declared<'a> {
    /// The URI below which its tables are to be, without the stream's name: `file:///prefix` or
    /// `s3://bucket/prefix`. Counts when the stream is created, and is compared afterwards.
    pub published: Option<&'a str>,
    /// Where the catalog has the table of its log. It counts if the documents are lost and no place is declared.
    pub table: Option<String>,
    /// The stamp of its first row, in microseconds, if there is one.
    pub first_ts_us: Option<i64>,
    /// Whether its directory is missing from the data root, with files whose rows are nowhere else.
    pub misses_files: bool,
    /// The way to a bucket, if tables are in one.
    pub bucket: Option<Arc<dyn Objects>>,
}

/// Makes sure that the documents of a stream below `root` (an absolute path) are there and complete: writes them if
/// the stream is new, takes the copy beside its tables if the data root has none, and repairs what a crash left behind.
/// Returns what they say. The bucket of a stream that the data root has documents of is not asked: its copy follows when the
/// stream is served ([`Documents::complete_current`]).
///
/// # Errors
/// When a place cannot be read or written, the root cannot be named in a document, documents of another stream are
/// in the way, the tables are declared to be elsewhere, or the directory of a stream that is not new is empty or missing.
pub fn ensure(root: &Path, stream: &StreamRecord, declared: &Declared<'_>) -> Result<Document, LakeError> {
    ensure_within(root, stream, declared, BUCKET_PATIENCE)
}

fn ensure_within(
    root: &Path,
    stream: &StreamRecord,
    declared: &Declared<'_>,
    patience: Duration,
) -> Result<Document, LakeError> {
    let home = Documents::read_home(root, &stream.name)?;
    let known = declared.table.as_deref().filter(|_| home.is_none()).and_then(|table| chosen_prefix(table, stream));
    let declared = Declared { published: declared.published.or(known), ..declared.clone() };
    let work = ensure_there(root, stream, &declared);
    // The catalog learns of a log only when that has documents.
    let had_documents = stream.end_offset > stream.first_offset || declared.table.is_some();
    if declared.misses_files || had_documents && disk::is_empty_directory(&root.join(&stream.name)) {
        return Err(LakeError::Empty { stream: stream.name.clone(), path: root.join(&stream.name) });
    }
    match declared.published.filter(|prefix| home.is_none() && is_in_bucket(prefix)) {
        Some(prefix) => wait(root, &below(prefix, &stream.name), patience, work),
        None => at_home(work).map_err(|source| LakeError::Io {
            action: "wait for the documents below",
            path: root.to_owned(),
            source,
        })?,
    }
}

/// Does what waits for the bucket with the documents below `prefix`, on a thread that may.
fn wait<T: Send>(
    root: &Path,
    prefix: &str,
    patience: Duration,
    work: impl Future<Output = Result<T, LakeError>> + Send,
) -> Result<T, LakeError> {
    let failed = |source| LakeError::Io { action: "start a thread for", path: root.to_owned(), source };
    let unreached = |why| StoreError::Unavailable { action: "reach", uri: prefix.to_owned(), why };
    let silent = || {
        unreached(format!(
            "there was no answer within {} s, and without one nobody knows whether the stream is new",
            patience.as_secs()
        ))
    };
    let wait = || block_on(async { tokio::time::timeout(patience, boxed(work)).await });
    let outcome = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, wait).map_err(failed)?;
        Ok::<_, LakeError>(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    outcome.map_err(|error| unreached(error.to_string()))?.unwrap_or_else(|_| Err(silent().into()))
}

/// The same, for those who can wait for a bucket.
async fn ensure_there(root: &Path, stream: &StreamRecord, declared: &Declared<'_>) -> Result<Document, LakeError> {
    let documents = Documents::new(root, &stream.name, declared.bucket.clone());
    let mut found = documents.current().await?;
    if found.is_none()
        && let Some(prefix) = declared.published
    {
        let live = live_log(stream, below(prefix, &stream.name), None)?;
        found = documents.copy_of(&Document::new(&stream.name, &stream.stream_id, live)).await?;
        if let Some(there) = &found {
            check_own_copy(root, there, stream)?;
            let manifest = documents.same_manifest(there).await?;
            found = Some(documents.commit(there.document.clone(), manifest, None, Order::HomeFirst).await?);
        }
    }
    let Some(found) = found else {
        let mut document = first_document(root, stream, declared)?;
        if stream.end_offset == stream.first_offset {
            check_no_table(&stream.name, document.live_log.published.as_deref().unwrap_or_default())?;
            if let Some(published) = declared.published {
                check_bucket_unused(&documents, &stream.name, published).await?;
            }
        } else if let Some(directory) = document.chosen_directory()
            && declared.table == Some(document.live_log.table())
            && !directory.starts_with(root)
            && disk::is_missing_or_empty(&directory)
        {
            // Its disk has the copy, and its return would hide what is sealed in a directory that is made now.
            return Err(StoreError::Away { directory }.into());
        } else {
            tracing::warn!(
                stream = stream.name,
                "the stream has rows and no document. The new one knows of no retention, retirement or earlier log, and nothing is \
                 erased from such a log: stop the broker and put the documents back if there were any"
            );
        }
        if let Some(directory) = document.chosen_directory() {
            directory.parent().map_or(Ok(()), |prefix| check_neighbours(root, prefix))?;
            make_for_tables(&directory)?;
            documents.claim_directory(&document).await?;
            document.has_directory = true;
        }
        return Ok(documents.commit(document, Change::Clear, None, Order::HomeFirst).await?.document);
    };
    check_same(&found, stream)?;
    let mut document = found.document.clone();
    fill(&mut document, root, stream, declared)?;
    check_published(&document, declared.published)?;
    // For streams that are older than claims. Of a disk that is away, or a table that was taken over, publishing tells.
    if let Err(error) = documents.claim_directory(&document).await {
        if matches!(error, LakeError::Damaged { .. }) {
            tracing::warn!(stream = stream.name, %error, "the documents have no copy beside the tables until the claim is written anew");
        } else {
            tracing::debug!(stream = stream.name, %error, "the directory of its tables is not claimed");
        }
    }
    let is_at_its_place = document.live_log.published == found.document.live_log.published;
    let outcome = if document != found.document || found.version.is_none() {
        let manifest = documents.same_manifest(&found).await?;
        documents.commit_at_home(document, manifest, None).await.map(|now| now.document)
    } else {
        documents.complete_at_home(&found).await.map(|()| document)
    };
    match outcome {
        // What it lacks are figures, and copies for others. A disk without room is no reason to let nobody read.
        Err(error) if error.is_out_of_room() && found.version.is_some() && is_at_its_place => {
            tracing::warn!(stream = stream.name, %error, "the documents are completed by a later start");
            Ok(found.document)
        }
        outcome => outcome,
    }
}

/// The document that a stream without one is going to get. Nothing is written.
pub(crate) fn first_document(
    root: &Path,
    stream: &StreamRecord,
    declared: &Declared<'_>,
) -> Result<Document, LakeError> {
    let published = match declared.published {
        Some(prefix) => check_prefix(&below(prefix, &stream.name))?,
        None => new_default_prefix(root, &stream.name, &stream.log)?,
    };
    let live = live_log(stream, published, declared.first_ts_us)?;
    let data_root = root.to_str().map(str::to_owned);
    Ok(Document { data_root, ..Document::new(&stream.name, &stream.stream_id, live) })
}

/// Fills in what older documents lack, and follows a data root that was moved.
fn fill(document: &mut Document, root: &Path, stream: &StreamRecord, declared: &Declared<'_>) -> Result<(), LakeError> {
    let live = &mut document.live_log;
    let default = default_prefix(root, &stream.name, &live.name)?;
    live.published.get_or_insert(default);
    live.sort_by.get_or_insert_with(|| stream.sort_by.clone());
    if live.start_ts.is_none() {
        live.start_ts = declared.first_ts_us;
    }
    take_along_if_sure(document, root, stream)?;
    document.has_directory |= document.chosen_directory().is_some_and(|directory| directory.exists());
    if document.data_root.is_none() {
        document.data_root = root.to_str().map(str::to_owned);
    }
    Ok(())
}

/// Refuses the documents of another stream, and those from before its log was begun.
pub(crate) fn check_same(found: &Current, stream: &StreamRecord) -> Result<(), LakeError> {
    let document = &found.document;
    for (what, found_there, recorded) in
        [("stream", &document.stream, &stream.name), ("stream_id", &document.stream_id, &stream.stream_id)]
    {
        if found_there != recorded {
            return Err(LakeError::Foreign {
                path: found.source.clone().into(),
                what,
                found: format!("{found_there:?}"),
                recorded: format!("{recorded:?}"),
            });
        }
    }
    if document.is_older_than(&stream.log) {
        return Err(LakeError::OldDocument { stream: stream.name.clone(), log: stream.log.clone() });
    }
    Ok(())
}

/// Refuses a copy that cannot stand in for the lost documents of `root`. By that of another owner this data root would write and delete
/// that one's tables; and the journal follows one whose log is over, and gives up rows that no table has.
fn check_own_copy(root: &Path, copy: &Current, stream: &StreamRecord) -> Result<(), LakeError> {
    check_same(copy, stream)?;
    let Document { owner, live_log, retirement, .. } = &copy.document;
    let why = if let Some(owner) = owner.as_ref().filter(|owner| !owner.was_at(root)) {
        format!("by it the stream belongs to {owner}")
    } else if live_log.name != stream.log || retirement.as_ref().is_some_and(|end| end.end_offset > stream.end_offset) {
        format!("it knows of an end of the log {:?} that the journal has not come to", stream.log)
    } else {
        return Ok(());
    };
    Err(LakeError::GoneOn { stream: stream.name.clone(), copy: copy.source.clone(), why })
}

/// Where the tables of a log are if nothing was declared: below its own directory. Readers open it as it stands, so
/// it is not percent-encoded.
///
/// # Errors
/// When the root cannot be written so.
pub fn default_prefix(root: &Path, stream: &str, log: &str) -> Result<String, LakeError> {
    let fail = |why| LakeError::Root { root: root.to_owned(), why };
    let root_text = root.to_str().ok_or_else(|| fail("is not UTF-8"))?;
    if !root.is_absolute() {
        return Err(fail("is not absolute"));
    }
    if root_text.contains('%') {
        return Err(fail("contains a percent sign"));
    }
    Ok(format!("file://{}/{stream}/{log}/published", root_text.trim_end_matches('/')))
}

/// The same for a stream that has no table yet, and whose data root may have been moved since it was made.
pub(super) fn new_default_prefix(root: &Path, stream: &str, log: &str) -> Result<String, LakeError> {
    let prefix = default_prefix(root, stream, log)?;
    let why = "has a `#`, `?`, `\"` or control character in it, with which readers cannot open a table";
    check_prefix(&local_uri(root)).map(|_| prefix).map_err(|_| LakeError::Root { root: root.to_owned(), why })
}

/// Refuses a place for the tables of a new stream that readers could not open or that would be deleted as another's, and a directory
/// with something that would be deleted as the stream's own. Documents that are there are for others to tell of.
///
/// # Errors
/// [`LakeError::Prefix`] or [`LakeError::Root`], with what is wrong; [`LakeError::Taken`], [`LakeError::Claimed`] and
/// [`LakeError::Occupied`].
pub fn check_new(root: &Path, stream: &str, published: Option<&str>) -> Result<(), LakeError> {
    let prefix = published.map_or_else(|| default_prefix(root, stream, stream), |prefix| Ok(below(prefix, stream)))?;
    check_prefix(&prefix)?;
    if published.is_some() && lies_in_anothers_log(&prefix, root, stream) {
        let why = "lies in the directory of another stream's log, and would be deleted with that; publish elsewhere";
        return Err(LakeError::Prefix { prefix, why });
    }
    let nested = published.map(|published| nested_places(stream, published)).unwrap_or_default();
    for directory in nested.iter().filter_map(|place| local_path(place)) {
        check_claim(&directory, stream, None)?;
    }
    let has_documents = || matches!(Documents::read_home(root, stream), Ok(Some(_)));
    let Some(path) = in_the_way(root, stream)?.filter(|_| !has_documents()) else { return Ok(()) };
    check_no_table(stream, &prefix)?;
    Err(LakeError::Occupied { stream: stream.to_owned(), path })
}

/// Makes sure, before a stream is recorded, that no other has left documents or a table under its name, below `root` or where it is to
/// publish, and that this place is there: none of it can be chosen anew afterwards.
///
/// # Errors
/// As [`check_new`], [`LakeError::Unrecorded`], [`LakeError::Taken`], [`LakeError::Stray`], [`LakeError::Claimed`], and when the
/// directory cannot be made or the bucket not be read.
pub fn prepare_new(root: &Path, stream: &str, declared: &Declared<'_>) -> Result<(), LakeError> {
    check_new(root, stream, declared.published)?;
    if let Some(found) = Documents::read_home(root, stream)? {
        return Err(LakeError::Unrecorded { stream: stream.to_owned(), path: found.source.into() });
    }
    let Some(published) = declared.published else { return Ok(()) };
    let prefix = below(published, stream);
    if let Some(directory) = local_path(published) {
        check_unused(root, stream, published)?;
        return make_for_tables(&directory);
    }
    let documents = Documents::new(root, stream, declared.bucket.clone());
    wait(root, &prefix, BUCKET_PATIENCE, async {
        match documents.current_below(&prefix).await? {
            Some(Current { version: None, source, .. }) => {
                check_bucket_unused(&documents, stream, published).await?;
                Err(LakeError::Stray { stream: stream.to_owned(), copy: source })
            }
            Some(_) => Err(LakeError::Taken { stream: stream.to_owned(), published: prefix.clone() }),
            None => check_bucket_unused(&documents, stream, published).await,
        }
    })
}

/// The places of other streams of this name whose table would be a directory of the one below `published`, or have that one as a
/// directory: the sweep of the outer one deletes the inner one. A stream called `data` at `PREFIX/data` is in one at `PREFIX`.
fn nested_places(stream: &str, published: &str) -> Vec<String> {
    if !TABLE_PARTS.contains(&stream) {
        return Vec::new();
    }
    let published = published.trim_end_matches('/');
    let outer = published.ends_with(&format!("/{stream}")).then(|| published.to_owned());
    outer.into_iter().chain([below(&below(published, stream), stream)]).collect()
}

/// Refuses a new stream that has found no documents in its bucket if a table is there all the same, or if one of its [`nested_places`]
/// has documents. The keys need not be good for these places.
async fn check_bucket_unused(documents: &Documents, stream: &str, published: &str) -> Result<(), LakeError> {
    let prefix = below(published, stream);
    let hint = format!("{prefix}/{stream}/{TABLE_HINT}");
    if is_in_bucket(&prefix) && matches!(documents.bucket()?.get(&hint).await, Ok(Some(_))) {
        return Err(LakeError::Taken { stream: stream.to_owned(), published: prefix });
    }
    for place in nested_places(stream, published) {
        if is_in_bucket(&place) && matches!(documents.current_below(&place).await, Ok(Some(_))) {
            return Err(LakeError::Taken { stream: stream.to_owned(), published: place });
        }
    }
    Ok(())
}

/// Refuses for the tables of a new stream a directory that is another stream's, or another data root's. A bucket is not asked.
///
/// # Errors
/// [`LakeError::Taken`], [`LakeError::Claimed`], [`LakeError::Occupied`], and when its disk is not mounted.
pub fn check_unused(root: &Path, stream: &str, published: &str) -> Result<(), LakeError> {
    let Some(directory) = local_path(published) else { return Ok(()) };
    check_neighbours(root, &directory)?;
    check_no_table(stream, &below(published, stream))?;
    check_claim(&directory.join(stream), stream, None)
}

/// Refuses to declare for the stream of a document another place than the one that its tables have.
///
/// # Errors
/// [`LakeError::Elsewhere`].
pub fn check_published(document: &Document, declared: Option<&str>) -> Result<(), LakeError> {
    let (stream, recorded) = (&document.stream, document.live_log.published.as_deref().unwrap_or_default());
    match declared.map(|prefix| below(prefix, stream)).filter(|declared| declared != recorded) {
        Some(declared) => Err(LakeError::Elsewhere { stream: stream.clone(), declared, recorded: recorded.to_owned() }),
        None => Ok(()),
    }
}

/// A table on disk may have no documents beside it, and is no new stream's all the same; nor is a file in its place, which the sweep
/// would delete.
fn check_no_table(stream: &str, published: &str) -> Result<(), LakeError> {
    if published.starts_with("file://") && has_table(published, stream) {
        return Err(LakeError::Taken { stream: stream.to_owned(), published: published.to_owned() });
    }
    let table = local_path(&below(published, stream));
    let found = table.and_then(|table| TABLE_PARTS.iter().find_map(|part| any_file(&table.join(part)).transpose()));
    found.transpose()?.map_or(Ok(()), |path| Err(LakeError::Occupied { stream: stream.to_owned(), path }))
}

fn make_for_tables(path: &Path) -> Result<(), LakeError> {
    disk::make_directory(path).map_err(|source| LakeError::Io {
        action: "make the directory for tables",
        path: path.to_owned(),
        source,
    })
}

/// Where something is below a prefix: the logs of a stream, the table of a log.
pub fn below(prefix: &str, name: &str) -> String {
    format!("{}/{name}", prefix.trim_end_matches('/'))
}

/// A declared prefix that readers can open as it stands.
fn check_prefix(prefix: &str) -> Result<String, LakeError> {
    let local = prefix.strip_prefix("file://");
    let why = match local {
        Some(path) if !path.starts_with('/') => "has no absolute path after file://",
        Some(path) if path.contains('%') => "contains a percent sign; write the path as it is, not percent-encoded",
        None if !is_in_bucket(prefix) => "is neither file:///path nor s3://bucket/prefix",
        // Streams that were made before this was known stay as they are.
        _ if prefix.contains(['#', '?']) => {
            "has a `#` or `?` in it, where readers take the URI to end; call the stream, or the directory, something else"
        }
        _ if prefix.contains(|character: char| character == '"' || character.is_control()) => {
            "has a `\"` or a control character in it, which readers cannot open; call the directory something else"
        }
        _ => return Ok(prefix.to_owned()),
    };
    Err(LakeError::Prefix { prefix: prefix.to_owned(), why })
}

fn live_log(stream: &StreamRecord, published: String, start_ts: Option<i64>) -> Result<LiveLog, LakeError> {
    let schema: Value = json::deserialize(&stream.schema_canonical).map_err(|error| LakeError::Damaged {
        path: "journal.db".into(),
        what: format!("the recorded schema of stream {:?} is not JSON: {error}", stream.name),
    })?;
    Ok(LiveLog {
        name: stream.log.clone(),
        published: Some(published),
        start_offset: stream.floor.unwrap_or(stream.first_offset),
        start_ts,
        schema,
        system_schema: system_schema(),
        sort_by: Some(stream.sort_by.clone()),
    })
}

#[cfg(test)]
mod tests;
