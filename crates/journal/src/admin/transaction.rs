//! SQLite transactions for commands. If a `COMMIT` fails, a dummy commit overwrites ("voids") its WAL frames,
//! so that crash recovery cannot apply a change that was reported as failed.

use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

use super::command::CommandContext;
use crate::error::JournalError;
use crate::wal::checkpointer::SYNC_FAILED_MESSAGE;
use crate::writer::store::VOID_COMMIT_SQL;

/// A failed transaction's SQLite error, and whether its commit is in doubt.
pub(crate) struct TransactionFailure {
    pub source: rusqlite::Error,
    /// Whether crash recovery could still apply the transaction: its `COMMIT` failed, and so did the attempt to
    /// overwrite its WAL frames.
    in_doubt: bool,
}

impl From<rusqlite::Error> for TransactionFailure {
    fn from(source: rusqlite::Error) -> Self {
        Self { source, in_doubt: false }
    }
}

/// Runs `work` in an immediate transaction and commits it. If the commit fails, a dummy commit overwrites its WAL
/// frames so that crash recovery cannot apply them.
///
/// Writes must not rely on autocommit: a statement that returns rows commits when it is reset, and an error at that
/// point is lost.
pub(crate) fn in_transaction<T>(
    connection: &mut Connection,
    work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
) -> Result<T, TransactionFailure> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let done = work(&transaction)?;
    match transaction.commit() {
        Ok(()) => Ok(done),
        Err(source) => Err(TransactionFailure { source, in_doubt: connection.execute(VOID_COMMIT_SQL, []).is_err() }),
    }
}

impl CommandContext<'_> {
    /// Runs `work` in a transaction. If the commit fails, its WAL frames are overwritten so that crash recovery cannot
    /// apply them; until that succeeds, nothing else is committed.
    pub(crate) fn transact<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, JournalError> {
        self.ensure_can_commit(action)?;
        in_transaction(self.connection, work).map_err(|failed| self.record_failure(action, failed))
    }

    /// Fails if a sync of the main file has failed, after which nothing is committed until a restart.
    pub(crate) fn ensure_can_commit(&self, action: &'static str) -> Result<(), JournalError> {
        if !self.writer.as_ref().is_some_and(|writer| writer.checkpointer.has_sync_failed()) {
            return Ok(());
        }
        let code = ffi::Error::new(ffi::SQLITE_IOERR_FSYNC);
        Err(self.view().sql_error(action)(rusqlite::Error::SqliteFailure(code, Some(SYNC_FAILED_MESSAGE.to_owned()))))
    }

    /// Reports a failed transaction to the writer and the checkpointer, and converts it to a [`JournalError`].
    pub(crate) fn record_failure(&mut self, action: &'static str, failed: TransactionFailure) -> JournalError {
        if let Some(writer) = &mut self.writer {
            *writer.commit_failed |= failed.in_doubt;
            writer.checkpointer.request_reopen();
        }
        self.view().sql_error(action)(failed.source)
    }
}
