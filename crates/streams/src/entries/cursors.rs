//! Stores and deletes named cursors (docs/reference/subscriptions.md#named-cursors).

use streamcast_journal::Command;
use streamcast_proto::{FIRST_OFFSET, is_managed_name};
use streamcast_sys::CursorName;

use super::error::{ErrorKind, RequestError};
use super::service::{DurableStream, StreamService};

/// Maximum number of one principal's cursors on one stream.
const MAX_CURSORS: usize = 1_000;

impl StreamService {
    /// Stores the offset at which a cursor's consumer resumes, or deletes the cursor if `offset` is `None`.
    ///
    /// # Errors
    /// `Invalid` for a bad name or an offset beyond the stream's end, and `Conflict` if the owner has too many cursors.
    pub async fn set_cursor(
        &self,
        stream: &DurableStream,
        cursor: CursorName,
        offset: Option<i64>,
    ) -> Result<(), RequestError> {
        if !is_managed_name(&cursor.name) {
            return Err(RequestError::invalid(
                "a cursor's name has up to 128 ASCII letters, digits, _, . and -, and starts with a letter or digit",
            ));
        }
        let end = stream.end();
        if offset.is_some_and(|offset| !(FIRST_OFFSET..=end).contains(&offset)) {
            return Err(RequestError::invalid(format!(
                "offset must be from {FIRST_OFFSET} to the stream's end, {end}"
            )));
        }
        let others =
            stream.served.shared.cursors.lock().keys().filter(|it| it.owner == cursor.owner && **it != cursor).count();
        if offset.is_some() && others >= MAX_CURSORS {
            let message = format!("the caller has {MAX_CURSORS} cursors on this stream; delete one first");
            return Err(RequestError::new(ErrorKind::Conflict, "too_many_cursors", message));
        }
        let CursorName { owner, name } = cursor;
        self.run_command(Command::SetCursor { stream: stream.journal_id, owner, name, offset }, None).await.map(drop)
    }
}
