//! Deleting the documents of a stream that is no more from the bucket that has a copy of them.

use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::steps::step;
use streamcast_table::owner::Owner;

use super::commit::{Current, Documents};
use super::model::Document;
use super::{files, holes};
use crate::error::LakeError;

impl Documents {
    /// Deletes the stream's documents below `prefix`, if that is in a bucket: what names the current version goes after
    /// everything else, so that a call that was cut off can be made again. Documents that are not those of the stream of
    /// `document` stay. Nothing but files of documents is deleted.
    ///
    /// # Errors
    /// When the bucket cannot be read or written.
    pub async fn remove_below(&self, prefix: &str, document: &Document) -> Result<(), LakeError> {
        if !is_in_bucket(prefix) || !self.is_owned_below(prefix, document).await? {
            return Ok(());
        }
        let shelf = self.shelf_below(prefix)?;
        let current = match self.current_below(prefix).await {
            // A hint that came late names a version that an earlier call has deleted.
            Err(LakeError::Damaged { .. }) => None,
            current => current?.and_then(|current| current.version),
        };
        let names = shelf.names().await?;
        let is_document = |name: &&String| {
            files::version_number(name).is_some() || files::manifest_number(name).is_some() || *name == holes::NAME
        };
        for name in names.iter().filter(is_document).filter(|name| Some(*name) != current.as_ref()) {
            shelf.delete_beside(name).await?;
        }
        step("remove: older documents are deleted");
        shelf.delete_plain().await?;
        step("remove: plain documents are deleted");
        shelf.delete_beside(files::HINT).await?;
        step("remove: the hint of documents is deleted");
        if let Some(version) = current {
            shelf.delete_beside(&version).await?;
        }
        Ok(())
    }

    /// Whether what is below `prefix` is the stream's that `document` describes, and was not restored by another data root
    /// since, as far as documents there tell: nobody else's are there.
    ///
    /// # Errors
    /// When they cannot be read.
    pub async fn is_owned_below(&self, prefix: &str, document: &Document) -> Result<bool, LakeError> {
        let there = match self.shelf_below(prefix)?.current_or_plain(&self.stream).await {
            Ok(None) if !is_in_bucket(prefix) => self.copy_in_directory(document).await,
            there => there,
        };
        // A plain copy may be that of a former data root which came late.
        if matches!(there, Err(LakeError::Damaged { .. }) | Ok(Some(Current { version: None, .. })))
            || document.has_damaged_claim()?
        {
            // Once another data root has deleted it, what is there is the next stream's, whether that can be told or not.
            match self.check_not_deleted(document).await {
                Err(LakeError::Deleted { .. }) => return Ok(false),
                outcome => outcome?,
            }
        }
        match there {
            Ok(there) => Ok(there.is_none_or(|Current { document: there, .. }| {
                there.stream_id == document.stream_id && Owner::admits(there.owner.as_ref(), document.owner.as_ref())
            })),
            Err(LakeError::Foreign { .. }) => Ok(false),
            // A deletion that was cut off may leave a hint that names nothing.
            Err(LakeError::Damaged { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }
}
