//! Transactions besides those of rows: each is committed or undone for good before anybody is told.

use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

use super::checkpoint::UNSYNCED;
use super::error::JournalError;
use super::office::Office;
use super::store::VOID;

/// Why a transaction failed.
pub(super) struct Failed {
    pub source: rusqlite::Error,
    /// Whether it may come back after a crash: its COMMIT has failed, and the disk refuses to make void what that has left
    /// in the write-ahead log.
    unsure: bool,
}

impl From<rusqlite::Error> for Failed {
    fn from(source: rusqlite::Error) -> Self {
        Self { source, unsure: false }
    }
}

/// Does `work` and commits it, or undoes it.
///
/// Statements that write are not left to commit by themselves: of one that returns rows, the COMMIT comes when it is given
/// back, and nobody hears of an error then.
pub(super) fn in_transaction<T>(
    connection: &mut Connection,
    work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
) -> Result<T, Failed> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let done = work(&transaction)?;
    match transaction.commit() {
        Ok(()) => Ok(done),
        Err(source) => Err(Failed { source, unsure: connection.execute(VOID, []).is_err() }),
    }
}

impl Office<'_> {
    /// Does `work` in a transaction. After an error nothing of it is there, now or after a crash; while the disk refuses to
    /// see to that, nothing else is committed.
    pub(super) fn change<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, JournalError> {
        self.may_commit(action)?;
        in_transaction(self.connection, work).map_err(|failed| self.undone(action, failed))
    }

    /// An error once a sync of the journal's file has failed: nothing is committed then until the next start.
    pub(super) fn may_commit(&self, action: &'static str) -> Result<(), JournalError> {
        if !self.checkpointer.is_broken() {
            return Ok(());
        }
        let code = ffi::Error::new(ffi::SQLITE_IOERR_FSYNC);
        Err(self.refused(action)(rusqlite::Error::SqliteFailure(code, Some(UNSYNCED.to_owned()))))
    }

    /// Makes an error of a transaction's.
    pub(super) fn undone(&mut self, action: &'static str, failed: Failed) -> JournalError {
        *self.commit_failed |= failed.unsure;
        self.checkpointer.made_good();
        self.refused(action)(failed.source)
    }

    /// Makes an error of one of SQLite's.
    pub(super) fn refused(&self, action: &'static str) -> impl FnOnce(rusqlite::Error) -> JournalError + use<> {
        let path = self.path.to_owned();
        move |source| JournalError::Sql { action, path, source }
    }
}
