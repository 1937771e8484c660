//! Reading the copy of a stream's documents that lies beside its tables. It outlives the data root, and tells one that was put back
//! from a backup what has happened since.

use std::path::Path;

use super::claim::{claimants_copy, copy_in};
use super::commit::{Current, Documents, check_owner};
use super::files;
use super::model::Document;
use super::place::has_table;
use crate::error::LakeError;

/// What the place of a stream's tables says about the document of a data root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Nothing against it.
    Current,
    /// The log that takes rows here is over.
    Ended,
    /// It knows of an erasure at this offset, which is still to be given out here.
    Erased(i64),
    /// Rows are kept for another time: so many microseconds, or for ever.
    Retained(Option<i64>),
}

impl Documents {
    /// The current document beside the tables of `document`, or else its plain copy. In a bucket it may be another stream's;
    /// on disk one that makes no sense is none.
    ///
    /// # Errors
    /// When there is no way to the bucket, or a file cannot be read or makes no sense.
    pub async fn copy_of(&self, document: &Document) -> Result<Option<Current>, LakeError> {
        match document.bucket_prefix() {
            Some(prefix) => self.shelf_below(prefix)?.current_or_plain(&self.stream).await,
            None => self.copy_in_directory(document).await,
        }
    }

    pub(super) async fn copy_in_directory(&self, document: &Document) -> Result<Option<Current>, LakeError> {
        let Some(directory) = document.chosen_directory() else { return Ok(None) };
        unless_damaged(self.shelf_in(&copy_in(&directory, &document.stream_id))?.current_or_plain(&self.stream).await)
    }

    /// The current document of the stream that has its tables in `directory` now.
    ///
    /// # Errors
    /// When a file cannot be read or makes no sense.
    pub async fn of_claimant(&self, directory: &Path) -> Result<Option<Current>, LakeError> {
        let Some(copy) = claimants_copy(directory)? else { return Ok(None) };
        self.shelf_in(&copy)?.current(&self.stream).await
    }

    /// Refuses a stream whose tables' place is no longer its own, where no table need tell: its owner may have none of this log, or have
    /// deleted the stream, and the next of the name has no owner. On disk the claim tells, whatever has become of the copy.
    ///
    /// # Errors
    /// [`LakeError::Owned`], [`LakeError::Replaced`], [`LakeError::Deleted`], and when a bucket does not tell.
    pub async fn check_place(&self, ours: &Document) -> Result<(), LakeError> {
        match self.own_copy(ours).await {
            Ok(Some(copy)) => check_owner(&copy.document, ours),
            Ok(None) | Err(LakeError::Io { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The copy of `ours`, unless there is none or it makes no sense.
    async fn own_copy(&self, ours: &Document) -> Result<Option<Current>, LakeError> {
        let replaced = || LakeError::Replaced { location: ours.live_log.table() };
        // Without the claim the copy may still tell.
        if matches!(ours.has_lost_directory(&self.root), Ok(true)) {
            return Err(replaced());
        }
        match self.copy_of(ours).await {
            Ok(Some(copy)) if copy.document.stream_id != ours.stream_id => Err(replaced()),
            // This data root may have written a plain copy itself, if it stood still while the stream was deleted.
            Ok(Some(copy)) if copy.version.is_none() => self.check_not_deleted(ours).await.map(|()| Some(copy)),
            Ok(Some(copy)) => Ok(Some(copy)),
            Err(error @ (LakeError::Store(_) | LakeError::Io { .. } | LakeError::Later { .. })) => Err(error),
            _ if ours.has_copy(&self.root) => self.check_not_deleted(ours).await.map(|()| None),
            _ => Ok(None),
        }
    }

    /// Compares the document of the data root, whose next row gets the offset `end`, with its copy. Of one that makes
    /// no sense, or is of a data root that has restored the stream, whoever writes there is told.
    ///
    /// # Errors
    /// [`LakeError::Replaced`], [`LakeError::Deleted`], and when the copy or the data root cannot be read.
    pub async fn standing(&self, ours: &Current, end: i64) -> Result<Standing, LakeError> {
        let Some(copy) = self.own_copy(&ours.document).await? else { return Ok(Standing::Current) };
        let (here, there) = (&ours.document, &copy.document);
        Ok(if check_owner(there, here).is_err() {
            Standing::Current
        } else if here.has_ended_in(there) {
            Standing::Ended
        } else if let Some(last) =
            unless_damaged(self.holes(&copy).await)?.and_then(|holes| holes.end()).filter(|last| *last > end)
        {
            Standing::Erased(last - 1)
        } else if there.retention != here.retention && self.is_later(&copy, ours).await? {
            Standing::Retained(there.retention)
        } else {
            Standing::Current
        })
    }

    /// Whether a later log has followed `log`, which takes rows by the current document of the data root. For tables on disk without a
    /// copy: a backup that is copied over the data root sets the hint back, and leaves the later versions. A crash before the hint leaves
    /// one, too, so it counts only with what comes after the hint: that the table of `log` `is_marked`, or the table of a later log.
    ///
    /// # Errors
    /// When the data root cannot be read.
    pub async fn has_gone_on_at_home(&self, log: &str, is_marked: bool) -> Result<bool, LakeError> {
        let home = self.shelf_at_home()?;
        let Some(ours) = unless_damaged(home.current(&self.stream).await)? else { return Ok(false) };
        let here = &ours.document;
        if here.retirement.is_some() || here.live_log.name != log {
            return Ok(false);
        }
        let mut later = home.names().await?;
        // Also of the same number: this start has written a version if that of the backup lacked the stamp of its first row.
        let lowest = Some(ours.number().unwrap_or(0));
        later.retain(|name| files::version_number(name) >= lowest && ours.version.as_ref() != Some(name));
        for name in later {
            let Some(bytes) = home.beside(&name).await? else { continue };
            let Ok(there) = Document::parse(&String::from_utf8_lossy(&bytes)) else { continue };
            if there.stream_id == here.stream_id
                && there.owner == here.owner
                && here.is_older_than(&there.live_log.name)
                && (is_marked || there.tables().any(|(prefix, log)| here.is_older_than(log) && has_table(prefix, log)))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `copy` was written after the document `own` of a data root. Either may have been put back from a backup.
    ///
    /// # Errors
    /// When versions cannot be listed.
    pub async fn is_later(&self, copy: &Current, own: &Current) -> Result<bool, LakeError> {
        let (there, here) = (&copy.document, &own.document);
        if here.has_ended_in(there) || there.has_ended_in(here) {
            return Ok(here.has_ended_in(there));
        }
        // Two restores may have gone on from the same number, and earlier programs began anew.
        if there.owner != here.owner {
            return Ok(there.owner.as_ref().map(|owner| &owner.at) >= here.owner.as_ref().map(|owner| &owner.at));
        }
        let Some(version) = self.version_of(copy).await? else { return Ok(false) };
        // Higher numbers do not tell: a data root has versions that the copy never gets.
        let names = files::names(Path::new(own.directory()))?;
        let oldest = names.iter().filter_map(|name| files::version_number(name)).min();
        Ok(!names.contains(&version) && files::version_number(&version) > oldest)
    }

    /// The name of a document's version. A plain copy, which is read for want of a sound hint, is taken for that of the newest.
    async fn version_of(&self, current: &Current) -> Result<Option<String>, LakeError> {
        if current.version.is_some() {
            return Ok(current.version.clone());
        }
        let shelf = self.shelf_below(current.directory())?;
        let versions = shelf.names().await?.into_iter().filter(|name| files::version_number(name).is_some());
        Ok(versions.max_by_key(|name| files::version_number(name)))
    }
}

/// For a copy that can be done without.
///
/// # Errors
/// All others of `read`.
pub fn unless_damaged<T>(read: Result<Option<T>, LakeError>) -> Result<Option<T>, LakeError> {
    read.or_else(|error| {
        if matches!(error, LakeError::Damaged { .. } | LakeError::Foreign { .. }) { Ok(None) } else { Err(error) }
    })
}
