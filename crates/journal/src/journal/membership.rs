//! Joining and leaving a replication group, and importing its checkpoints.

use std::path::Path;

use super::Journal;
use crate::admin::transaction::in_transaction;
use crate::error::JournalError;
use crate::replication::apply::scrub;
use crate::replication::checkpoint::{CheckpointFile, remove_if_present};
use crate::replication::commit_log::{CommitLog, ReplicationMonitor};
use crate::replication::state::ReplicationState;
use crate::storage::high_watermark::HIGH_WATERMARK_FILE;

impl Journal {
    /// Makes the journal's current contents the starting point of the log of `group`. From now on, it changes only
    /// through a [`CommitLog`] or by applying the log. Does nothing if it is already a member.
    ///
    /// # Errors
    /// Fails if the journal belongs to another group, or if SQLite fails.
    pub fn join_group(&mut self, group: &str) -> Result<(), JournalError> {
        match self.view().replication()? {
            Some(state) if state.group == group => Ok(()),
            Some(state) => Err(JournalError::GroupMismatch { found: state.group, expected: group.to_owned() }),
            None => {
                let sql = "INSERT INTO replication (one, group_id, sequence) VALUES (1, ?1, 0)";
                in_transaction(&mut self.connection, |connection| connection.execute(sql, [group]))
                    .map_err(|failed| failed.into_error("join a replication group", &self.path))?;
                self.link.is_member = true;
                Ok(())
            }
        }
    }

    /// Removes the journal from its replication group, if it has one, and drops its [`CommitLog`].
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn leave_group(&mut self) -> Result<(), JournalError> {
        let statements = ["DELETE FROM replication WHERE one = 1", "DELETE FROM published"];
        in_transaction(&mut self.connection, |connection| {
            statements.iter().try_for_each(|sql| connection.execute_batch(sql))
        })
        .map_err(|failed| failed.into_error("leave a replication group", &self.path))?;
        (self.link.is_member, self.link.log) = (false, None);
        Ok(())
    }

    /// Passes every further replicated change to `log`, also after [`Journal::start`]. The journal must belong to a
    /// group and have applied the whole log.
    pub fn set_commit_log(&mut self, log: Box<dyn CommitLog>) {
        self.link.log = Some(log);
    }

    /// Returns the monitor of this journal and of its later writer.
    #[must_use]
    pub fn replication_monitor(&self) -> ReplicationMonitor {
        self.link.monitor.clone()
    }

    /// Atomically replaces the journal's contents, including its group and position, with the checkpoint in `file`.
    /// Call it before streams are declared.
    ///
    /// # Errors
    /// Fails if `file` is corrupt, too new or not a checkpoint, or if SQLite fails.
    pub fn import_checkpoint(&mut self, file: &Path) -> Result<ReplicationState, JournalError> {
        let checkpoint = CheckpointFile::open(file)?;
        // Until the log is applied, the streams may end below their high watermarks.
        remove_if_present(&self.root().join(HIGH_WATERMARK_FILE))?;
        checkpoint
            .replace(&mut self.connection)
            .map_err(|failed| failed.into_error("import a checkpoint", &self.path))?;
        (self.streams, self.ids, self.last_ts_us, self.receipts) = Default::default();
        self.load()?;
        // The replaced rows may have been erased since.
        scrub(self)?;
        Ok(checkpoint.state)
    }
}
