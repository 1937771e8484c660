//! The leader's side of replication: the [`CommitLog`] trait and its place in a commit.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::body::BodyEncoder;
use super::state::{self, LogPosition};
use crate::admin::transaction::TransactionFailure;
use crate::error::JournalError;

/// Reason why a [`CommitLog`] call did not succeed. Either halts the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommitLogError {
    /// Another node has claimed the log.
    #[error("another node has claimed the log")]
    Fenced,
    /// The call ended without an answer from the log, which may still store the body.
    #[error("the log did not answer")]
    Abandoned,
}

/// The replication log of a leader. Called on the writer thread, or on the thread that uses an unstarted
/// [`Journal`](crate::Journal).
///
/// A blocking method must poll `give_up` at least every 100 ms, and return [`CommitLogError::Abandoned`] once it is
/// true.
pub trait CommitLog: Send {
    /// Receives the body of a transaction after its statements and before its `COMMIT`.
    ///
    /// A synchronous log blocks until the body is durable, and returns its position. If the `COMMIT` then fails, the
    /// journal halts.
    ///
    /// An asynchronous log returns `None`, and must not send the body before [`Self::committed`]. If the `COMMIT` fails,
    /// the next body has the same `sequence` and replaces this one.
    ///
    /// # Errors
    /// The transaction is rolled back, and the journal halts.
    fn append(
        &mut self,
        sequence: u64,
        body: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Option<LogPosition>, CommitLogError>;

    /// Reports that the transaction of the last body is committed locally. Must not block.
    fn committed(&mut self) {}

    /// Reports that the `COMMIT` of an asynchronous log's last body has failed. Must not block.
    fn rolled_back(&mut self) {}

    /// Blocks until this node is known to have been the leader at some time after the call began. Precedes answers
    /// that write nothing, which a deposed leader would give from stale data.
    ///
    /// # Errors
    /// The answers are withheld, and the journal halts.
    fn barrier(&mut self, give_up: &dyn Fn() -> bool) -> Result<(), CommitLogError>;
}

/// Reason why a replicated journal accepts no further changes until it is reopened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JournalHalt {
    /// Another node has claimed the log.
    #[error("another node has claimed the log")]
    Fenced,
    /// A wait for the log ended without an answer.
    #[error("the log did not answer")]
    Abandoned,
    /// The log has a transaction whose local `COMMIT` failed with this error.
    #[error("a logged transaction failed to commit: {0}")]
    CommitFailed(String),
}

/// Cloneable view of a journal's use of its [`CommitLog`]. No method waits for the writer.
#[derive(Debug, Clone, Default)]
pub struct ReplicationMonitor(Arc<MonitorState>);

#[derive(Debug, Default)]
struct MonitorState {
    halt: OnceLock<JournalHalt>,
    wait: Mutex<LogWait>,
}

#[derive(Debug, Default)]
struct LogWait {
    since: Option<Instant>,
    limit: Option<Duration>,
}

impl ReplicationMonitor {
    /// The reason why the journal has halted, if it has.
    #[must_use]
    pub fn halted(&self) -> Option<JournalHalt> {
        self.0.halt.get().cloned()
    }

    /// Duration so far of the [`CommitLog`] call in progress, if there is one.
    #[must_use]
    pub fn waiting_for(&self) -> Option<Duration> {
        self.wait().since.map(|since| since.elapsed())
    }

    /// Makes the current and all later [`CommitLog`] calls give up once they have taken `limit`. Call it before a
    /// shutdown waits for the writer. The lowest limit applies.
    pub fn limit_waits(&self, limit: Duration) {
        let mut wait = self.wait();
        wait.limit = Some(wait.limit.map_or(limit, |earlier| earlier.min(limit)));
    }

    fn wait(&self) -> MutexGuard<'_, LogWait> {
        self.0.wait.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Halts the journal, and returns the error for the current request.
    fn halt(&self, reason: JournalHalt) -> JournalError {
        tracing::error!(%reason, "the journal accepts no further changes");
        JournalError::Halted(self.0.halt.get_or_init(|| reason).clone())
    }
}

/// The replication state that accompanies the journal's write connection.
#[derive(Default)]
pub(crate) struct ReplicationLink {
    /// Whether the journal belongs to a group.
    pub is_member: bool,
    pub log: Option<Box<dyn CommitLog>>,
    pub monitor: ReplicationMonitor,
    /// Whether a call to the log has succeeded since the current jobs were collected, so that they need no barrier.
    pub is_confirmed: bool,
}

/// Proof that the open transaction's body was passed to the log. Must be settled after `COMMIT`.
#[must_use]
pub(crate) struct AppendedBody {
    is_durable: bool,
}

impl ReplicationLink {
    /// Whether changes must be logged.
    pub(crate) fn is_active(&self) -> bool {
        self.is_member || self.log.is_some()
    }

    pub(crate) fn require_not_halted(&self) -> Result<(), JournalError> {
        self.monitor.halted().map_or(Ok(()), |reason| Err(JournalError::Halted(reason)))
    }

    /// Fails if a change could not be logged.
    pub(crate) fn require_leader(&self) -> Result<(), JournalError> {
        self.require_not_halted()?;
        if self.is_member && self.log.is_none() { Err(JournalError::NotLeader) } else { Ok(()) }
    }

    /// Passes the open transaction's body to the log, and stores its sequence number and position in that transaction.
    /// After an error the caller must roll back.
    pub(crate) fn append(
        &mut self,
        connection: &Connection,
        body: BodyEncoder,
    ) -> Result<AppendedBody, TransactionFailure> {
        let sequence = state::advance_sequence(connection, 1)?;
        let position = self.call(|log, give_up| log.append(sequence, body.finish(sequence), give_up))?;
        if let Some(position) = &position {
            state::advance_position(connection, position).map_err(|error| self.halt_after(&error))?;
        }
        Ok(AppendedBody { is_durable: position.is_some() })
    }

    /// Reports the result of the `COMMIT` that followed [`Self::append`]. Fails if the log has a transaction that the
    /// journal lacks, because that must not be reported as a failed commit.
    pub(crate) fn settle(
        &mut self,
        appended: AppendedBody,
        committed: Result<(), &rusqlite::Error>,
    ) -> Result<(), JournalError> {
        match committed {
            Ok(()) => self.log.iter_mut().for_each(|log| log.committed()),
            Err(error) if appended.is_durable => return Err(self.halt_after(error)),
            Err(_) => self.log.iter_mut().for_each(|log| log.rolled_back()),
        }
        Ok(())
    }

    /// Confirms leadership before an answer that writes nothing.
    pub(crate) fn confirm(&mut self) -> Result<(), JournalError> {
        if !self.is_active() {
            return Ok(());
        }
        if self.is_confirmed { self.require_leader() } else { self.call(|log, give_up| log.barrier(give_up)) }
    }

    fn halt_after(&self, error: &rusqlite::Error) -> JournalError {
        self.monitor.halt(JournalHalt::CommitFailed(error.to_string()))
    }

    fn call<T>(
        &mut self,
        call: impl FnOnce(&mut dyn CommitLog, &dyn Fn() -> bool) -> Result<T, CommitLogError>,
    ) -> Result<T, JournalError> {
        self.require_not_halted()?;
        let log = self.log.as_mut().ok_or(JournalError::NotLeader)?;
        let (monitor, since) = (&self.monitor, Instant::now());
        monitor.wait().since = Some(since);
        let result = call(log.as_mut(), &|| monitor.wait().limit.is_some_and(|limit| since.elapsed() >= limit));
        monitor.wait().since = None;
        self.is_confirmed = result.is_ok();
        result.map_err(|error| {
            monitor.halt(match error {
                CommitLogError::Fenced => JournalHalt::Fenced,
                CommitLogError::Abandoned => JournalHalt::Abandoned,
            })
        })
    }
}
