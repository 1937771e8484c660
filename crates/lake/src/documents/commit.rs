//! Committing a version of a stream's document.
//!
//! In each place: the manifest if there is a new one, the version under a name that was never used, the hint, the
//! plain copies, and then what is too old goes. A crash leaves the hint on a complete version. A stream whose tables
//! are not in the data root has a copy of its documents beside them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::FutureExt as _;
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::disk::may_exist;
use streamcast_sys::steps::step;
use streamcast_table::columns::read_manifest_parquet;
use streamcast_table::owner::Owner;

use super::copy::unless_damaged;
use super::files::{self, Places};
use super::model::Document;
use super::remote::{Disk, Objects};
use crate::error::LakeError;

/// Versions that are kept.
const KEPT_VERSIONS: usize = 10;

/// Which place is written first: what a document promises must not be shown before the place that matters has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The data root, then the copy beside the tables.
    HomeFirst,
    /// The copy, then the data root: for what takes rows away from readers. A copy on disk has no readers: where it cannot be
    /// written it is left to [`Documents::complete_current`], for it is by such changes that a full disk gets room.
    CopyFirst,
}

/// What a commit does with the statistics of finished logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The new version names the manifest that the current one names.
    Keep,
    /// There is none any more.
    Clear,
    /// These bytes.
    Replace(Vec<u8>),
}

/// A document as it was read.
#[derive(Debug, Clone, PartialEq)]
pub struct Current {
    /// The name of its version; `None` if only the plain copy is there.
    pub version: Option<String>,
    /// What it says.
    pub document: Document,
    /// Where it was read.
    pub source: String,
}

impl Current {
    /// The directory, or the prefix in a bucket, that it was read from.
    pub(super) fn directory(&self) -> &str {
        self.source.rsplit_once('/').map_or("", |(directory, _)| directory)
    }
}

/// The documents of one stream.
#[derive(Debug, Clone)]
pub struct Documents {
    pub(super) stream: String,
    pub(super) root: PathBuf,
    bucket: Option<Arc<dyn Objects>>,
}

/// The hint of a place as it was read.
#[derive(Debug, Clone)]
enum Hint {
    /// Whatever it says: no other data root writes there.
    Any,
    /// There was none. The first is a stream's claim of a place in a bucket.
    Missing,
    Bytes(Vec<u8>),
}

/// One place with documents.
#[derive(Debug, Clone)]
pub(super) struct Shelf<'a> {
    pub(super) objects: &'a dyn Objects,
    pub(super) places: Places,
    /// What its hint has to say still for a version to be written.
    hint: Hint,
}

impl Documents {
    /// The documents of `stream` below the absolute path `root`. `bucket` is used if its tables are in one.
    #[must_use]
    pub fn new(root: &Path, stream: &str, bucket: Option<Arc<dyn Objects>>) -> Self {
        Self { stream: stream.to_owned(), root: root.to_owned(), bucket }
    }

    /// The current document of the data root.
    ///
    /// # Errors
    /// When a file cannot be read or makes no sense.
    pub async fn current(&self) -> Result<Option<Current>, LakeError> {
        self.shelf_at_home()?.current(&self.stream).await
    }

    /// The current document of a stream in the data root at `root`, without waiting: only the disk is asked.
    ///
    /// # Errors
    /// When a file cannot be read or makes no sense.
    pub fn read_home(root: &Path, stream: &str) -> Result<Option<Current>, LakeError> {
        // panics: never, whatever the disk is asked for is there at once
        Self::new(root, stream, None).current().now_or_never().expect("the disk does not wait")
    }

    /// The current document of the data root, or its plain copy where the hint or the version is damaged. For whoever only has to know
    /// where the tables are, and whose.
    ///
    /// # Errors
    /// When a file cannot be read, or neither makes sense.
    pub(crate) async fn current_or_plain(&self) -> Result<Option<Current>, LakeError> {
        self.shelf_at_home()?.current_or_plain(&self.stream).await
    }

    /// The same without waiting, for whoever asks whose something is: documents that make no sense are nobody's.
    ///
    /// # Errors
    /// When the disk does not tell what there is.
    pub fn sound_at_home(root: &Path, stream: &str) -> Result<Option<Document>, LakeError> {
        // panics: never, whatever the disk is asked for is there at once
        let found = Self::new(root, stream, None).current_or_plain().now_or_never().expect("the disk does not wait");
        match found {
            Err(error @ LakeError::Io { .. }) => Err(error),
            found => Ok(found.ok().flatten().map(|current| current.document)),
        }
    }

    /// The current document below a prefix: `s3://…`, or `file://…` and a path.
    ///
    /// # Errors
    /// When there is no way to a bucket, or a file cannot be read or makes no sense.
    pub async fn current_below(&self, prefix: &str) -> Result<Option<Current>, LakeError> {
        self.shelf_below(prefix)?.current(&self.stream).await
    }

    /// The bytes of the manifest that `current` names, from beside it; `None` if there is none. A damaged one counts as missing: it
    /// must replace no sound copy, and nothing has to wait for statistics.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub async fn manifest(&self, current: &Current) -> Result<Option<Vec<u8>>, LakeError> {
        let Some(name) = &current.document.manifest else { return Ok(None) };
        let directory = current.directory();
        let objects = if directory.contains("://") { self.bucket()? } else { &Disk };
        let uri = format!("{directory}/{name}");
        let Some(bytes) = objects.get(&uri).await? else { return Ok(None) };
        if let Err(error) = read_manifest_parquet(&uri, bytes.clone().into()) {
            tracing::warn!(stream = self.stream, %error, "the statistics of finished logs are passed over");
            return Ok(None);
        }
        Ok(Some(bytes))
    }

    /// What gives a new version the manifest of `current`, also in another place than that was read from.
    ///
    /// # Errors
    /// As [`Self::manifest`].
    pub async fn same_manifest(&self, current: &Current) -> Result<Change, LakeError> {
        Ok(self.manifest(current).await?.map_or(Change::Clear, Change::Replace))
    }

    /// Writes `document` as the next version. With `expected`, the name of the version it was made from, nothing is
    /// written if another one is current by now.
    ///
    /// # Errors
    /// [`LakeError::Changed`] in that case, or when a place cannot be written; what is written so far is then
    /// complete in itself, and writing the same again is right.
    pub async fn commit(
        &self,
        mut document: Document,
        manifest: Change,
        expected: Option<&Current>,
        order: Order,
    ) -> Result<Current, LakeError> {
        let home = self.shelf_at_home()?;
        let versions = Path::new(&home.places.versions);
        let changed = || LakeError::Changed { stream: self.stream.clone() };
        let _lock = match expected {
            Some(Current { version: Some(_), .. }) => files::lock_if_there(versions).await?.ok_or_else(changed)?,
            _ => files::lock(versions).await?,
        };
        let current = home.current(&self.stream).await?;
        if let Some(expected) = expected
            && current.as_ref().and_then(|current| current.version.as_ref()) != expected.version.as_ref()
        {
            return Err(changed());
        }
        let may_lag = order == Order::CopyFirst && document.bucket_prefix().is_none();
        let copy = self.copy_to_replace(current.as_ref().map_or(&document, |current| &current.document)).await;
        let (copy, there) = self.unless_lagging(may_lag, copy)?.unzip();
        let (version, manifest_name) = next_names([current.as_ref(), there.flatten().as_ref()]);
        let mut bytes = None;
        match manifest {
            Change::Clear => document.manifest = None,
            Change::Replace(new) => {
                document.manifest = Some(manifest_name);
                bytes = Some(new);
            }
            Change::Keep => {
                document.manifest = current.as_ref().and_then(|current| current.document.manifest.clone());
                if let Some(current) = &current {
                    bytes = self.manifest(current).await?;
                }
            }
        }
        if order == Order::HomeFirst {
            home.write(&version, &document, bytes.as_deref()).await?;
        }
        if let Some(copy) = copy {
            self.unless_lagging(may_lag, copy.write(&version, &document, bytes.as_deref()).await)?;
        }
        if order == Order::CopyFirst {
            home.write(&version, &document, bytes.as_deref()).await?;
        }
        Ok(Current { source: home.places.beside_hint(&version), version: Some(version), document })
    }

    /// Passes over a disk that is full or away, if the copy `may_lag`.
    fn unless_lagging<T: Default>(&self, may_lag: bool, outcome: Result<T, LakeError>) -> Result<T, LakeError> {
        match outcome {
            Err(error @ (LakeError::Io { .. } | LakeError::Store(_))) if may_lag => {
                tracing::warn!(stream = self.stream, %error, "the copy of the documents beside the tables follows later");
                Ok(T::default())
            }
            outcome => outcome,
        }
    }

    /// Where the copy is to be written and what is there, if a data root that has `ours` may replace that.
    pub(super) async fn copy_to_replace(
        &self,
        ours: &Document,
    ) -> Result<Option<(Shelf<'_>, Option<Current>)>, LakeError> {
        let Some(copy) = self.pinned_copy(ours).await? else { return Ok(None) };
        let there = copy.current(&self.stream).await;
        // On disk the claim and the tables say whose it is.
        let there = if ours.bucket_prefix().is_some() { there? } else { unless_damaged(there)? };
        if there.as_ref().is_none_or(|there| there.version.is_none()) {
            self.check_not_deleted(ours).await?;
        }
        check_may_replace(there.as_ref(), ours)?;
        Ok(Some((copy, there)))
    }

    /// Has the data root keep rows as long as its copy says already.
    ///
    /// # Errors
    /// When the data root cannot be read or written.
    pub async fn take_retention(&self, retention: Option<i64>) -> Result<(), LakeError> {
        let home = self.shelf_at_home()?;
        let _lock = files::lock(Path::new(&home.places.versions)).await?;
        let Some(current) = home.current(&self.stream).await? else { return Ok(()) };
        let (version, _) = next_names([Some(&current), None]);
        let manifest = self.manifest(&current).await?;
        home.write(&version, &Document { retention, ..current.document }, manifest.as_deref()).await
    }

    /// Writes `document` as the next version of the data root alone: nothing beside its tables is asked. Its number is above that
    /// of `after`, too: versions are pruned by their numbers, also by a former data root that comes late.
    ///
    /// # Errors
    /// When the data root cannot be written.
    pub async fn commit_at_home(
        &self,
        mut document: Document,
        manifest: Change,
        after: Option<&Current>,
    ) -> Result<Current, LakeError> {
        let home = self.shelf_at_home()?;
        let _lock = files::lock(Path::new(&home.places.versions)).await?;
        let (version, manifest_name) = next_names([home.current(&self.stream).await?.as_ref(), after]);
        let bytes = match manifest {
            Change::Replace(bytes) => Some(bytes),
            Change::Keep | Change::Clear => None,
        };
        document.manifest = bytes.as_ref().map(|_| manifest_name);
        home.write(&version, &document, bytes.as_deref()).await?;
        Ok(Current { source: home.places.beside_hint(&version), version: Some(version), document })
    }

    /// Writes what lies beside the current version of the data root: plain copies that a crash left old.
    pub(super) async fn complete_at_home(&self, current: &Current) -> Result<(), LakeError> {
        let home = self.shelf_at_home()?;
        let _lock = files::lock(Path::new(&home.places.versions)).await?;
        home.complete(&current.document, self.manifest(current).await?.as_deref()).await
    }

    /// Makes what lies beside the current version of each place complete: plain copies that a crash left old, and
    /// the copy of a version that only the data root has.
    ///
    /// # Errors
    /// When a place cannot be read or written.
    pub async fn complete_current(&self) -> Result<(), LakeError> {
        let home = self.shelf_at_home()?;
        let Some(_lock) = files::lock_if_there(Path::new(&home.places.versions)).await? else { return Ok(()) };
        match home.current(&self.stream).await? {
            Some(current) => self.complete_locked(&home, &current).await,
            None => Ok(()),
        }
    }

    /// Makes the current version of the data root that beside its tables, whoever wrote what is there, if `check` has nothing against
    /// it. In a bucket nobody has written between the two.
    ///
    /// # Errors
    /// That of `check`; [`LakeError::Changed`] if somebody has, and when a place cannot be read or written.
    pub async fn take_over<E: From<LakeError>>(
        &self,
        current: &Current,
        check: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let copy = self.pinned_copy(&current.document).await?;
        check.await?;
        let (Some(copy), Some(version)) = (copy, &current.version) else { return Ok(()) };
        let manifest = self.manifest(current).await?;
        copy.write(version, &current.document, manifest.as_deref()).await?;
        Ok(self.remove_tombstone(&current.document).await?)
    }

    async fn complete_locked(&self, home: &Shelf<'_>, current: &Current) -> Result<(), LakeError> {
        let manifest = self.manifest(current).await?;
        home.complete(&current.document, manifest.as_deref()).await?;
        let Some((copy, there)) = self.copy_to_replace(&current.document).await? else { return Ok(()) };
        // By the name of its version a copy is known to be no later than the data root.
        if there.is_some_and(|there| there.document == current.document && there.version == current.version) {
            copy.complete(&current.document, manifest.as_deref()).await?;
        } else if let Some(version) = &current.version {
            copy.write(version, &current.document, manifest.as_deref()).await?;
        }
        match current.document.bucket_prefix() {
            Some(_) => Ok(()),
            None => home.copy_holes(&copy).await,
        }
    }

    /// Where the copy is to be written. One in a bucket stays as it is now for whoever reads it through this, and takes no version
    /// once it has changed.
    async fn pinned_copy(&self, document: &Document) -> Result<Option<Shelf<'_>>, LakeError> {
        let Some(prefix) = document.bucket_prefix() else {
            return document.copy_on_disk(&self.root)?.map(|directory| self.shelf_in(&directory)).transpose();
        };
        let shelf = self.shelf_below(prefix)?;
        let hint = shelf.objects.get(&shelf.places.hint).await?.map_or(Hint::Missing, Hint::Bytes);
        Ok(Some(Shelf { hint, ..shelf }))
    }

    /// A file beside the versions of the place that `current` was read from: where it is, and its bytes if it is there.
    pub(super) async fn beside(&self, current: &Current, name: &str) -> Result<(String, Option<Vec<u8>>), LakeError> {
        let directory = current.directory();
        let objects = if directory.contains("://") { self.bucket()? } else { &Disk };
        let uri = match current.version {
            Some(_) => format!("{directory}/{name}"),
            None => Places::new(directory, &self.stream).beside_hint(name),
        };
        let bytes = objects.get(&uri).await?;
        Ok((uri, bytes))
    }

    /// Waits until the current version in the data root is that after a loss of power, too. Whoever wrote it may not have come so far.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn sync_home(&self) -> Result<(), LakeError> {
        let versions = PathBuf::from(self.shelf_at_home()?.places.versions);
        if may_exist(&versions) { files::sync_directory(&versions) } else { Ok(()) }
    }

    pub(super) fn shelf_at_home(&self) -> Result<Shelf<'static>, LakeError> {
        self.shelf_in(&self.root.join(&self.stream))
    }

    pub(super) fn shelf_in(&self, directory: &Path) -> Result<Shelf<'static>, LakeError> {
        let text =
            directory.to_str().ok_or_else(|| LakeError::Root { root: directory.to_owned(), why: "is not UTF-8" })?;
        Ok(Shelf { objects: &Disk, places: Places::new(text, &self.stream), hint: Hint::Any })
    }

    pub(super) fn shelf_below(&self, prefix: &str) -> Result<Shelf<'_>, LakeError> {
        let (objects, directory) = self.objects_below(prefix)?;
        Ok(Shelf { objects, places: Places::new(directory, &self.stream), hint: Hint::Any })
    }

    /// The way to the files below a prefix, and what it calls that.
    pub(super) fn objects_below<'a>(&self, prefix: &'a str) -> Result<(&dyn Objects, &'a str), LakeError> {
        let prefix = prefix.trim_end_matches('/');
        if is_in_bucket(prefix) {
            return Ok((self.bucket()?, prefix));
        }
        Ok((&Disk, prefix.strip_prefix("file://").unwrap_or(prefix)))
    }

    pub(super) fn bucket(&self) -> Result<&dyn Objects, LakeError> {
        self.bucket.as_deref().ok_or_else(|| LakeError::NoStore { stream: self.stream.clone() })
    }
}

impl Current {
    pub(super) fn number(&self) -> Option<u64> {
        files::version_number(self.version.as_deref()?)
    }
}

/// The names of the version that follows these, and of its manifest.
fn next_names(before: [Option<&Current>; 2]) -> (String, String) {
    let highest = before.into_iter().flatten().filter_map(Current::number).max().unwrap_or(0);
    files::version_names(highest.saturating_add(1))
}

/// Whether a data root that has `ours` may replace what is `there`: that is no other's, and knows of no later log, retirement or stream.
/// These always come to the data root first.
fn check_may_replace(there: Option<&Current>, ours: &Document) -> Result<(), LakeError> {
    let Some(Current { document: there, .. }) = there else { return Ok(()) };
    check_owner(there, ours)?;
    if there.stream_id != ours.stream_id || ours.has_ended_in(there) {
        return Err(LakeError::Outdated { stream: ours.stream.clone(), log: ours.live_log.name.clone() });
    }
    Ok(())
}

/// Whether what is `there` is not of a data root that has restored the stream from the one that has `ours`.
pub(super) fn check_owner(there: &Document, ours: &Document) -> Result<(), LakeError> {
    if let Some(owner) = there.owner.as_ref().filter(|owner| !Owner::admits(Some(owner), ours.owner.as_ref())) {
        return Err(LakeError::Owned { stream: ours.stream.clone(), owner: Box::new(owner.clone()) });
    }
    Ok(())
}

impl Shelf<'_> {
    /// Whether what is here may be changed for the stream that `document` describes.
    pub(super) async fn check_owner(&self, document: &Document) -> Result<(), LakeError> {
        check_may_replace(self.current(&document.stream).await?.as_ref(), document)
    }

    /// A file beside the versions.
    pub(super) async fn beside(&self, name: &str) -> Result<Option<Vec<u8>>, LakeError> {
        self.objects.get(&self.places.beside_hint(name)).await
    }

    /// The names of the files beside the versions.
    pub(super) async fn names(&self) -> Result<Vec<String>, LakeError> {
        self.objects.names(&self.places.versions).await
    }

    /// Deletes a file beside the versions.
    pub(super) async fn delete_beside(&self, name: &str) -> Result<(), LakeError> {
        self.objects.delete(&self.places.beside_hint(name)).await
    }

    /// Deletes the plain copies.
    pub(super) async fn delete_plain(&self) -> Result<(), LakeError> {
        self.objects.delete(&self.places.plain_manifest).await?;
        self.objects.delete(&self.places.plain).await
    }

    /// The current document, or its plain copy where the hint or the version is damaged.
    pub(super) async fn current_or_plain(&self, stream: &str) -> Result<Option<Current>, LakeError> {
        match self.current(stream).await {
            Err(error @ LakeError::Damaged { .. }) => {
                let plain = Self { hint: Hint::Missing, ..self.clone() };
                plain.current(stream).await?.ok_or(error).map(Some)
            }
            found => found,
        }
    }

    pub(super) async fn current(&self, stream: &str) -> Result<Option<Current>, LakeError> {
        let parse = |source: &str, bytes: Vec<u8>| {
            let damaged = |what| LakeError::Damaged { path: PathBuf::from(source), what };
            let text = String::from_utf8(bytes).map_err(|_| damaged("it is not UTF-8".to_owned()))?;
            let document = Document::parse(&text)
                .map_err(|what| Document::FORMATS.later(source, text.as_bytes()).unwrap_or_else(|| damaged(what)))?;
            if document.stream != stream {
                let (found, recorded) = (format!("{:?}", document.stream), format!("{stream:?}"));
                return Err(LakeError::Foreign { path: PathBuf::from(source), what: "stream", found, recorded });
            }
            Ok(document)
        };
        let hint = match &self.hint {
            Hint::Any => self.objects.get(&self.places.hint).await?,
            Hint::Missing => None,
            Hint::Bytes(bytes) => Some(bytes.clone()),
        };
        if let Some(hint) = hint {
            let damaged = |what| LakeError::Damaged { path: PathBuf::from(&self.places.hint), what };
            let version = String::from_utf8_lossy(&hint).trim().to_owned();
            if version.is_empty() || version.contains('/') {
                return Err(damaged("it names no version".to_owned()));
            }
            let source = self.places.beside_hint(&version);
            let Some(bytes) = self.objects.get(&source).await? else {
                return Err(damaged(format!("the version {version:?} that it names is missing")));
            };
            return Ok(Some(Current { document: parse(&source, bytes)?, version: Some(version), source }));
        }
        let Some(bytes) = self.objects.get(&self.places.plain).await? else { return Ok(None) };
        let source = self.places.plain.clone();
        Ok(Some(Current { document: parse(&source, bytes)?, version: None, source }))
    }

    async fn write(&self, version: &str, document: &Document, manifest: Option<&[u8]>) -> Result<(), LakeError> {
        if let (Some(name), Some(bytes)) = (&document.manifest, manifest) {
            let uri = self.places.beside_hint(name);
            if self.objects.get(&uri).await?.is_none() {
                self.objects.put(&uri, bytes.to_vec()).await?;
                step("document: manifest written");
            }
        }
        self.objects.put(&self.places.beside_hint(version), document.text().into_bytes()).await?;
        step("document: version written");
        self.write_hint(version, document).await?;
        step("document: hint written");
        self.complete(document, manifest).await?;
        step("document: plain copies written");
        self.prune(version).await
    }

    async fn write_hint(&self, version: &str, document: &Document) -> Result<(), LakeError> {
        let (was, refusal) = match &self.hint {
            Hint::Any => return self.objects.put(&self.places.hint, version.into()).await,
            Hint::Missing => (None, LakeError::Replaced { location: document.live_log.table() }),
            Hint::Bytes(was) => (Some(&was[..]), LakeError::Changed { stream: document.stream.clone() }),
        };
        if self.objects.swap(&self.places.hint, was, version.into()).await? {
            return Ok(());
        }
        self.delete_beside(version).await?;
        Err(refusal)
    }

    /// Writes the plain copies if they are not those of `document`.
    async fn complete(&self, document: &Document, manifest: Option<&[u8]>) -> Result<(), LakeError> {
        if let (Some(_), Some(bytes)) = (&document.manifest, manifest)
            && self.objects.get(&self.places.plain_manifest).await?.as_deref() != Some(bytes)
        {
            self.objects.put(&self.places.plain_manifest, bytes.to_vec()).await?;
            step("document: plain manifest written");
        }
        let text = document.plain_text().into_bytes();
        if self.objects.get(&self.places.plain).await?.as_deref() != Some(&text) {
            self.objects.put(&self.places.plain, text).await?;
        }
        Ok(())
    }

    /// Deletes all but the newest versions and the manifests that these name, and never `current`; and what a crash left half written.
    async fn prune(&self, current: &str) -> Result<(), LakeError> {
        let names = self.objects.names(&self.places.versions).await?;
        for name in names.iter().filter(|name| files::is_half_written(name)) {
            self.objects.delete(&self.places.beside_hint(name)).await?;
        }
        let mut versions: Vec<(u64, &str)> =
            names.iter().filter_map(|name| Some((files::version_number(name)?, name.as_str()))).collect();
        versions.sort_unstable();
        let surplus = versions.len().saturating_sub(KEPT_VERSIONS);
        let (old, kept) = versions.split_at(surplus);
        for (_, name) in old.iter().filter(|(_, name)| *name != current) {
            self.objects.delete(&self.places.beside_hint(name)).await?;
        }
        let manifests: Vec<&String> = names.iter().filter(|name| files::manifest_number(name).is_some()).collect();
        if manifests.is_empty() {
            return Ok(());
        }
        let mut named = Vec::new();
        for name in kept.iter().map(|(_, name)| *name).chain([current]) {
            let Some(bytes) = self.objects.get(&self.places.beside_hint(name)).await? else { continue };
            // A version that makes no sense is nobody's; what it might name stays.
            let Ok(text) = String::from_utf8(bytes) else { return Ok(()) };
            let Ok(document) = Document::parse(&text) else { return Ok(()) };
            named.extend(document.manifest);
        }
        for name in manifests.into_iter().filter(|name| !named.contains(name)) {
            self.objects.delete(&self.places.beside_hint(name)).await?;
        }
        Ok(())
    }
}
