//! Locations of a stream's tables relative to data roots, and their update after a data root was moved.
//!
//! Tables reference their files by absolute path, so those in the default location cannot move with their data root.

use std::path::{Path, PathBuf};

use streamcast_journal::JOURNAL_FILE;
use streamcast_proto::{JournalStreamMetadata, TRASH_DIRECTORY};
use streamcast_store::{ObjectStoreClient, check_mounted, is_same_directory, local_uri};
use streamcast_sys::may_exist;
use streamcast_table::{StreamMetadata, log_number};

use crate::metadata::error::MetadataError;
use crate::metadata::init::{default_table_prefix, validated_default_prefix};
use crate::metadata::store::{MetadataStore, MetadataVersion};
use crate::metadata::uri::file_uri_to_path;
use crate::ownership::root_identity;

/// Path of an Iceberg table's version hint. Its presence shows that the table exists.
pub(crate) const TABLE_VERSION_HINT: &str = "metadata/version-hint.text";

impl MetadataStore {
    /// Checks that the data root `root` may write the stream, and commits the new path if the root was moved. The
    /// metadata copy is not accessed; it is updated once the stream is served.
    ///
    /// # Errors
    /// [`MetadataError::DataRootMoved`], or an I/O error.
    pub(crate) async fn relocate(
        &self,
        root: &Path,
        current: MetadataVersion,
    ) -> Result<MetadataVersion, MetadataError> {
        let mut metadata = current.metadata.clone();
        if !relocate(&mut metadata, root)? {
            return Ok(current);
        }
        let manifest = self.carry_over_manifest(&current).await?;
        self.commit_local(metadata, manifest, None).await
    }
}

/// The locations of a stream's tables and ownership record, relative to a data root.
pub trait TableLocations {
    /// Whether the metadata names `root` as the stream's writer. The writer may have taken over tables inside another
    /// data root.
    fn is_written_by(&self, root: &Path) -> bool;

    /// Returns the path of the data root that writes the stream.
    fn writer_root(&self) -> Option<&Path>;

    /// Returns the URI of the directory that holds the stream's ownership record: `<prefix>/<stream>`, or the stream's
    /// directory in the data root that contains its tables.
    fn ownership_prefix(&self) -> String;

    /// Whether the ownership record is outside the stream's directory in the data root `root`.
    fn has_external_record(&self, root: &Path) -> bool;

    /// Whether the stream keeps a metadata copy next to its tables, which is the case if they are in a bucket or in a
    /// configured directory outside its directory in the data root `root`.
    #[must_use]
    fn has_copy(&self, root: &Path) -> bool;

    /// Makes `store` report an unmounted volume, instead of a missing Iceberg table, when the directory that contains
    /// the stream's local tables is absent.
    ///
    /// For tables inside a data root, that directory is the recorded root path, which is a symlink after a move.
    fn require_directory(&self, store: &ObjectStoreClient);

    /// Returns the stream's directory in `root`, if `root` is the data root that the stream was restored from and the
    /// stream was not deleted there. The caller treats a missing or empty directory as an unmounted volume.
    fn former_stream_dir(&self, root: &Path) -> Option<PathBuf>;

    /// Returns the configured local table directory, or `None` for a bucket or the default location in a data root. It
    /// is created only with the first metadata version, so its absence means an unmounted volume.
    fn external_directory(&self) -> Option<PathBuf>;

    /// Returns the URI prefix for the Iceberg table of the stream's next log, named `log`.
    ///
    /// The live log's prefix is reused, unless it is inside a log directory of `root`, which retention deletes with its
    /// log. All tables of a stream use the same spelling of the data root path.
    ///
    /// # Errors
    /// Fails if the data root path is not valid in a URI.
    fn next_prefix(&self, root: &Path, log: &str) -> Result<String, MetadataError>;

    /// Finds the URI prefix of an existing Iceberg table for `log`, given the previous log's prefix `before`.
    ///
    /// Tries both prefixes that [`StreamMetadata::next_prefix`] can choose: first `before` itself, which a restoring
    /// data root uses, then the log's default prefix in the same data root.
    fn find_successor_prefix(&self, before: Option<&str>, log: &str) -> Option<String>;

    /// Whether the table prefix `published` belongs to another data root: it is inside a data root other than `root`,
    /// and the stream metadata does not name `root` as the stream's writer.
    #[must_use]
    fn is_in_other_data_root(&self, published: &str, root: &Path) -> bool;

    /// Whether the data root that contains the table of `log` lists that table under a different stream UUID.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn is_referenced_by_other_stream(&self, published: &str, log: &str) -> Result<bool, MetadataError>;

    /// Checks that all tables are in a bucket, where another machine can take them over.
    ///
    /// # Errors
    /// [`MetadataError::LocalTableInGroup`].
    fn check_replicable(&self) -> Result<(), MetadataError>;
}

impl TableLocations for StreamMetadata {
    fn is_written_by(&self, root: &Path) -> bool {
        self.writer_root().is_some_and(|writer| is_same_directory(writer, root))
    }

    fn writer_root(&self) -> Option<&Path> {
        self.owner.as_ref().filter(|owner| !owner.data_root.is_empty()).map(|owner| Path::new(&owner.data_root))
    }

    fn ownership_prefix(&self) -> String {
        let published = self.live_log.published.as_deref().unwrap_or_default();
        let in_root = data_root_of(published, &self.stream).map(|root| local_uri(&root.join(&self.stream)));
        in_root.unwrap_or_else(|| published.to_owned())
    }

    fn has_external_record(&self, root: &Path) -> bool {
        !is_inside(&self.ownership_prefix(), root, &self.stream)
    }

    fn has_copy(&self, root: &Path) -> bool {
        self.bucket_prefix().is_some() || self.external_directory().is_some() && self.has_external_record(root)
    }

    fn require_directory(&self, store: &ObjectStoreClient) {
        let root = || data_root_of(self.live_log.published.as_deref()?, &self.stream);
        if let Some(stream_dir) = root().and_then(|root| self.former_stream_dir(&root)) {
            store.require_nonempty_directory(stream_dir);
        } else if let Some(directory) = self.external_directory().or_else(root) {
            store.require_directory(directory);
        }
    }

    fn former_stream_dir(&self, root: &Path) -> Option<PathBuf> {
        let stream_dir = root.join(&self.stream);
        // A missing stream directory means that the stream was deleted only if the data root's trash directory exists;
        // otherwise the volume may be unmounted. A journal file would prove nothing, because any startup creates one.
        let is_deleted = || stream_dir.symlink_metadata().is_err() && root.join(TRASH_DIRECTORY).is_dir();
        (self.writer_root().is_some() && !self.is_written_by(root) && !is_deleted()).then_some(stream_dir)
    }

    fn external_directory(&self) -> Option<PathBuf> {
        let published = self.live_log.published.as_deref()?;
        file_uri_to_path(published).filter(|_| data_root_of(published, &self.stream).is_none())
    }

    fn next_prefix(&self, root: &Path, log: &str) -> Result<String, MetadataError> {
        let Some(published) = &self.live_log.published else { return default_table_prefix(root, &self.stream, log) };
        match data_root_of(published, &self.stream).filter(|recorded_root| is_same_directory(recorded_root, root)) {
            Some(recorded_root) => default_table_prefix(&recorded_root, &self.stream, log),
            None => Ok(published.clone()),
        }
    }

    fn find_successor_prefix(&self, before: Option<&str>, log: &str) -> Option<String> {
        let own =
            data_root_of(before?, &self.stream).and_then(|root| default_table_prefix(&root, &self.stream, log).ok());
        before.map(str::to_owned).into_iter().chain(own).find(|prefix| has_table(prefix, log))
    }

    fn is_in_other_data_root(&self, published: &str, root: &Path) -> bool {
        !self.is_written_by(root)
            && data_root_of(published, &self.stream).is_some_and(|other| !is_same_directory(&other, root))
    }

    fn is_referenced_by_other_stream(&self, published: &str, log: &str) -> Result<bool, MetadataError> {
        let Some(root) = data_root_of(published, &self.stream) else { return Ok(false) };
        let Some(other_metadata) = MetadataStore::read_local_if_valid(&root, &self.stream)? else { return Ok(false) };
        let is_same_prefix = |prefix: &str| {
            file_uri_to_path(prefix).zip(file_uri_to_path(published)).is_some_and(|(a, b)| is_same_directory(&a, &b))
        };
        Ok(other_metadata.stream_id != self.stream_id
            && other_metadata.tables().any(|(prefix, name)| name == log && is_same_prefix(prefix)))
    }

    fn check_replicable(&self) -> Result<(), MetadataError> {
        match self.tables().find(|(prefix, _)| !streamcast_proto::is_s3_uri(prefix)) {
            Some((prefix, _)) => {
                Err(MetadataError::LocalTableInGroup { stream: self.stream.clone(), location: prefix.to_owned() })
            }
            None => Ok(()),
        }
    }
}

/// Updates the paths in the metadata after the data root was moved or copied to `root`. Returns whether it changed.
///
/// # Errors
/// [`MetadataError::DataRootMoved`] if the original still has the stream or contained one of its tables.
pub(crate) fn relocate(metadata: &mut StreamMetadata, root: &Path) -> Result<bool, MetadataError> {
    let (stream, live) = (&metadata.stream, &metadata.live_log);
    let table_root = |published: &str| data_root_of(published, stream);
    let live_root = live.published.as_deref().and_then(table_root);
    let writer = metadata.writer_root().map(Path::to_owned).or_else(|| live_root.clone());
    let Some(writer) = writer.filter(|writer| !is_same_directory(writer, root)) else { return Ok(false) };
    let was_inside = |other: &PathBuf| *other == writer || is_same_directory(other, &writer);
    let mut is_bound = data_root_has_stream(&writer, metadata);
    for (published, log) in metadata.tables().filter(|(prefix, _)| table_root(prefix).as_ref().is_some_and(was_inside))
    {
        let here = file_uri_to_path(&default_table_prefix(root, stream, log)?);
        let has_moved = here.is_none_or(|path| may_exist(&path.join(log).join(TABLE_VERSION_HINT)));
        is_bound |= has_moved || has_table(published, log) || metadata.sealed_logs.iter().any(|it| it.name == log);
    }
    if is_bound {
        return Err(MetadataError::DataRootMoved {
            stream: stream.clone(),
            original: writer,
            current: root.to_owned(),
        });
    }
    let moves_tables = live_root.as_ref().is_some_and(was_inside);
    if moves_tables {
        metadata.live_log.published = Some(validated_default_prefix(root, stream, &live.name)?);
    }
    let owner = metadata.owner.get_or_insert_default();
    // A copy keeps the original's path until it has its own epoch, in case the original is on an unmounted volume.
    let is_updated = moves_tables || owner.holder.is_empty() || owner.holder == root_identity(root)?;
    if is_updated {
        owner.data_root = root.display().to_string();
    }
    Ok(is_updated)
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
    let required = streams.filter_map(|current| current.metadata.external_directory());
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
