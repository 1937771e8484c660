//! Converts the Arrow IPC body of an insert to JSON.

use std::sync::Arc;

use bytes::Bytes;
use streamcast_columnar::PublishedArrowRows;
use streamcast_proto::{PublishFrameError, truncate_detail};
use tokio::sync::OwnedSemaphorePermit;

use crate::ErrorKind;
use crate::entries::error::RequestError;
use crate::entries::limits::MAX_BODY_BYTES;
use crate::entries::memory_budget::shrink_to;
use crate::entries::service::{DurableStream, StreamService};

impl StreamService {
    /// Returns the rows of the IPC stream `body` as the body of a JSON insert, with its memory reservation. The size
    /// limits of such an insert apply.
    ///
    /// # Errors
    /// `Invalid` for an invalid stream, `Unprocessable` if its columns or values do not fit, `TooLarge` above a limit,
    /// `Busy` without memory.
    pub async fn arrow_to_json(
        &self,
        stream: &Arc<DurableStream>,
        (permit, body): (Option<OwnedSemaphorePermit>, Bytes),
    ) -> Result<(Option<OwnedSemaphorePermit>, Bytes), RequestError> {
        let format = stream.arrow_format(None)?;
        // A small body can expand, so the largest result is reserved. Holding two reservations could deadlock.
        drop(permit);
        let permit = self.reserve_body_memory(MAX_BODY_BYTES).await?;
        let convert = move || {
            let rows = PublishedArrowRows::decode(&body, &format).map_err(|error| match &error {
                PublishFrameError::BadFrame(detail) => RequestError::invalid(truncate_detail(detail)),
                PublishFrameError::Rejected(detail) => {
                    RequestError::new(ErrorKind::Unprocessable, "validation_failed", truncate_detail(detail))
                }
            })?;
            if rows.first_seq.is_some() {
                return Err(RequestError::invalid("streamcast.seq is only supported on WebSocket connections"));
            }
            if rows.ndjson.len() > MAX_BODY_BYTES {
                return Err(RequestError::too_large(format!("as JSON, the rows exceed {MAX_BODY_BYTES} bytes")));
            }
            let key = &rows.idempotency_key;
            let start = format!(r#"{{"idempotencyKey":{},"returnEntryIds":false,"entries":"#, serde_json::json!(key));
            Ok(rows.to_array_between(&start, "}"))
        };
        let body = self.run_blocking(convert).await?;
        Ok((shrink_to(permit, body.len()), body.into()))
    }
}
