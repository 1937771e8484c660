//! Decides which data root may write a stream, using the `data_root` path in its metadata.
//!
//! A moved data root keeps its streams. A copied data root would assign the same offsets to different rows, so it must
//! not write the original's tables.

use std::path::{Path, PathBuf};

use streamcast_journal::{JOURNAL_FILE, may_be_stale_copy};
use streamcast_proto::{JournalStreamMetadata, TRASH_DIRECTORY};
use streamcast_sys::may_exist;
use streamcast_table::{ObjectStoreClient, check_mounted, is_same_directory};

use crate::metadata::error::MetadataError;
use crate::metadata::init::{default_table_prefix, validated_default_prefix};
use crate::metadata::model::{FinishedLogMetadata, StreamMetadata, log_number};
use crate::metadata::store::{MetadataStore, MetadataVersion};
use crate::metadata::uri::file_uri_to_path;

/// Path of an Iceberg table's version hint. Its presence shows that the table exists.
pub(crate) const TABLE_VERSION_HINT: &str = "metadata/version-hint.text";

impl MetadataStore {
    /// Checks that the data root `root` may write the stream, and commits the new path if the root was moved. The
    /// metadata copy is not accessed; it is updated once the stream is served.
    ///
    /// # Errors
    /// [`MetadataError::DataRootCopied`] if the original data root still exists, [`MetadataError::DataRootMoved`] if
    /// tables were moved with it, or an I/O error.
    pub(crate) async fn relocate(
        &self,
        root: &Path,
        record: &JournalStreamMetadata,
        current: MetadataVersion,
    ) -> Result<MetadataVersion, MetadataError> {
        let mut metadata = current.metadata.clone();
        if !relocate_if_verifiable(&mut metadata, root, record)? {
            return Ok(current);
        }
        let manifest = self.carry_over_manifest(&current).await?;
        self.commit_local(metadata, manifest, None).await
    }
}

impl StreamMetadata {
    /// Whether the metadata names `root` as the stream's writer. The writer may have taken over tables inside another
    /// data root.
    fn is_written_by(&self, root: &Path) -> bool {
        self.data_root.as_ref().is_some_and(|writer| is_same_directory(Path::new(writer), root))
    }

    /// Makes `store` report an unmounted volume, instead of a missing Iceberg table, when the directory that contains
    /// the stream's local tables is absent.
    ///
    /// For tables inside a data root, that directory is the recorded root path, which is a symlink after a move.
    pub(crate) fn require_directory(&self, store: &ObjectStoreClient) {
        let root = || data_root_of(self.live_log.published.as_deref()?, &self.stream);
        if let Some(stream_dir) = root().and_then(|root| self.former_stream_dir(&root)) {
            store.require_nonempty_directory(stream_dir);
        } else if let Some(directory) = self.required_directory().or_else(root) {
            store.require_directory(directory);
        }
    }

    /// Returns the stream's directory in `root`, if `root` is the data root that the stream was restored from and the
    /// stream was not deleted there. The caller treats a missing or empty directory as an unmounted volume.
    fn former_stream_dir(&self, root: &Path) -> Option<PathBuf> {
        let stream_dir = root.join(&self.stream);
        // A missing stream directory means that the stream was deleted only if the data root's trash directory exists;
        // otherwise the volume may be unmounted. A journal file would prove nothing, because any startup creates one.
        let is_deleted = || stream_dir.symlink_metadata().is_err() && root.join(TRASH_DIRECTORY).is_dir();
        (self.owner.is_some() && !self.is_written_by(root) && !is_deleted()).then_some(stream_dir)
    }

    fn required_directory(&self) -> Option<PathBuf> {
        self.external_directory().filter(|_| self.has_directory)
    }

    /// Returns the configured local table directory, or `None` for a bucket or the default location in a data root. It
    /// is created only with the first metadata version, so its absence means an unmounted volume.
    pub(crate) fn external_directory(&self) -> Option<PathBuf> {
        let published = self.live_log.published.as_deref()?;
        file_uri_to_path(published).filter(|_| data_root_of(published, &self.stream).is_none())
    }

    /// Returns the URI prefix for the Iceberg table of the stream's next log, named `log`.
    ///
    /// The live log's prefix is reused, unless it is inside a log directory of `root`, which retention deletes with its
    /// log. All tables of a stream use the same spelling of the data root path.
    ///
    /// # Errors
    /// Fails if the data root path is not valid in a URI.
    pub(crate) fn next_prefix(&self, root: &Path, log: &str) -> Result<String, MetadataError> {
        let Some(published) = &self.live_log.published else { return default_table_prefix(root, &self.stream, log) };
        match data_root_of(published, &self.stream).filter(|recorded_root| is_same_directory(recorded_root, root)) {
            Some(recorded_root) => default_table_prefix(&recorded_root, &self.stream, log),
            None => Ok(published.clone()),
        }
    }

    /// Finds the URI prefix of an existing Iceberg table for `log`, given the previous log's prefix `before`.
    ///
    /// Tries both prefixes that [`StreamMetadata::next_prefix`] can choose: first `before` itself, which a restoring
    /// data root uses, then the log's default prefix in the same data root.
    pub(crate) fn find_successor_prefix(&self, before: Option<&str>, log: &str) -> Option<String> {
        let own =
            data_root_of(before?, &self.stream).and_then(|root| default_table_prefix(&root, &self.stream, log).ok());
        before.map(str::to_owned).into_iter().chain(own).find(|prefix| has_table(prefix, log))
    }

    /// Whether the table prefix `published` belongs to another data root: it is inside a data root other than `root`,
    /// and the stream metadata does not name `root` as the stream's writer.
    #[must_use]
    pub(crate) fn is_in_other_data_root(&self, published: &str, root: &Path) -> bool {
        !self.is_written_by(root)
            && data_root_of(published, &self.stream).is_some_and(|other| !is_same_directory(&other, root))
    }

    /// Whether the data root that contains the table of `log` lists that table under a different stream UUID.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn is_referenced_by_other_stream(&self, published: &str, log: &str) -> Result<bool, MetadataError> {
        let Some(root) = data_root_of(published, &self.stream) else { return Ok(false) };
        let Some(other_metadata) = MetadataStore::read_local_if_valid(&root, &self.stream)? else { return Ok(false) };
        let is_same_prefix = |prefix: &str| {
            file_uri_to_path(prefix).zip(file_uri_to_path(published)).is_some_and(|(a, b)| is_same_directory(&a, &b))
        };
        Ok(other_metadata.stream_id != self.stream_id
            && other_metadata.tables().any(|(prefix, name)| name == log && is_same_prefix(prefix)))
    }
}

/// Records a move of the data root in the stream metadata like [`relocate`], unless `root` may be a copy and the table
/// volume is unmounted. The original data root may still exist on that volume, so the move cannot be confirmed, and
/// maintenance later rejects the stream.
pub(crate) fn relocate_if_verifiable(
    metadata: &mut StreamMetadata,
    root: &Path,
    record: &JournalStreamMetadata,
) -> Result<bool, MetadataError> {
    let is_unmounted = || metadata.required_directory().is_some_and(|directory| check_mounted(&directory).is_err());
    if !metadata.is_written_by(root) && is_unmounted() && may_be_stale_copy(root, record) {
        return relocate(&mut metadata.clone(), root).map(|_| false);
    }
    relocate(metadata, root)
}

/// Updates the metadata to name `root` as the stream's writer. Returns whether the metadata changed.
///
/// # Errors
/// [`MetadataError::DataRootCopied`] if the original data root still exists, or [`MetadataError::DataRootMoved`] if
/// tables were moved with it.
fn relocate(metadata: &mut StreamMetadata, root: &Path) -> Result<bool, MetadataError> {
    if metadata.is_written_by(root) {
        return Ok(false);
    }
    let writer = metadata.data_root.as_ref().map(PathBuf::from);
    let stream = metadata.stream.clone();
    let copied = |original: &Path| MetadataError::DataRootCopied {
        stream: stream.clone(),
        original: original.to_owned(),
        current: root.to_owned(),
    };
    if let Some(writer) = writer.as_deref().filter(|writer| data_root_has_stream(writer, metadata)) {
        return Err(copied(writer));
    }
    let foreign_root =
        |published: &str| data_root_of(published, &stream).filter(|other| !is_same_directory(other, root));
    // A table in another data root does not indicate a copy or a move if this data root took the table over by
    // restoring the stream. Such tables stay where they are, and their volume may be unmounted.
    let is_taken_over = |other: &Path| writer.as_deref().is_some_and(|writer| !is_same_directory(writer, other));
    let mut changed = writer.is_some();
    for (published, log) in metadata.tables() {
        let Some(other) = foreign_root(published) else { continue };
        changed = true;
        let is_duplicated = has_table(&default_table_prefix(root, &stream, log)?, log);
        // Older stream metadata does not record which data root writes the stream. In that case, distinguish a copied
        // data root from a restored one by the table: only a copy has its own duplicate of it.
        let is_restored =
            is_taken_over(&other) || writer.is_none() && data_root_has_stream(&other, metadata) && !is_duplicated;
        // Reject a table that exists in two data roots even if the other root's journal is gone: erasures and retention
        // would reach only one of the two tables.
        if has_table(published, log) && (is_duplicated || other.join(JOURNAL_FILE).exists()) && !is_restored {
            return Err(copied(&other));
        }
    }
    let live = &metadata.live_log;
    let recorded = live.published.as_deref().unwrap_or_default();
    if let Some(other) = foreign_root(recorded)
        && !(metadata.owner.is_some() && is_taken_over(&other))
        && !has_table(recorded, &live.name)
    {
        let default = default_table_prefix(root, &stream, &live.name)?;
        let gone =
            |log: &FinishedLogMetadata| log.published.as_deref().is_none_or(|prefix| !has_table(prefix, &log.name));
        let may_have_moved =
            file_uri_to_path(&default).is_none_or(|path| may_exist(&path.join(&live.name).join(TABLE_VERSION_HINT)));
        if may_have_moved || metadata.sealed_logs.iter().any(gone) {
            return Err(MetadataError::DataRootMoved { stream, original: other, current: root.to_owned() });
        }
        metadata.live_log.published = Some(validated_default_prefix(root, &stream, &live.name)?);
    }
    if changed {
        metadata.data_root = root.to_str().map(str::to_owned);
    }
    Ok(changed)
}

/// Refuses to create tables under an empty `prefix` while other streams expect theirs there, which means its volume is
/// not mounted.
pub(crate) fn check_sibling_directories(root: &Path, prefix: &Path) -> Result<(), MetadataError> {
    let entries = |directory: &Path| directory.read_dir().into_iter().flatten().flatten();
    if entries(prefix).next().is_some() {
        return Ok(());
    }
    // Skip streams with unreadable metadata; that error is reported when those streams are opened.
    let streams = entries(root)
        .filter_map(|stream_dir| MetadataStore::read_local(root, stream_dir.file_name().to_str()?).ok()?);
    let required = streams.filter_map(|current| current.metadata.required_directory());
    Ok(required.filter(|other| other.parent() == Some(prefix)).try_for_each(|other| check_mounted(&other))?)
}

/// Whether the table of `log` exists under the prefix `published`. Always true for a bucket prefix, which cannot move.
pub(crate) fn has_table(published: &str, log: &str) -> bool {
    file_uri_to_path(published).is_none_or(|path| path.join(log).join(TABLE_VERSION_HINT).exists())
}

/// Inverse of [`default_table_prefix`]: returns the data root that contains the prefix `published`, if it has the
/// default form.
pub(crate) fn data_root_of(published: &str, stream: &str) -> Option<PathBuf> {
    let log = file_uri_to_path(published)?;
    let log = log.to_str()?.strip_suffix("/published")?;
    let (stream_dir, log) = log.rsplit_once('/')?;
    log_number(stream, log)?;
    stream_dir.strip_suffix(stream)?.strip_suffix('/').map(PathBuf::from)
}

/// Derives the configured table prefix from a table URI. Returns `None` for the default location in a data root.
pub(crate) fn external_prefix<'a>(table: &'a str, stream: &JournalStreamMetadata) -> Option<&'a str> {
    let published = table.strip_suffix(stream.log.as_str())?.strip_suffix('/')?;
    let prefix = published.strip_suffix(stream.name.as_str())?.strip_suffix('/')?;
    data_root_of(published, &stream.name).is_none().then_some(prefix)
}

/// Whether the data root at `root` contains this stream, compared by UUID.
pub(crate) fn data_root_has_stream(root: &Path, metadata: &StreamMetadata) -> bool {
    if !root.join(JOURNAL_FILE).exists() {
        return false;
    }
    // If the data root's metadata for this stream name is unreadable, assume that it describes the same stream.
    MetadataStore::read_local(root, &metadata.stream).map_or(true, |other_metadata| {
        other_metadata.is_some_and(|other_metadata| other_metadata.metadata.stream_id == metadata.stream_id)
    })
}

/// Whether the prefix `published` is inside `<root>/<directory>`, through any path that resolves to `root`. The
/// directory need not exist.
pub(crate) fn is_inside(published: &str, root: &Path, directory: &str) -> bool {
    file_uri_to_path(published).is_some_and(|path| {
        path.ancestors().any(|above| path.starts_with(above.join(directory)) && is_same_directory(above, root))
    })
}

/// Whether the table at `location` is inside one of the log directories of `stream` in the data root `root`.
pub(crate) fn is_inside_log_dir(location: &str, root: &Path, stream: &str) -> bool {
    let mut logs = location.split('/').filter(|name| log_number(stream, name).is_some());
    logs.any(|log| is_inside(location, root, &format!("{stream}/{log}")))
}

/// Whether the table prefix `published` is inside a log directory (`<data root>/<stream>/<log>`) of another stream or
/// another data root, even if that log does not exist yet.
pub(crate) fn is_inside_foreign_log_dir(published: &str, root: &Path, stream: &str) -> bool {
    let is_foreign = |log: &Path| -> Option<bool> {
        let stream_dir = log.parent()?;
        let (its_root, its_stream) = (stream_dir.parent()?, stream_dir.file_name()?.to_str()?);
        log_number(its_stream, log.file_name()?.to_str()?)?;
        Some(may_exist(&its_root.join(JOURNAL_FILE)) && !(its_stream == stream && is_same_directory(its_root, root)))
    };
    file_uri_to_path(published).is_some_and(|path| path.ancestors().any(|log| is_foreign(log) == Some(true)))
}

#[cfg(test)]
mod tests;
