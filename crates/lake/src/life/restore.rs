//! Taking up a stream from its published tables on a machine that has nothing of it.
//!
//! What was published is there; what was not is lost. Offsets that the lost server may have given out are left out for
//! ever: the first new row is 2^40 above the last one known, so that no offset ever means two rows. The table says so before
//! there is such a row, for this data root may be lost as well. It also says whose it is now: the lost server may come back.
//! What was erased stays erased: the document of holes lies beside the stream's.

use std::path::{Path, PathBuf};

use streamcast_journal::{Adopted, RootLock};
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::holes::Erasure;
use streamcast_sys::disk::remove_for_good;
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::{Layout, LogStatistics};
use streamcast_table::store::{Store, is_same};
use streamcast_table::table::{Commit, Table};
use streamcast_table::{DataFile, Owner, UNKNOWN_STAMPS};

use super::buffer::check_buffer;
use super::error::LifeError;
use super::estate::{Estate, Grounds};
use super::finish::{self, layout, table_spec};
use super::holes::holes;
use super::origin::{Origin, check_place, find, may_be_old, places};
use super::retire::revived;
use super::returned::returned;
use super::successors::{follow_purges, follow_tables, take_made_table};
use super::take_over::{keep_deletions_out, make_last, take_documents, take_earlier, take_last};
use super::time;
use crate::LakeError;
use crate::catalog::{Catalog, NewLog};
use crate::documents::{
    Change, Current, Document, Documents, LiveLog, below, check_published, has_stream, in_the_way, lies_in, local_path,
    note_of,
};

/// Offsets that are left out after the last one that a table knows of.
pub const FENCE: i64 = 1 << 40;

/// What is to be restored, and how.
#[derive(Debug, Clone)]
pub struct Wanted<'a> {
    /// The stream.
    pub stream: &'a str,
    /// The URI it was published to: with the stream's name at its end or without.
    pub published: &'a str,
    /// Whether a retired stream is taken up again; otherwise it is refused.
    pub revive: bool,
    /// Whether publishers may name themselves; documents do not say.
    pub exactly_once: bool,
    /// Whether a replica of the lost server's buffer is passed over. Rows that are only in there are lost.
    pub ignore_replica: bool,
    /// Whether a table on disk will do where there is no document. Nothing tells then whether its broker still runs.
    pub table_alone: bool,
    /// What it has to be like.
    pub declared: &'a Shape,
}

/// What is declared of a stream; by default, nothing.
#[derive(Debug, Clone, Default)]
pub struct Shape {
    /// Its columns in the canonical form of wire.md section 12.4.
    pub schema_canonical: Option<String>,
    /// Columns its files are sorted by; any if empty.
    pub sort_by: Vec<String>,
    /// The prefix below which its tables are.
    pub published: Option<String>,
}

impl Shape {
    /// Of a declaration. A schema that no log can have says nothing.
    #[must_use]
    pub fn new(schema: Option<&serde_json::Value>, sort_by: Vec<String>, published: Option<String>) -> Self {
        let canonical = |schema| Some(Schema::compile(schema, true).ok()?.canonical().to_owned());
        Self { schema_canonical: schema.and_then(canonical), sort_by, published }
    }

    /// How it is declared, if that is otherwise than a stream with these columns and this order is.
    #[must_use]
    pub fn misfit(&self, schema_canonical: &str, sort_by: &[String]) -> Option<String> {
        if self.schema_canonical.as_ref().is_some_and(|declared| declared != schema_canonical) {
            return Some("with other columns".to_owned());
        }
        (!self.sort_by.is_empty() && self.sort_by != sort_by)
            .then(|| format!("with --sort-by {}", self.sort_by.join(",")))
    }
}

#[cfg(test)]
impl<'a> Wanted<'a> {
    /// A restore without any option.
    pub(crate) fn plain(stream: &'a str, published: &'a str) -> Self {
        Self {
            stream,
            published,
            revive: false,
            exactly_once: false,
            ignore_replica: false,
            table_alone: false,
            declared: const { &Shape { schema_canonical: None, sort_by: Vec::new(), published: None } },
        }
    }
}

/// What came of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The log that takes rows now.
    pub log: String,
    /// The rows of its table.
    pub rows: u64,
    /// The offset after the last row of its table.
    pub published_end: i64,
    /// The offset of the next row.
    pub next_offset: i64,
    /// The data root that it was taken from, if that is still there.
    pub former: Option<PathBuf>,
    /// Whether tables lie in that one: they stay there.
    pub needs_former: bool,
    /// Whether there was no document, and one was made of what the table says.
    pub is_of_table_alone: bool,
}

/// Restores a stream. Nothing of it may be in the data root, but for what an interrupted restore left there.
///
/// Done in this order: the table taken over, copies of the newest files, the catalog, the document, first in the data root,
/// and last the journal, which makes it true. Where it is cut off and made again, offsets are left out twice.
///
/// # Errors
/// When nothing is published there, what is there does not fit together or cannot be written, or the stream is in the data
/// root already.
pub async fn restore(estate: &mut Estate<'_>, wanted: &Wanted<'_>) -> Result<Restored, LifeError> {
    let stream = wanted.stream;
    let documents = estate.grounds.documents(stream);
    let Origin { current: found, holes: mut recorded, is_of_table_alone } = find(estate.grounds, wanted).await?;
    let former = former(estate.grounds.root, wanted, &found.document)?;
    check_place(estate.grounds.store, wanted, &found.document).await?;
    found.document.require_directory(estate.grounds.store);
    let there = documents.current().await?;
    check_vacant(estate, stream, there.as_ref(), &found.document)?;
    let is_begun = there
        .as_ref()
        .is_some_and(|there| there.document.owner.is_some() && there.document.owner == found.document.owner);
    let (mut document, resumes) = match (&found.document.retirement, wanted.revive) {
        (Some(_), true) => (revived(estate.grounds, &found.document)?, true),
        (Some(_), false) => return Err(LifeError::RetiredThere { stream: stream.to_owned() }),
        (None, true) if !is_begun => return Err(LifeError::NotRetired { stream: stream.to_owned() }),
        (None, _) => (found.document.clone(), false),
    };
    take_made_table(&mut document, resumes);
    let finished = follow_tables(estate.grounds.store, &mut document, &mut recorded.holes).await?;
    document.data_root = estate.grounds.root.to_str().map(str::to_owned);
    let owner = Owner::new(estate.grounds.root, time::iso(now_us()));
    document.owner = Some(owner.clone());
    let live = &document.live_log;
    let refused = |why: String| LifeError::Schema { stream: stream.to_owned(), why };
    let schema = Schema::compile(&live.schema, true).map_err(|error| refused(error.to_string()))?;
    if wanted.declared.misfit(schema.canonical(), live.sort_by.as_deref().unwrap_or_default()).is_some() {
        return Err(LifeError::NotAsDeclared { stream: stream.to_owned() });
    }
    check_published(&document, wanted.declared.published.as_deref())?;
    let mut table = Table::open_unknown(estate.grounds.store, &live.table()).await?;
    check_replica(estate.grounds.store, wanted, live).await?;
    let mut issued = recorded.holes.last().map_or(0, |last| last.end - 1).max(live.start_offset - 1);
    let mut last = 0;
    if let Some(table) = &mut table {
        check_table(table, stream, live)?;
        tell_rollback(table);
        last = table.extent().await?.map_or(0, |(_, end)| end - 1);
        issued = issued.max(table.issued_through().unwrap_or(0)).max(last);
    }
    for home in places(wanted).iter().filter_map(|place| local_path(place)) {
        check_buffer(&home, &live.name, live.start_offset.max(last + 1), wanted)?;
    }
    // What cannot be opened is told before the other server has lost a table.
    let mut older = Vec::new();
    for (prefix, log) in document.tables().filter(|(_, log)| *log != live.name) {
        let location = below(prefix, log);
        if let Some(table) = Table::open(estate.grounds.store, &location).await? {
            tell_rollback(&table);
        }
        older.push(location);
    }
    let exhausted = || LifeError::Exhausted { stream: stream.to_owned() };
    // A log that begins now was never written by anybody else.
    let begins =
        resumes && finished.is_empty() && table.is_none() && !may_be_old(estate.grounds.root, wanted, &found.document);
    let next_offset = issued.checked_add(if begins { 1 } else { 1 + FENCE }).ok_or_else(exhausted)?;
    let layout = layout(stream, live)?;
    let (issued_through, writer_epoch) = (Some(next_offset - 1), Some(estate.grounds.catalog.writer_epoch()));
    let commit = Commit { issued_through, writer_epoch, owner: Some(owner), ..Commit::default() };
    let _claim = keep_deletions_out(estate.grounds, wanted, &found.document).await?;
    let mut table = match table {
        Some(table) => table,
        None => make_last(estate.grounds.store, &found.document, &table_spec(&layout, live)?).await?,
    };
    take_last(estate.grounds, wanted, &found.document, &mut table, &commit).await?;
    step("table taken over");
    let commit = Commit { issued_through: None, ..commit };
    for location in older {
        take_earlier(estate.grounds.store, &document, &location, &commit).await?;
    }
    step("older tables taken over");
    // With the table alone the stream goes on under another UUID.
    document.take_directory(estate.grounds.root)?;
    // It has the table. The first start may be one without its disk, and would make the directory in the mount point.
    document.has_directory |= document.chosen_directory().is_some();
    // Only now: the other server may have published until this moment.
    let counted = follow_purges(estate.grounds.store, &document, &mut recorded.holes).await;
    let mut files = table.files().await?;
    let published_end = files.last().map_or(live.start_offset, |file| file.end);
    let last_ts_us = last_stamp(&document, &files, &recorded.erasures);
    // Retention may have cut off the first rows of a file that the others keep in the table.
    let start_offset = files.first().map_or(live.start_offset, |file| file.start.min(live.start_offset));
    let range = (start_offset, next_offset);
    let holes = holes(estate.grounds.store, &layout, recorded.holes, &files, range).await?;
    forget_begun(estate.grounds.catalog, &document)?;
    let log = estate.grounds.catalog.ensure_log(&NewLog {
        stream,
        stream_id: &document.stream_id,
        name: &live.name,
        location: &live.table(),
        start_offset,
    })?;
    let rows = files.iter().map(|file| file.rows).sum();
    files.retain(|file| file.start >= log.sealed_end);
    let new = returned(estate.grounds, stream, live, &live.table(), files).await;
    step("files copied back");
    estate.grounds.catalog.append(log.id, &new)?;
    step("files in the catalog");
    let manifest = manifest(&documents, (&found, &document), &counted, finished).await?;
    let written = documents.commit_at_home(document.clone(), manifest, Some(&found)).await?;
    step("document written");
    take_documents(estate.grounds, &written).await?;
    step("document taken over");
    if !document.has_copy(estate.grounds.root) {
        document.release_directory(|_| true)?;
    }
    // It goes on behind all that the table knows of, whatever was found of this data root before.
    let path = note_of(estate.grounds.root, stream, &live.name);
    remove_for_good(&path, std::fs::remove_file).map_err(|source| LakeError::Io {
        action: "delete",
        path: path.clone(),
        source,
    })?;
    let first = document.sealed_logs.first().map_or(start_offset, |log| log.start_offset);
    estate.ledger.adopt(&Adopted {
        name: stream.to_owned(),
        stream_id: document.stream_id.clone(),
        log: live.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: live.sort_by.clone().unwrap_or_default(),
        exactly_once: wanted.exactly_once,
        first_offset: first,
        floor: document.floor().map(|floor| floor.min(start_offset)),
        holes,
        erasures: recorded.erasures,
        end_offset: next_offset,
        last_ts_us,
    })?;
    step("journal has the stream");
    // Last: what the catalog takes for sealed may be deleted from the journal, and until now the journal could go on at another
    // offset if the broker was started in place of this being repeated.
    if let Err(error) = estate.grounds.catalog.leave_out(log.id, next_offset) {
        // It is restored, and would be refused another time. The next start does it, or the first file that is sealed.
        tracing::warn!(%error, stream, "the catalog does not know yet of the offsets that are left out");
    }
    let needs_former =
        former.as_ref().is_some_and(|root| document.tables().any(|(prefix, _)| lies_in(prefix, root, "")));
    Ok(Restored { log: live.name.clone(), rows, published_end, next_offset, former, needs_former, is_of_table_alone })
}

/// Forgets the files that an interrupted restore has noted. Somebody else may have merged them since, and ended or dropped their log.
fn forget_begun(catalog: &Catalog, document: &Document) -> Result<(), LifeError> {
    for begun in catalog.logs_of(&document.stream, &document.stream_id) {
        if document.is_older_than(&begun.name) || begun.files.iter().any(|file| !file.published) {
            continue;
        }
        if begun.name != document.live_log.name {
            // No sweep may come to their copies.
            let starts: Vec<i64> = begun.files.iter().filter(|file| file.local).map(|file| file.start).collect();
            catalog.leave_local(begun.id, &starts, now_us())?;
        }
        catalog.remove_log(begun.id)?;
    }
    Ok(())
}

/// The manifest that was `found`, with the logs that were `finished` since, and with those as they were `counted` that have lost rows.
async fn manifest(
    documents: &Documents,
    (found, document): (&Current, &Document),
    counted: &[LogStatistics],
    finished: Vec<LogStatistics>,
) -> Result<Change, LifeError> {
    let before = finish::manifest_rows(documents, found).await?;
    if before.is_empty() && found.document.manifest.is_some() {
        // It is missing or damaged. The tables tell the same.
        tracing::warn!(stream = document.stream, "the statistics of finished logs are made anew");
        let earlier = counted.iter().filter(|row| finished.iter().all(|other| other.log != row.log));
        return finish::written(document, earlier.chain(&finished).cloned().collect());
    }
    let now = |row: &LogStatistics| {
        let has_fewer = |now: &&LogStatistics| now.log == row.log && now.record_count < row.record_count;
        counted.iter().find(has_fewer).unwrap_or(row).clone()
    };
    let rows: Vec<_> = before.iter().map(now).chain(finished).collect();
    if rows != before {
        return finish::written(document, rows);
    }
    Ok(documents.same_manifest(found).await?)
}

/// Makes sure that what the data root has under the stream's name, the document that is `there` included, is of the `found` stream or
/// of one without rows: it is going to be replaced, or swept away.
fn check_vacant(
    estate: &mut Estate<'_>,
    stream: &str,
    there: Option<&Current>,
    found: &Document,
) -> Result<(), LifeError> {
    // A stream of that name that never had a row was created by mistake, before it was known to be lost.
    let record = estate.ledger.record(stream)?;
    if record.as_ref().is_some_and(|record| record.end_offset > record.first_offset) {
        return Err(LifeError::Exists { stream: stream.to_owned() });
    }
    let Grounds { root, catalog, .. } = estate.grounds;
    if let Some(there) = there {
        let id = &there.document.stream_id;
        if *id == found.stream_id || record.is_some_and(|record| record.stream_id == *id) {
            return Ok(());
        }
        return Err(LakeError::Unrecorded { stream: stream.to_owned(), path: there.source.clone().into() }.into());
    }
    let is_begun = catalog.logs_of(stream, &found.stream_id).next().is_some();
    let has_tables = found.tables().any(|(prefix, _)| lies_in(prefix, root, stream));
    match in_the_way(root, stream)?.filter(|_| !is_begun && !has_tables) {
        Some(path) => Err(LakeError::Occupied { stream: stream.to_owned(), path }.into()),
        None => Ok(()),
    }
}

/// The latest stamp that is known of a stream whose last log has these `files`, which may be none. Later rows get no earlier one,
/// whatever the clock of this machine says.
pub(super) fn last_stamp(document: &Document, files: &[DataFile], erasures: &[Erasure]) -> Option<i64> {
    let finished = document.sealed_logs.iter().filter_map(|log| log.end_ts);
    let all = finished.chain(files.iter().map(|file| file.ts_us.1)).chain(erasures.iter().map(|erasure| erasure.ts_us));
    all.filter(|ts_us| *ts_us != UNKNOWN_STAMPS.1).max()
}

/// The data root that has written the stream so far, if it is on this machine. Nothing is taken from one that somebody uses.
fn former(own: &Path, wanted: &Wanted<'_>, document: &Document) -> Result<Option<PathBuf>, LifeError> {
    let published = wanted.published.strip_prefix("file://").map(Path::new);
    // What the document says comes first: the others may be a copy of that.
    let places = [document.data_root.as_deref().map(Path::new), published, published.and_then(Path::parent)];
    let there = places.into_iter().flatten().filter(|root| !is_same(root, own) && has_stream(root, document));
    let there: Vec<&Path> = there.collect();
    if let Some(root) = there.iter().find(|root| RootLock::is_held(root)) {
        return Err(LifeError::Alive { stream: wanted.stream.to_owned(), root: root.to_path_buf() });
    }
    let has_tables = |root: &&&Path| document.tables().any(|(prefix, _)| lies_in(prefix, root, ""));
    Ok(there.iter().find(has_tables).or(there.first()).map(|root| root.to_path_buf()))
}

/// It is not refused: a restore is the way out of a rollback that has brought erased rows back.
fn tell_rollback(table: &Table) {
    if let Some(snapshot) = table.rolled_back_from() {
        tracing::warn!(
            table = table.location(),
            snapshot,
            "the table was rolled back, and the rows of its later snapshots are not restored. To keep them, start no broker: make \
             this snapshot the current one (docs/storage.md, \"Other programs\"), and `restore` into another data root"
        );
    }
}

/// The table has to have the columns that the document says, exactly.
fn check_table(table: &Table, stream: &str, live: &LiveLog) -> Result<(), LifeError> {
    let misfit = |why: String| LifeError::TableMisfit { location: table.location().to_owned(), why };
    if table.retired().is_some() {
        return Err(misfit(
            "it is marked as finished and the document says that it is written: the server that wrote it was stopped \
             in the middle of a migration or a retirement, which has to be completed there first"
                .to_owned(),
        ));
    }
    let wanted = layout(stream, live)?;
    let same = match table.arrow_schema() {
        Some(hex) => Layout::from_arrow_schema_hex(hex)? == wanted,
        // A table that does not say how binary columns are written has the same columns for all that.
        None => Layout::from_iceberg_schema(table.schema())? == Layout::from_iceberg_schema(&wanted.iceberg_schema()?)?,
    };
    if !same {
        return Err(misfit("its columns are not those of the document".to_owned()));
    }
    let sorted = table.sort_by().unwrap_or_else(|| table.sort_order());
    if let Some(declared) = &live.sort_by
        && sorted != *declared
    {
        return Err(misfit(format!("it is sorted by {sorted:?}, and the document says {declared:?}")));
    }
    Ok(())
}

/// A replica of the buffer holds rows that were never published. Reading it is not supported, and passing it over in
/// silence would lose them.
async fn check_replica(store: &Store, wanted: &Wanted<'_>, live: &LiveLog) -> Result<(), LifeError> {
    if wanted.ignore_replica {
        return Ok(());
    }
    let uri = format!("{}/_wal", live.table());
    let mut listing = store.list(&uri)?;
    if listing.next_page().await?.is_empty() {
        return Ok(());
    }
    Err(LifeError::Replica { stream: wanted.stream.to_owned(), uri })
}
