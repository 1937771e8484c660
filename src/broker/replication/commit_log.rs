//! The journal writer's side of replication: passes each transaction to the leader task.

use std::sync::{Arc, mpsc};

use streamcast_journal::{CommitLog, CommitLogError, LogPosition};

use super::leader::{LeaderRequest, RequestSender};
use super::state::{POLL_INTERVAL, ReplicationState};

/// Makes each commit wait until its transaction is in the log.
pub(super) struct SyncCommitLog(pub RequestSender);

impl SyncCommitLog {
    fn request(&self, body: Option<Vec<u8>>, give_up: &dyn Fn() -> bool) -> Result<LogPosition, CommitLogError> {
        let (reply, result) = mpsc::sync_channel(1);
        // The channel has room for a request of each sender, so this fails only if the leader task has ended.
        self.0.try_send(LeaderRequest::Append { body, reply }).map_err(|_| CommitLogError::Fenced)?;
        loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(position) => return Ok(LogPosition { slot: position.slot, digest: position.digest }),
                Err(mpsc::RecvTimeoutError::Disconnected) => return Err(CommitLogError::Fenced),
                Err(mpsc::RecvTimeoutError::Timeout) if give_up() => return Err(CommitLogError::Abandoned),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
            }
        }
    }
}

impl CommitLog for SyncCommitLog {
    fn append(
        &mut self,
        _: u64,
        body: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Option<LogPosition>, CommitLogError> {
        self.request(Some(body), give_up).map(Some)
    }

    fn barrier(&mut self, give_up: &dyn Fn() -> bool) -> Result<(), CommitLogError> {
        self.request(None, give_up).map(drop)
    }
}

/// Queues each transaction once it is committed.
pub(super) struct AsyncCommitLog {
    pub state: Arc<ReplicationState>,
    /// The transaction whose commit is under way.
    pub held: Option<Vec<u8>>,
}

impl CommitLog for AsyncCommitLog {
    fn append(
        &mut self,
        sequence: u64,
        body: Vec<u8>,
        _: &dyn Fn() -> bool,
    ) -> Result<Option<LogPosition>, CommitLogError> {
        let mut progress = self.state.lock();
        if progress.has_ended {
            return Err(CommitLogError::Fenced);
        }
        // Readers see the transaction before `committed` is called, so barriers must cover it from now on.
        (progress.accepted_sequence, self.held) = (sequence, Some(body));
        Ok(None)
    }

    fn committed(&mut self) {
        if let Some(body) = self.held.take() {
            self.state.enqueue(body);
        }
    }

    fn barrier(&mut self, _: &dyn Fn() -> bool) -> Result<(), CommitLogError> {
        if self.state.lock().has_ended { Err(CommitLogError::Fenced) } else { Ok(()) }
    }
}
