//! Runs the portals of a session, within its transaction.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch, StringArray};
use arrow::datatypes::Fields;
use pgwire::messages::PgWireBackendMessage as Reply;
use pgwire::messages::copy::{CopyDone, CopyOutResponse};
use pgwire::messages::extendedquery::PortalSuspended;
use pgwire::messages::response::{CommandComplete, EmptyQueryResponse, TransactionStatus};
use serde_json::Value;
use streamcast_api::{SqlRequest, SqlSession};
use streamcast_query::postgres::PgType;
use streamcast_sys::throttle;
use tokio::time::{Instant, sleep_until};

use crate::command::Command;
use crate::connection::Connection;
use crate::copy::CopyFormat;
use crate::error::{
    CANCELLED, DUPLICATE_CURSOR, FAILED_TRANSACTION, LIMIT_EXCEEDED, NO_PRIVILEGE, NO_TRANSACTION, NOT_SUPPORTED,
    PgError, Result, UNKNOWN_CURSOR,
};
use crate::portal::{Formats, Portal, Rows};
use crate::server::Registration;
use crate::settings::SessionSettings;
use crate::values::write_binary_rows;

/// The limit on the portals and cursors of a session.
const MAX_PORTALS: usize = 16;

/// The time for which an open cursor relies on the last check of its grants.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const DATA_ROW: u8 = b'D';

pub(crate) struct Executor {
    pub(crate) connection: Connection,
    pub(crate) settings: SessionSettings,
    pub(crate) registration: Registration,
    pub(crate) transaction: TransactionStatus,
    /// Cursors are portals too.
    pub(crate) portals: HashMap<String, Portal>,
    client: Arc<SqlSession>,
    /// The time at which `statement_timeout` ends the current statement.
    deadline: Option<Instant>,
}

/// The messages in which rows are sent.
enum RowSink<'a> {
    DataRows(&'a Formats),
    Copy(&'a CopyFormat),
    Discard,
}

impl Executor {
    pub(crate) fn new(
        connection: Connection,
        client: SqlSession,
        settings: SessionSettings,
        registration: Registration,
    ) -> Self {
        Self {
            connection,
            settings,
            registration,
            transaction: TransactionStatus::Idle,
            portals: HashMap::new(),
            client: Arc::new(client),
            deadline: None,
        }
    }

    pub(crate) fn fail_transaction(&mut self) {
        self.deadline = None;
        if self.transaction == TransactionStatus::Transaction {
            self.transaction = TransactionStatus::Error;
        }
    }

    pub(crate) fn end_transaction(&mut self) {
        self.transaction = TransactionStatus::Idle;
        self.portals.retain(|_, portal| portal.is_held);
        self.settings.end_transaction();
    }

    /// A cancel request that arrives between two statements has no effect.
    pub(crate) fn ignore_earlier_cancellations(&mut self) {
        self.registration.cancellations.mark_unchanged();
        self.deadline = None;
    }

    pub(crate) fn portal(&mut self, name: &str) -> Result<&mut Portal> {
        self.portals.get_mut(name).ok_or_else(|| unknown_portal(name))
    }

    pub(crate) fn add_portal(&mut self, name: String, portal: Portal) -> Result<()> {
        if self.portals.len() >= MAX_PORTALS && !name.is_empty() {
            return Err(PgError::new(
                LIMIT_EXCEEDED,
                format!("the session has {MAX_PORTALS} open cursors; close some"),
            ));
        }
        self.portals.insert(name, portal);
        Ok(())
    }

    fn check_transaction(&self, command: &Command) -> Result<()> {
        let recovers =
            matches!(command, Command::Commit | Command::Rollback | Command::RollbackToSavepoint | Command::Empty);
        if self.transaction == TransactionStatus::Error && !recovers {
            return Err(PgError::new(
                FAILED_TRANSACTION,
                "the transaction has failed; commands are ignored until ROLLBACK",
            ));
        }
        Ok(())
    }

    /// Waits for `work`, unless the statement is cancelled or times out, or the client leaves.
    async fn interruptible<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        if self.deadline.is_none() {
            self.deadline = self.settings.statement_timeout().map(|timeout| Instant::now() + timeout);
        }
        let deadline = self.deadline;
        tokio::select! {
            biased;
            Ok(()) = self.registration.cancellations.changed() => Err(PgError::new(CANCELLED, "the statement was cancelled")),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                Err(PgError::new(CANCELLED, "the statement exceeded statement_timeout"))
            }
            error = self.connection.closed() => Err(error),
            result = work => result,
        }
    }

    async fn start_query(&mut self, sql: &str, parameters: Vec<Value>, describe: bool) -> Result<Rows> {
        let database = self.settings.database.clone();
        let request = SqlRequest { sql: sql.to_owned(), parameters, describe, database, ..SqlRequest::default() };
        self.interruptible(Rows::start(self.client.clone(), request)).await
    }

    /// Returns the types of the parameters of a command and its columns, without running it.
    pub(crate) async fn plan(
        &mut self,
        command: &Command,
        parameters: Vec<Value>,
    ) -> Result<(Vec<PgType>, Option<Fields>)> {
        self.check_transaction(command)?;
        let query = match command {
            Command::Query(query) | Command::Copy { query, .. } | Command::Declare { query, .. } => query,
            Command::Show(name) => return Ok((Vec::new(), Some(self.show(name.as_deref())?.columns))),
            Command::Fetch { cursor, discards: false, .. } => {
                return Ok((Vec::new(), self.portal(cursor)?.rows.as_ref().map(|rows| rows.columns.clone())));
            }
            _ => return Ok((Vec::new(), None)),
        };
        let fields = self.start_query(query, parameters, true).await?.columns;
        let count = fields.iter().zip(1..).take_while(|(field, number)| *field.name() == format!("${number}")).count();
        let parameters = fields[..count].iter().map(|field| PgType::of(field.data_type())).collect();
        Ok((parameters, matches!(command, Command::Query(_)).then(|| Fields::from(&fields[count..]))))
    }

    fn show(&self, name: Option<&str>) -> Result<Rows> {
        let column = |values: Vec<&str>| Arc::new(StringArray::from(values)) as ArrayRef;
        let columns = match name.map(|name| self.settings.get(name)).transpose()? {
            Some((name, value)) => vec![(name, column(vec![value]))],
            None => {
                let (names, values) = self.settings.all().map(|(name, value, _)| (name, value)).unzip();
                vec![("name", column(names)), ("setting", column(values))]
            }
        };
        Ok(Rows::from_batch(RecordBatch::try_from_iter(columns)?))
    }

    /// Fails if the client may no longer run the query of a portal, whose rows can outlast the query itself.
    async fn check_access(&mut self, portal: &mut Portal) -> Result<()> {
        if let Command::Query(query) = &portal.command
            && portal.checked_at.elapsed() > ACCESS_CHECK_INTERVAL
        {
            match self.start_query(query, portal.parameters.clone(), true).await {
                Err(error) if error.is_fatal || matches!(error.state, NO_PRIVILEGE | CANCELLED) => return Err(error),
                _ => portal.checked_at = Instant::now(),
            }
        }
        Ok(())
    }

    /// Removes a portal and returns it, with its rows if its command has any. A portal that fails is discarded.
    async fn take_started(&mut self, name: &str) -> Result<Portal> {
        let command = self.portal(name)?.command.clone();
        self.check_transaction(&command)?;
        let mut portal = self.portals.remove(name).ok_or_else(|| unknown_portal(name))?;
        if portal.rows.is_some() {
            self.check_access(&mut portal).await?;
        } else {
            portal.checked_at = Instant::now();
            portal.rows = match &command {
                Command::Query(query) | Command::Copy { query, .. } => {
                    Some(self.start_query(query, portal.parameters.clone(), false).await?)
                }
                Command::Show(name) => Some(self.show(name.as_deref())?),
                _ => None,
            };
        }
        if let Some((rows, promised)) = portal.rows.as_ref().zip(portal.promised_columns.as_ref())
            && !rows.columns.iter().map(|column| PgType::of(column.data_type())).eq(promised.iter().copied())
        {
            // Drivers recognize this text, and prepare the statement again.
            return Err(PgError::new(NOT_SUPPORTED, "cached plan must not change result type"));
        }
        Ok(portal)
    }

    /// Returns the description of a portal's rows, if it has any. It starts the query, which is nearly always executed next.
    pub(crate) async fn describe(&mut self, name: &str) -> Result<Option<Reply>> {
        let portal = self.take_started(name).await?;
        let description = match (&portal.command, &portal.rows) {
            (Command::Query(_) | Command::Show(_), Some(rows)) => Some(portal.formats.describe(&rows.columns)?),
            (Command::Fetch { cursor, discards: false, .. }, _) => {
                let cursor = self.portal(cursor)?;
                let formats = portal.formats.or(&cursor.formats);
                cursor.rows.as_ref().map(|rows| formats.describe(&rows.columns)).transpose()?
            }
            _ => None,
        };
        self.portals.insert(name.to_owned(), portal);
        Ok(description)
    }

    pub(crate) async fn execute(&mut self, name: &str, max_rows: Option<u64>) -> Result<()> {
        let mut portal = self.take_started(name).await?;
        let tag = match (portal.command.clone(), &mut portal.rows) {
            (Command::Empty, _) => return self.connection.send(&Reply::EmptyQueryResponse(EmptyQueryResponse::new())),
            (Command::Copy { format, .. }, Some(rows)) => format!("COPY {}", self.copy(rows, &format).await?),
            (command, Some(rows)) => {
                let count = self.send_rows(rows, max_rows, RowSink::DataRows(&portal.formats)).await?;
                self.portals.insert(name.to_owned(), portal);
                if Some(count) == max_rows {
                    self.deadline = None;
                    return self.connection.send(&Reply::PortalSuspended(PortalSuspended::new()));
                }
                if matches!(command, Command::Show(_)) { "SHOW".to_owned() } else { format!("SELECT {count}") }
            }
            (Command::Fetch { cursor: name, rows: wanted, discards }, None) => {
                let mut cursor = self.take_started(&name).await?;
                let formats = portal.formats.or(&cursor.formats);
                let sink = if discards { RowSink::Discard } else { RowSink::DataRows(&formats) };
                let rows = cursor.rows.as_mut().ok_or_else(|| unknown_portal(&name))?;
                let count = self.send_rows(rows, wanted, sink).await?;
                self.portals.insert(name, cursor);
                format!("{} {count}", if discards { "MOVE" } else { "FETCH" })
            }
            (Command::Declare { cursor, query, is_binary, is_held }, None) => {
                let formats = if is_binary { Formats::all_binary() } else { Formats::default() };
                self.declare(
                    cursor,
                    Portal { is_held, ..Portal::new(Command::Query(query), portal.parameters, formats) },
                )
                .await?;
                "DECLARE CURSOR".to_owned()
            }
            (command, None) => self.apply(command)?.to_owned(),
        };
        self.deadline = None;
        self.connection.send(&Reply::CommandComplete(CommandComplete::new(tag)))
    }

    async fn declare(&mut self, name: String, cursor: Portal) -> Result<()> {
        if self.portals.contains_key(&name) {
            return Err(PgError::new(DUPLICATE_CURSOR, format!("cursor {name:?} already exists")));
        }
        if !cursor.is_held && self.transaction == TransactionStatus::Idle {
            return Err(PgError::new(NO_TRANSACTION, "a cursor needs a transaction, or WITH HOLD"));
        }
        self.add_portal(name.clone(), cursor)?;
        let started = self.take_started(&name).await?;
        self.add_portal(name, started)
    }

    /// Runs a command that only changes the session, and returns its tag.
    fn apply(&mut self, command: Command) -> Result<&'static str> {
        let has_failed = self.transaction == TransactionStatus::Error;
        Ok(match command {
            Command::Begin => {
                self.transaction = TransactionStatus::Transaction;
                self.settings.begin_transaction();
                "BEGIN"
            }
            Command::Commit | Command::Rollback => {
                let commits = command == Command::Commit && !has_failed;
                if !commits {
                    self.settings.roll_back();
                }
                self.end_transaction();
                if commits { "COMMIT" } else { "ROLLBACK" }
            }
            Command::RollbackToSavepoint if self.transaction == TransactionStatus::Idle => {
                return Err(PgError::new(NO_TRANSACTION, "a savepoint needs a transaction"));
            }
            Command::RollbackToSavepoint => {
                self.transaction = TransactionStatus::Transaction;
                "ROLLBACK"
            }
            Command::Set { name, value, is_local } => self.settings.set(&name, &value, is_local).map(|()| "SET")?,
            Command::Reset(name) => {
                self.settings.reset(name.as_deref());
                "RESET"
            }
            Command::Close(Some(name)) => {
                self.portals.remove(&name).map(|_| "CLOSE CURSOR").ok_or_else(|| unknown_portal(&name))?
            }
            Command::Close(None) => {
                self.portals.clear();
                "CLOSE CURSOR ALL"
            }
            Command::DiscardAll => {
                self.portals.clear();
                self.settings.reset(None);
                "DISCARD ALL"
            }
            Command::Deallocate(None) => "DEALLOCATE ALL",
            Command::Ignored(tag) => tag,
            _ => "DEALLOCATE",
        })
    }

    async fn copy(&mut self, rows: &mut Rows, format: &CopyFormat) -> Result<u64> {
        let code = format.is_binary();
        let response =
            CopyOutResponse::new(code.into(), rows.columns.len() as i16, vec![code.into(); rows.columns.len()]);
        self.connection.send(&Reply::CopyOutResponse(response))?;
        let count = self.send_rows(rows, None, RowSink::Copy(format)).await?;
        format.write_end(&rows.columns, count == 0, &mut self.connection.output);
        self.connection.send(&Reply::CopyDone(CopyDone::new()))?;
        Ok(count)
    }

    /// Sends up to `max_rows` rows, and returns their number.
    async fn send_rows(&mut self, rows: &mut Rows, max_rows: Option<u64>, sink: RowSink<'_>) -> Result<u64> {
        let mut count = 0;
        while Some(count) != max_rows
            && let Some(batch) = self.interruptible(rows.next(max_rows.map(|max| max - count))).await?
        {
            let output = &mut self.connection.output;
            match sink {
                RowSink::DataRows(formats) => {
                    write_binary_rows(DATA_ROW, &[], &mut formats.encoders(&batch)?, batch.num_rows(), output)
                }
                RowSink::Copy(format) => format.write_rows(&batch, count == 0, output)?,
                RowSink::Discard => {}
            }
            count += batch.num_rows() as u64;
            self.connection.flush_if_full().await?;
            throttle();
            tokio::task::yield_now().await;
        }
        Ok(count)
    }
}

fn unknown_portal(name: &str) -> PgError {
    PgError::new(UNKNOWN_CURSOR, format!("cursor {name:?} does not exist"))
}
