//! The journal writer's side of replication: passes each transaction to the leader task.

use std::sync::{Arc, mpsc};

use streamcast_journal::{CommitLog, CommitLogError, LogPosition};

use super::leader::{LeaderRequest, RequestSender};
use super::state::{POLL_INTERVAL, ReplicationState};

/// Makes each commit wait until its transaction is in the log.
pub(super) struct SyncCommitLog {
    pub state: Arc<ReplicationState>,
    pub requests: RequestSender,
}

impl SyncCommitLog {
    fn request(&self, body: Option<Vec<u8>>, give_up: &dyn Fn() -> bool) -> Result<LogPosition, CommitLogError> {
        let (reply, result) = mpsc::sync_channel(1);
        // The channel has room for a request of each sender, so this fails only if the leader task has ended.
        self.requests.try_send(LeaderRequest::Append { body, reply }).map_err(|_| CommitLogError::Fenced)?;
        self.state.process.commits.while_waiting_for_log(|| {
            loop {
                match result.recv_timeout(POLL_INTERVAL) {
                    Ok(position) => return Ok(LogPosition { slot: position.slot, digest: position.digest }),
                    Err(mpsc::RecvTimeoutError::Disconnected) => return Err(CommitLogError::Fenced),
                    Err(mpsc::RecvTimeoutError::Timeout) if give_up() => return Err(CommitLogError::Abandoned),
                    Err(mpsc::RecvTimeoutError::Timeout) => {}
                }
            }
        })
    }
}

impl CommitLog for SyncCommitLog {
    fn append(
        &mut self,
        sequence: u64,
        body: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Option<LogPosition>, CommitLogError> {
        self.state.lock().uncommitted_sequence = Some(sequence);
        self.request(Some(body), give_up).map(Some)
    }

    fn committed(&mut self) {
        self.state.lock().uncommitted_sequence = None;
        self.state.news.notify();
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

    fn rolled_back(&mut self) {
        if self.held.take().is_some() {
            self.state.lock().accepted_sequence -= 1;
        }
    }

    fn barrier(&mut self, _: &dyn Fn() -> bool) -> Result<(), CommitLogError> {
        if self.state.lock().has_ended { Err(CommitLogError::Fenced) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use streamcast_lake::ReplicationBarrier as _;
    use streamcast_sys::ProcessState;

    use super::*;
    use streamcast_config::{ReplicationConfig, ReplicationMode};

    #[tokio::test]
    async fn a_barrier_does_not_wait_for_a_transaction_that_failed_to_commit() {
        let config = ReplicationConfig::new(ReplicationMode::Async, "s3://bucket/group");
        let state = Arc::new(ReplicationState::new(config, Arc::new(ProcessState::new(1)), false, Duration::ZERO));
        let mut log = AsyncCommitLog { state: Arc::clone(&state), held: None };
        assert_eq!(log.append(1, vec![1], &|| false), Ok(None));
        assert_eq!(state.wait().now_or_never(), None);
        log.rolled_back();
        assert_eq!(state.wait().now_or_never(), Some(true));
    }
}
