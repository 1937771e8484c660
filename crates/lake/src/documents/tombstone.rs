//! What stays of a stream that was restored, once it is deleted. The data root from which it was taken may still have it, and only the
//! owner in its tables and documents has kept that one from writing there.

use streamcast_proto::schema::json;
use streamcast_table::owner::Owner;

use super::commit::Documents;
use super::model::Document;
use super::remote::Objects;
use crate::error::LakeError;

/// How the name of the file in `PREFIX/NAME` begins; the stream's UUID follows. No log is called like it.
const FILE: &str = ".deleted-";

impl Documents {
    /// Leaves the owner of `document`, if it has one, beside the tables that the data root has deleted. A former owner that deletes
    /// the stream as well changes nothing.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(crate) async fn leave_tombstone(&self, document: &Document) -> Result<(), LakeError> {
        let Some(owner) = &document.owner else { return Ok(()) };
        let (objects, path) = self.tombstone(document)?;
        objects.swap(&path, None, serde_json::json!(owner).to_string().into_bytes()).await.map(drop)
    }

    /// For a stream that was deleted and is restored all the same, from a backup or from what was left: it has an owner again.
    pub(super) async fn remove_tombstone(&self, document: &Document) -> Result<(), LakeError> {
        let (objects, path) = self.tombstone(document)?;
        objects.delete(&path).await
    }

    /// Refuses a stream that another data root has restored and deleted. While its copy has a version, that tells.
    ///
    /// # Errors
    /// [`LakeError::Deleted`], and when the file cannot be read.
    pub(super) async fn check_not_deleted(&self, ours: &Document) -> Result<(), LakeError> {
        let (objects, path) = self.tombstone(ours)?;
        let Some(bytes) = objects.get(&path).await? else { return Ok(()) };
        // Its name says what matters.
        let by = json::deserialize::<Owner>(&bytes).ok();
        if by.is_some() && Owner::admits(by.as_ref(), ours.owner.as_ref()) {
            return Ok(());
        }
        let by = by.map_or_else(|| "a data root that had restored it".to_owned(), |owner| owner.to_string());
        Err(LakeError::Deleted { stream: ours.stream.clone(), by, path })
    }

    fn tombstone(&self, document: &Document) -> Result<(&dyn Objects, String), LakeError> {
        let (objects, directory) = self.objects_below(document.live_log.published.as_deref().unwrap_or_default())?;
        Ok((objects, format!("{directory}/{FILE}{}", document.stream_id.replace('/', "-"))))
    }
}
