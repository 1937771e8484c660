//! SQLite transactions for commands. If a `COMMIT` fails, a dummy commit overwrites ("voids") its WAL frames,
//! so that crash recovery cannot apply a change that was reported as failed.

use std::path::Path;

use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

use super::command::CommandContext;
use crate::error::JournalError;
use crate::replication::body::BodyEncoder;
use crate::replication::commit_log::ReplicationLink;
use crate::replication::state::{self, LogPosition};
use crate::wal::checkpointer::SYNC_FAILED_MESSAGE;
use crate::writer::store::VOID_COMMIT_SQL;

/// The cause of a failed transaction.
pub(crate) enum TransactionFailure {
    Sql {
        source: rusqlite::Error,
        /// Whether crash recovery could still apply the transaction: its `COMMIT` failed, and so did the attempt to
        /// overwrite its WAL frames.
        in_doubt: bool,
    },
    /// The transaction could not be replicated. The log may nevertheless contain it.
    Replication(Box<JournalError>),
}

impl TransactionFailure {
    pub(crate) fn into_error(self, action: &'static str, path: &Path) -> JournalError {
        match self {
            Self::Sql { source, .. } => JournalError::sql(action, path, source),
            Self::Replication(error) => *error,
        }
    }
}

impl From<rusqlite::Error> for TransactionFailure {
    fn from(source: rusqlite::Error) -> Self {
        Self::Sql { source, in_doubt: false }
    }
}

impl From<JournalError> for TransactionFailure {
    fn from(error: JournalError) -> Self {
        Self::Replication(Box::new(error))
    }
}

/// Relation of a command's transaction to the replication log.
#[derive(Default)]
pub(crate) enum TransactionRole {
    /// The transaction is not replicated.
    #[default]
    Local,
    /// If the transaction changes anything, this body is appended to the log.
    Logged(BodyEncoder),
    /// The transaction repeats this many bodies of the log.
    Applied { bodies: usize, position: Option<LogPosition> },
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
    transaction.commit().map_err(|source| void_commit(connection, source))?;
    Ok(done)
}

fn void_commit(connection: &Connection, source: rusqlite::Error) -> TransactionFailure {
    TransactionFailure::Sql { source, in_doubt: connection.execute(VOID_COMMIT_SQL, []).is_err() }
}

/// Like [`in_transaction`], but also does what `role` requires before the commit.
fn in_replicated_transaction<T>(
    connection: &mut Connection,
    link: &mut ReplicationLink,
    mut role: TransactionRole,
    work: impl FnOnce(&Transaction<'_>, Option<&mut BodyEncoder>) -> rusqlite::Result<T>,
) -> Result<T, TransactionFailure> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let changes = transaction.total_changes();
    let done = work(&transaction, if let TransactionRole::Logged(body) = &mut role { Some(body) } else { None })?;
    let appended = match role {
        TransactionRole::Logged(body) if transaction.total_changes() != changes => {
            Some(link.append(&transaction, body)?)
        }
        TransactionRole::Applied { bodies, position } => {
            state::advance_sequence(&transaction, bodies)?;
            position.iter().try_for_each(|position| state::advance_position(&transaction, position))?;
            None
        }
        _ => None,
    };
    let committed = transaction.commit();
    appended.map_or(Ok(()), |appended| link.settle(appended, committed.as_ref().copied()))?;
    committed.map_err(|source| void_commit(connection, source))?;
    Ok(done)
}

impl CommandContext<'_> {
    /// Runs `work` in a transaction. If the commit fails, its WAL frames are overwritten so that crash recovery cannot
    /// apply them; until that succeeds, nothing else is committed.
    pub(crate) fn transact<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, JournalError> {
        self.transact_with_body(action, |transaction, _| work(transaction))
    }

    /// Like [`Self::transact`]. If the transaction is to be logged, `work` also gets the body to which it adds its
    /// effects.
    pub(crate) fn transact_with_body<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>, Option<&mut BodyEncoder>) -> rusqlite::Result<T>,
    ) -> Result<T, JournalError> {
        self.ensure_can_commit(action)?;
        in_replicated_transaction(self.connection, self.link, std::mem::take(&mut self.role), work)
            .map_err(|failed| self.record_failure(action, failed))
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
            *writer.commit_failed |= matches!(failed, TransactionFailure::Sql { in_doubt: true, .. });
            writer.checkpointer.request_reopen();
        }
        failed.into_error(action, self.path)
    }
}
