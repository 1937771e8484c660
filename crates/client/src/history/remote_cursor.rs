//! Copies a cursor file to a bucket and back. As on disk, the object holds the offset and `KEY.id` the stream's id.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_proto::{check_bucket_name, check_object_key, split_s3_uri};
use streamcast_store::ObjectStoreClient;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::subscribe::cursor::{SavedConsumerOffset, SavedOffsetFile};
use crate::subscribe::subscription::SubscribeError;

/// Longest time for which the last upload delays closing a subscription.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A cursor file and the object that is its copy.
pub(crate) struct RemoteCursor {
    store: ObjectStoreClient,
    uri: String,
    path: PathBuf,
    interval: Duration,
    uploaded: Option<SavedConsumerOffset>,
}

impl RemoteCursor {
    pub(super) fn new(
        store: ObjectStoreClient,
        uri: &str,
        path: &Path,
        interval: Duration,
    ) -> Result<Self, SubscribeError> {
        let is_object = split_s3_uri(uri).is_some_and(|(bucket, key)| {
            !key.is_empty() && !uri.ends_with('/') && check_bucket_name(bucket).and(check_object_key(key)).is_ok()
        });
        if !is_object {
            return Err(SubscribeError::InvalidCursorUri("expected an object, s3://BUCKET/KEY"));
        }
        Ok(Self { store, uri: uri.to_owned(), path: path.to_owned(), interval, uploaded: None })
    }

    /// Returns the position in the bucket; `None` if there is none or it is unreadable.
    pub(crate) async fn download(&self) -> Option<SavedConsumerOffset> {
        let position = self.try_download().await;
        position.inspect_err(|error| tracing::warn!(uri = self.uri, %error, "cannot download the cursor")).ok()?
    }

    async fn try_download(&self) -> Result<Option<SavedConsumerOffset>, Box<dyn Error + Send + Sync>> {
        let Some(offset) = self.store.get(&self.uri).await? else { return Ok(None) };
        let id = self.store.get(&self.id_uri()).await?;
        let stream_id = id.map(|id| String::from_utf8_lossy(&id).trim().to_owned()).filter(|id| !id.is_empty());
        Ok(Some(SavedConsumerOffset { offset: str::from_utf8(&offset)?.trim().parse()?, stream_id }))
    }

    /// Uploads the file's position if it has changed.
    async fn try_upload(&mut self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let path = self.path.clone();
        let saved = spawn_blocking(move || SavedOffsetFile::new(&path).load()).await??;
        let Some(position) = saved.filter(|saved| Some(saved) != self.uploaded.as_ref()) else { return Ok(()) };
        if self.uploaded.is_none() {
            self.store.put(&self.id_uri(), position.stream_id.clone().unwrap_or_default().into()).await?;
        }
        self.store.put(&self.uri, position.offset.to_string().into()).await?;
        self.uploaded = Some(position);
        Ok(())
    }

    fn id_uri(&self) -> String {
        format!("{}.id", self.uri)
    }
}

/// The task that uploads a cursor file. Dropping it stops the uploads.
pub(crate) struct CursorUploader {
    task: JoinHandle<()>,
    finish: Option<oneshot::Sender<()>>,
}

impl CursorUploader {
    pub(crate) fn start(mut cursor: RemoteCursor) -> Self {
        let (finish, mut finished) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut is_last = false;
            while !is_last {
                is_last = timeout(cursor.interval, &mut finished).await.is_ok();
                if let Err(error) = cursor.try_upload().await {
                    tracing::warn!(uri = cursor.uri, %error, "cannot upload the cursor");
                }
            }
        });
        Self { task, finish: Some(finish) }
    }

    /// Uploads once more, and stops.
    pub(crate) async fn finish(mut self) {
        self.finish = None;
        if timeout(LAST_UPLOAD_TIMEOUT, &mut self.task).await.is_err() {
            tracing::warn!("the last upload of the cursor timed out");
        }
    }
}

impl Drop for CursorUploader {
    fn drop(&mut self) {
        self.task.abort();
    }
}
