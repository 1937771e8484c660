//! Keeps a named cursor on the broker up to date.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::client::Client;
use crate::control::typed::ApiError;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct CursorWriter {
    client: Client,
    stream: String,
    stream_id: Option<String>,
    name: String,
    /// The offset below which the consumer has handled all rows; 0 before it has one.
    handled: AtomicU64,
    /// The stored offset. The lock keeps the requests in order.
    saved: Mutex<u64>,
}

impl CursorWriter {
    /// Starts a task that stores the position for as long as the writer exists.
    pub(super) fn start(client: Client, stream: String, stream_id: Option<String>, name: String) -> Arc<Self> {
        let writer = Arc::new(Self { client, stream, stream_id, name, handled: 0.into(), saved: Mutex::new(0) });
        let weak = Arc::downgrade(&writer);
        tokio::spawn(async move {
            while let Some(writer) = weak.upgrade() {
                if let Err(error) = writer.save().await {
                    tracing::warn!(%error, stream = writer.stream, cursor = writer.name, "cannot store a cursor");
                }
                drop(writer);
                tokio::time::sleep(SAVE_INTERVAL).await;
            }
        });
        writer
    }

    pub(super) fn mark_handled(&self, position: u64) {
        self.handled.store(position, Relaxed);
    }

    pub(super) async fn save(&self) -> Result<(), ApiError> {
        let mut saved = self.saved.lock().await;
        let handled = self.handled.load(Relaxed);
        if *saved != handled {
            match self.client.set_cursor_of((&self.stream, self.stream_id.as_deref()), &self.name, handled).await {
                // The cursor of a deleted stream is gone with it.
                Ok(()) | Err(ApiError::Broker { status: 404 | 410, .. }) => *saved = handled,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
