//! Which data root writes a stream. One that was moved takes its streams along; one that was copied has rows of its own
//! under the offsets of the other, and must leave the tables of that one alone.

use std::path::{Path, PathBuf};

use streamcast_journal::{JOURNAL_FILE, StreamRecord, may_be_copied};
use streamcast_proto::stream::name::TRASH;
use streamcast_sys::disk::may_exist;
use streamcast_table::store::{Store, check_mounted, is_same};

use super::commit::{Current, Documents};
use super::ensure::{default_prefix, new_default_prefix};
use super::model::{Document, SealedLog, log_number};
use super::uri::local_path;
use crate::error::LakeError;

/// The file of a table by which it is known to be there.
pub(super) const TABLE_HINT: &str = "metadata/version-hint.text";

impl Documents {
    /// Makes sure that the data root `root`, whose documents these are, may write the stream that `current` describes, and
    /// writes down where it is if it was moved. No bucket is asked: its copy follows when the stream is served.
    ///
    /// # Errors
    /// [`LakeError::Copied`] when another data root, which is still there, writes the stream, [`LakeError::Moved`] when
    /// tables did not come along, or when the documents cannot be read or written.
    pub async fn take_along(&self, root: &Path, record: &StreamRecord, current: Current) -> Result<Current, LakeError> {
        let mut document = current.document.clone();
        if !take_along_if_sure(&mut document, root, record)? {
            return Ok(current);
        }
        let manifest = self.same_manifest(&current).await?;
        self.commit_at_home(document, manifest, None).await
    }
}

impl Document {
    /// Whether the data root `root` is known to write the stream. It may have taken over tables below another one then.
    fn is_written_by(&self, root: &Path) -> bool {
        self.data_root.as_ref().is_some_and(|writer| is_same(Path::new(writer), root))
    }

    /// Keeps `store` from taking the stream's tables for missing while their directory is, or the path by which they know their data
    /// root: after a move that is a link.
    pub fn require_directory(&self, store: &Store) {
        let root = || root_of(self.live_log.published.as_deref()?, &self.stream);
        if let Some(home) = root().and_then(|root| self.former_home(&root)) {
            store.require_filled(home);
        } else if let Some(directory) = self.required_directory().or_else(root) {
            store.require(directory);
        }
    }

    /// The stream's directory in `root`, if it was restored from that data root and is not deleted there. Either may be a mount point,
    /// which is there without its disk as well, and the directory a link to a disk that is away.
    fn former_home(&self, root: &Path) -> Option<PathBuf> {
        let home = root.join(&self.stream);
        // A journal does not tell: any start makes one in an empty mount point, also one that is refused.
        let is_deleted = || home.symlink_metadata().is_err() && root.join(TRASH).is_dir();
        (self.owner.is_some() && !self.is_written_by(root) && !is_deleted()).then_some(home)
    }

    fn required_directory(&self) -> Option<PathBuf> {
        self.chosen_directory().filter(|_| self.has_directory)
    }

    /// The directory of the stream's tables, if it is one that was chosen and none of a data root's own. It is made with the first
    /// document and never again, so that it tells whether its disk is there.
    pub(crate) fn chosen_directory(&self) -> Option<PathBuf> {
        let published = self.live_log.published.as_deref()?;
        local_path(published).filter(|_| root_of(published, &self.stream).is_none())
    }

    /// Where the table of the next log, called `log`, is to be: with the present one, but not in the directory of an earlier log of
    /// the data root `root`, which goes with that log. All tables of a stream spell their data root in one way.
    ///
    /// # Errors
    /// When the root cannot be written as a URI.
    pub fn next_prefix(&self, root: &Path, log: &str) -> Result<String, LakeError> {
        let Some(published) = &self.live_log.published else { return default_prefix(root, &self.stream, log) };
        match root_of(published, &self.stream).filter(|spelt| is_same(spelt, root)) {
            Some(spelt) => default_prefix(&spelt, &self.stream, log),
            None => Ok(published.clone()),
        }
    }

    /// The prefix below which somebody has made the table of `log`, after a log whose prefix is `before`: one of the two that
    /// [`Document::next_prefix`] gives. Where both have one, that of the data root which has restored the stream.
    pub(crate) fn made_after(&self, before: Option<&str>, log: &str) -> Option<String> {
        let own = root_of(before?, &self.stream).and_then(|root| default_prefix(&root, &self.stream, log).ok());
        before.map(str::to_owned).into_iter().chain(own).find(|prefix| has_table(prefix, log))
    }

    /// Whether the tables below `published` are in the directories of another data root, from which `root` has not taken
    /// them over.
    #[must_use]
    pub fn is_anothers(&self, published: &str, root: &Path) -> bool {
        !self.is_written_by(root) && root_of(published, &self.stream).is_some_and(|other| !is_same(&other, root))
    }

    /// Whether the data root that has the table of `log` below `published` in its directories knows it as that of another stream.
    ///
    /// # Errors
    /// When its disk does not tell.
    pub(crate) fn is_named_by_another(&self, published: &str, log: &str) -> Result<bool, LakeError> {
        let Some(root) = root_of(published, &self.stream) else { return Ok(false) };
        let Some(there) = Documents::sound_at_home(&root, &self.stream)? else { return Ok(false) };
        let is_there =
            |prefix: &str| local_path(prefix).zip(local_path(published)).is_some_and(|(a, b)| is_same(&a, &b));
        Ok(there.stream_id != self.stream_id && there.tables().any(|(prefix, name)| name == log && is_there(prefix)))
    }
}

/// As [`take_along`], but a data root that may be a copy changes nothing while the disk of its tables is away: the original may be away
/// with it. The lake refuses such a stream.
pub(super) fn take_along_if_sure(
    document: &mut Document,
    root: &Path,
    record: &StreamRecord,
) -> Result<bool, LakeError> {
    let is_away = || document.required_directory().is_some_and(|directory| check_mounted(&directory).is_err());
    if !document.is_written_by(root) && is_away() && may_be_copied(root, record) {
        return take_along(&mut document.clone(), root).map(|_| false);
    }
    take_along(document, root)
}

/// Makes a document say that `root` writes its stream, if another data root did before. Returns whether it changed.
///
/// # Errors
/// [`LakeError::Copied`] when the other one is still there, and [`LakeError::Moved`] when tables did not come along.
fn take_along(document: &mut Document, root: &Path) -> Result<bool, LakeError> {
    if document.is_written_by(root) {
        return Ok(false);
    }
    let writer = document.data_root.as_ref().map(PathBuf::from);
    let stream = document.stream.clone();
    let copied = |was: &Path| LakeError::Copied { stream: stream.clone(), was: was.to_owned(), is: root.to_owned() };
    if let Some(writer) = writer.as_deref().filter(|writer| has_stream(writer, document)) {
        return Err(copied(writer));
    }
    let abroad = |published: &str| root_of(published, &stream).filter(|other| !is_same(other, root));
    // A restore has left such tables where they were, so they do not move with this data root. Their disk may be away.
    let is_taken_over = |other: &Path| writer.as_deref().is_some_and(|writer| !is_same(writer, other));
    let mut changed = writer.is_some();
    for (published, log) in document.tables() {
        let Some(other) = abroad(published) else { continue };
        changed = true;
        let is_here_too = has_table(&default_prefix(root, &stream, log)?, log);
        // Older documents do not tell a copy from what was restored and left in its place. Only a copy has the table as well.
        let is_restored = is_taken_over(&other) || writer.is_none() && has_stream(&other, document) && !is_here_too;
        // Even without its journal: erasures and retention would reach only one of the two tables.
        if has_table(published, log) && (is_here_too || other.join(JOURNAL_FILE).exists()) && !is_restored {
            return Err(copied(&other));
        }
    }
    let live = &document.live_log;
    let recorded = live.published.as_deref().unwrap_or_default();
    if let Some(other) = abroad(recorded)
        && !(document.owner.is_some() && is_taken_over(&other))
        && !has_table(recorded, &live.name)
    {
        let default = default_prefix(root, &stream, &live.name)?;
        let gone = |log: &SealedLog| log.published.as_deref().is_none_or(|prefix| !has_table(prefix, &log.name));
        let may_be_here = local_path(&default).is_none_or(|path| may_exist(&path.join(&live.name).join(TABLE_HINT)));
        if may_be_here || document.sealed_logs.iter().any(gone) {
            return Err(LakeError::Moved { stream, was: other, is: root.to_owned() });
        }
        document.live_log.published = Some(new_default_prefix(root, &stream, &live.name)?);
    }
    if changed {
        document.data_root = root.to_str().map(str::to_owned);
    }
    Ok(changed)
}

/// Refuses to begin tables below `prefix` while other streams of the data root miss theirs there: its disk is not mounted.
pub(super) fn check_neighbours(root: &Path, prefix: &Path) -> Result<(), LakeError> {
    let entries = |directory: &Path| directory.read_dir().into_iter().flatten().flatten();
    if entries(prefix).next().is_some() {
        return Ok(());
    }
    // Documents that cannot be read are for their own stream to tell of.
    let homes = entries(root).filter_map(|home| Documents::read_home(root, home.file_name().to_str()?).ok()?);
    let required = homes.filter_map(|current| current.document.required_directory());
    Ok(required.filter(|other| other.parent() == Some(prefix)).try_for_each(|other| check_mounted(&other))?)
}

/// Whether there is a table of `log` below the local prefix `published`. What is in a bucket does not move.
pub(crate) fn has_table(published: &str, log: &str) -> bool {
    local_path(published).is_none_or(|path| path.join(log).join(TABLE_HINT).exists())
}

/// The data root that has the prefix `published` among its own directories, as [`default_prefix`] makes it.
fn root_of(published: &str, stream: &str) -> Option<PathBuf> {
    let log = local_path(published)?;
    let log = log.to_str()?.strip_suffix("/published")?;
    let (home, log) = log.rsplit_once('/')?;
    log_number(stream, log)?;
    home.strip_suffix(stream)?.strip_suffix('/').map(PathBuf::from)
}

/// The place that was declared for a stream whose log has its table at `table`, unless that is in the directories of a data root.
pub(super) fn chosen_prefix<'a>(table: &'a str, stream: &StreamRecord) -> Option<&'a str> {
    let published = table.strip_suffix(stream.log.as_str())?.strip_suffix('/')?;
    let prefix = published.strip_suffix(stream.name.as_str())?.strip_suffix('/')?;
    root_of(published, &stream.name).is_none().then_some(prefix)
}

/// Whether the data root at `root` has the stream of a document, and not only one of its name.
pub(crate) fn has_stream(root: &Path, document: &Document) -> bool {
    if !root.join(JOURNAL_FILE).exists() {
        return false;
    }
    // What cannot be read may be it.
    Documents::read_home(root, &document.stream)
        .map_or(true, |there| there.is_some_and(|there| there.document.stream_id == document.stream_id))
}

/// Whether the prefix `published` is in `directory` of the data root `root`, by whatever path it gets to that root. The directory need
/// not be there.
pub(crate) fn lies_in(published: &str, root: &Path, directory: &str) -> bool {
    local_path(published).is_some_and(|path| {
        path.ancestors().any(|above| path.starts_with(above.join(directory)) && is_same(above, root))
    })
}

/// Whether the table at `location` is in the directory of one of the logs that `stream` has in the data root `root`.
pub(crate) fn lies_in_log(location: &str, root: &Path, stream: &str) -> bool {
    let mut logs = location.split('/').filter(|name| log_number(stream, name).is_some());
    logs.any(|log| lies_in(location, root, &format!("{stream}/{log}")))
}

/// Whether the prefix `published` is where any data root keeps a log of a stream, or would, other than `root` of `stream`.
pub(super) fn lies_in_anothers_log(published: &str, root: &Path, stream: &str) -> bool {
    let is_anothers = |log: &Path| -> Option<bool> {
        let home = log.parent()?;
        let (its_root, its_stream) = (home.parent()?, home.file_name()?.to_str()?);
        log_number(its_stream, log.file_name()?.to_str()?)?;
        Some(may_exist(&its_root.join(JOURNAL_FILE)) && !(its_stream == stream && is_same(its_root, root)))
    };
    local_path(published).is_some_and(|path| path.ancestors().any(|log| is_anothers(log) == Some(true)))
}

#[cfg(test)]
mod tests;
