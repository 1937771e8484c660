//! `ingest` into a running broker, which gets the converted rows through the admin API.

use serde_json::Value;
use streamcast_client::{ClientError, HttpStatusError};
use streamcast_columnar::TableLayout;
use streamcast_streams::{
    AdminError, AdminErrorKind, AdminRequest, LoadArgs, LoadChunk, LoadPlan, LoadRowsArgs, LoadTarget, LoadedRows,
    LocalLoadTarget, lifecycle_error,
};

use crate::cli::admin::{AdminCallError, BrokerConnection};

/// Size limit of the rows in one request, unless one row is larger.
const MAX_PART_BYTES: usize = 8 << 20;

pub(super) struct RemoteLoadTarget<'a> {
    broker: &'a BrokerConnection,
    /// The next request of the running upload, without its rows.
    next: Option<LoadRowsArgs>,
    /// Whether the broker has answered once. Until then, an unreachable address is more likely wrong than restarting.
    has_answered: bool,
}

impl<'a> RemoteLoadTarget<'a> {
    pub(super) fn new(broker: &'a BrokerConnection) -> Self {
        Self { broker, next: None, has_answered: false }
    }
}

fn not_begun() -> AdminCallError {
    AdminCallError::Transport(ClientError::Protocol("the load has not begun".to_owned()))
}

impl From<AdminError> for AdminCallError {
    fn from(error: AdminError) -> Self {
        Self::Operation(error)
    }
}

impl LoadTarget for RemoteLoadTarget<'_> {
    type Error = AdminCallError;

    fn begin(&mut self, args: &LoadArgs) -> Result<LoadPlan, AdminCallError> {
        let plan: LoadPlan = self.broker.call(AdminRequest::LoadBegin(args.clone()), &drop)?;
        self.has_answered = true;
        self.next = Some(LoadRowsArgs {
            stream: args.stream.clone(),
            upload: plan.upload.clone(),
            part: 0,
            input: 0,
            first_row: 0,
            rows: Default::default(),
        });
        Ok(plan)
    }

    fn push(&mut self, chunk: LoadChunk, layout: &TableLayout) -> Result<(), AdminCallError> {
        let next = self.next.as_mut().ok_or_else(not_begun)?;
        next.input = chunk.input;
        next.first_row = chunk.first_row;
        for (rows, data) in chunk.rows.to_ipc(layout, MAX_PART_BYTES).map_err(lifecycle_error)? {
            self.broker.call_with_data::<Value>(AdminRequest::LoadRows(next.clone()), &data)?;
            next.part += 1;
            next.first_row += rows as u64;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<LoadedRows, AdminCallError> {
        let LoadRowsArgs { stream, upload, part, .. } = self.next.take().ok_or_else(not_begun)?;
        self.broker.call(AdminRequest::LoadCommit { stream, upload, parts: part }, &drop)
    }

    fn abort(&mut self) {
        if let Some(LoadRowsArgs { stream, upload, .. }) = self.next.take() {
            // A broker that does not get this discards the upload after a while.
            let _ = self.broker.call::<Value>(AdminRequest::LoadAbort { stream, upload }, &drop);
        }
    }

    fn is_transient(&self, error: &AdminCallError) -> bool {
        match error {
            AdminCallError::Operation(error) => error.kind == AdminErrorKind::Unavailable,
            AdminCallError::Transport(ClientError::Http(status)) => matches!(status, HttpStatusError::Other(502..=504)),
            AdminCallError::Transport(_) => self.has_answered,
        }
    }

    fn is_refusal(error: &AdminCallError) -> bool {
        matches!(error, AdminCallError::Operation(error) if LocalLoadTarget::is_refusal(error))
    }
}
