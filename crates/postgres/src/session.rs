//! The message loop of a session: the simple and the extended query protocol.

use std::collections::HashMap;
use std::time::Duration;

use arrow::datatypes::Fields;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::{Bind, BindComplete, CloseComplete, Parse, ParseComplete};
use pgwire::messages::response::{ReadyForQuery, TransactionStatus};
use pgwire::messages::startup::{Authentication, BackendKeyData, ParameterStatus, SecretKey};
use pgwire::messages::{PgWireBackendMessage as Reply, PgWireFrontendMessage as Request};
use streamcast_api::SqlSession;
use streamcast_query::postgres::PgType;
use tokio::time::timeout;

use crate::command::{self, Command};
use crate::connection::Connection;
use crate::error::{
    DUPLICATE_CURSOR, DUPLICATE_STATEMENT, IDLE_TIMEOUT, LIMIT_EXCEEDED, NOT_SUPPORTED, PROTOCOL_VIOLATION, PgError,
    Result, SHUTDOWN, SYNTAX_ERROR, UNKNOWN_STATEMENT,
};
use crate::execute::Executor;
use crate::parameters::{decode_parameter, typed};
use crate::portal::{Formats, Portal};
use crate::server::Registration;
use crate::settings::SessionSettings;

/// A session that sends nothing for this long is closed.
const MAX_IDLE_TIME: Duration = Duration::from_secs(8 * 3600);

/// The limits on the prepared statements of a session.
const MAX_STATEMENTS: usize = 2000;
const MAX_STATEMENT_BYTES: usize = 2 << 20;

/// The target of a `Describe` or `Close` that is a statement, and not a portal.
const STATEMENT: u8 = b'S';

/// The OIDs with which a client leaves the type of a parameter open.
const UNSPECIFIED_OIDS: [u32; 2] = [0, 705];

struct PreparedStatement {
    command: Command,
    size_bytes: usize,
    /// The type of each parameter, as the client has declared it or else as the engine has inferred it.
    parameters: Vec<Option<PgType>>,
    /// The OIDs that the client has declared, which may be those of other types with the same values.
    declared_oids: Vec<u32>,
    /// The columns that a `Describe` has promised.
    columns: Option<Vec<PgType>>,
}

pub(crate) struct Session {
    executor: Executor,
    statements: HashMap<String, PreparedStatement>,
    /// Whether an extended query has failed, so that messages are discarded until the next `Sync`.
    is_skipping: bool,
}

impl Session {
    pub(crate) fn new(
        connection: Connection,
        client: SqlSession,
        settings: SessionSettings,
        registration: Registration,
    ) -> Self {
        Self {
            executor: Executor::new(connection, client, settings, registration),
            statements: HashMap::new(),
            is_skipping: false,
        }
    }

    pub(crate) async fn run(mut self) {
        let shared = self.executor.registration.shared.clone();
        let ended = tokio::select! {
            ended = self.serve() => ended,
            () = shared.stopped() => Err(PgError::fatal(SHUTDOWN, "the broker is shutting down or restarting")),
        };
        if let Err(error) = ended
            && self.send(&error.to_message()).is_ok()
        {
            let _ = timeout(Duration::from_secs(1), self.executor.connection.flush()).await;
        }
    }

    fn send(&mut self, message: &Reply) -> Result<()> {
        self.executor.connection.send(message)
    }

    async fn serve(&mut self) -> Result<()> {
        self.greet()?;
        self.become_ready().await?;
        let mut was_idle = true;
        loop {
            let idle = |_| PgError::fatal(IDLE_TIMEOUT, "the session was idle for too long");
            let request = timeout(MAX_IDLE_TIME, self.executor.connection.receive()).await.map_err(idle)??;
            if was_idle {
                self.executor.ignore_earlier_cancellations();
            }
            let is_simple = matches!(request, Request::Query(_));
            was_idle = is_simple || matches!(request, Request::Sync(_));
            let outcome = match request {
                Request::Terminate(_) => return Ok(()),
                Request::Sync(_) => self.become_ready().await,
                _ if self.is_skipping => Ok(()),
                request => self.handle(request).await,
            };
            match outcome {
                Err(error) if error.is_fatal => return Err(error),
                Err(error) => {
                    self.send(&error.to_message())?;
                    self.executor.fail_transaction();
                    self.is_skipping = !is_simple;
                    self.executor.connection.flush().await?;
                }
                Ok(()) => self.executor.connection.flush_if_full().await?,
            }
            if is_simple && !self.is_skipping {
                self.become_ready().await?;
            }
        }
    }

    fn greet(&mut self) -> Result<()> {
        let Executor { connection, settings, registration, .. } = &mut self.executor;
        connection.send(&Reply::Authentication(Authentication::Ok))?;
        for (name, value, _) in settings.all().filter(|(.., is_reported)| *is_reported) {
            connection.send(&Reply::ParameterStatus(ParameterStatus::new(name.to_owned(), value.to_owned())))?;
        }
        let key = BackendKeyData::new(registration.process_id, SecretKey::I32(registration.secret));
        connection.send(&Reply::BackendKeyData(key))
    }

    async fn become_ready(&mut self) -> Result<()> {
        self.is_skipping = false;
        if self.executor.transaction == TransactionStatus::Idle {
            self.executor.end_transaction();
        }
        self.send(&Reply::ReadyForQuery(ReadyForQuery::new(self.executor.transaction)))?;
        self.executor.connection.flush().await
    }

    async fn handle(&mut self, request: Request) -> Result<()> {
        match request {
            Request::Query(query) => self.run_simple_query(&query.query).await,
            Request::Parse(parse) => self.prepare(parse),
            Request::Bind(bind) => self.bind(bind).await,
            Request::Describe(describe) if describe.target_type == STATEMENT => {
                self.describe_statement(&describe.name.unwrap_or_default()).await
            }
            Request::Describe(describe) => match self.executor.describe(&describe.name.unwrap_or_default()).await? {
                Some(description) => self.send(&description),
                None => self.send(&Reply::NoData(NoData::new())),
            },
            Request::Execute(execute) => {
                let max_rows = u64::try_from(execute.max_rows).ok().filter(|rows| *rows > 0);
                self.execute(&execute.name.unwrap_or_default(), max_rows).await
            }
            Request::Close(close) => {
                let name = close.name.unwrap_or_default();
                match close.target_type {
                    STATEMENT => drop(self.statements.remove(&name)),
                    _ => drop(self.executor.portals.remove(&name)),
                }
                self.send(&Reply::CloseComplete(CloseComplete::new()))
            }
            Request::Flush(_) => self.executor.connection.flush().await,
            // A client may send these after a `COPY FROM`, before it has read the refusal.
            Request::CopyData(_) | Request::CopyDone(_) | Request::CopyFail(_) => Ok(()),
            _ => Err(PgError::fatal(PROTOCOL_VIOLATION, "unexpected message")),
        }
    }

    async fn run_simple_query(&mut self, text: &str) -> Result<()> {
        let mut commands = command::parse(text)?;
        if commands.is_empty() {
            commands.push(Command::Empty);
        }
        for command in commands {
            self.executor.add_portal(String::new(), Portal::new(command, Vec::new(), Formats::default()))?;
            if let Some(description) = self.executor.describe("").await? {
                self.send(&description)?;
            }
            self.execute("", None).await?;
            self.executor.connection.flush_if_full().await?;
        }
        Ok(())
    }

    async fn execute(&mut self, portal: &str, max_rows: Option<u64>) -> Result<()> {
        match self.executor.portal(portal)?.command.clone() {
            Command::Deallocate(Some(name)) => {
                self.statement(&name).map(drop).map(|()| drop(self.statements.remove(&name)))?
            }
            Command::Deallocate(None) | Command::DiscardAll => self.statements.clear(),
            _ => {}
        }
        self.executor.execute(portal, max_rows).await
    }

    fn statement(&mut self, name: &str) -> Result<&mut PreparedStatement> {
        let unknown = || PgError::new(UNKNOWN_STATEMENT, format!("prepared statement {name:?} does not exist"));
        self.statements.get_mut(name).ok_or_else(unknown)
    }

    fn prepare(&mut self, parse: Parse) -> Result<()> {
        let name = parse.name.unwrap_or_default();
        if name.is_empty() {
            self.statements.remove(&name);
        } else if self.statements.contains_key(&name) {
            return Err(PgError::new(DUPLICATE_STATEMENT, format!("prepared statement {name:?} already exists")));
        }
        let mut commands = command::parse(&parse.query)?;
        if commands.len() > 1 {
            return Err(PgError::new(SYNTAX_ERROR, "a prepared statement cannot have several commands"));
        }
        let size_bytes = name.len() + parse.query.len() + size_of_val(&parse.type_oids[..]);
        let total_bytes = size_bytes + self.statements.values().map(|statement| statement.size_bytes).sum::<usize>();
        if self.statements.len() >= MAX_STATEMENTS || total_bytes > MAX_STATEMENT_BYTES {
            return Err(PgError::new(LIMIT_EXCEEDED, "the session has too many prepared statements; close some"));
        }
        let declared = |oid: &u32| match PgType::from_oid(*oid) {
            None if !UNSPECIFIED_OIDS.contains(oid) => {
                Err(PgError::new(NOT_SUPPORTED, format!("a parameter has the type with OID {oid}; send it as text")))
            }
            known => Ok(known),
        };
        let statement = PreparedStatement {
            command: commands.pop().unwrap_or(Command::Empty),
            size_bytes,
            parameters: parse.type_oids.iter().map(declared).collect::<Result<_>>()?,
            declared_oids: parse.type_oids,
            columns: None,
        };
        self.statements.insert(name, statement);
        self.send(&Reply::ParseComplete(ParseComplete::new()))
    }

    /// Completes the types of a statement's parameters, and returns its columns if it has any.
    async fn infer_types(&mut self, name: &str) -> Result<Option<Fields>> {
        let statement = self.statement(name)?;
        let command = statement.command.clone();
        let nulls = statement.parameters.iter().map(|declared| typed(*declared, serde_json::Value::Null)).collect();
        let (inferred, columns) = self.executor.plan(&command, nulls).await?;
        let parameters = &mut self.statement(name)?.parameters;
        parameters.resize(parameters.len().max(inferred.len()), None);
        for (parameter, inferred) in parameters.iter_mut().zip(inferred) {
            parameter.get_or_insert(inferred);
        }
        Ok(columns)
    }

    async fn describe_statement(&mut self, name: &str) -> Result<()> {
        let columns = self.infer_types(name).await?;
        let statement = self.statement(name)?;
        statement.columns =
            columns.as_ref().map(|columns| columns.iter().map(|it| PgType::of(it.data_type())).collect());
        let oids = statement.parameters.iter().enumerate().map(|(index, parameter)| {
            let declared = statement.declared_oids.get(index).filter(|oid| !UNSPECIFIED_OIDS.contains(oid));
            declared.copied().or(parameter.map(PgType::oid)).unwrap_or(UNSPECIFIED_OIDS[1])
        });
        let parameters = Reply::ParameterDescription(ParameterDescription::new(oids.collect()));
        self.send(&parameters)?;
        self.send(&match columns {
            Some(columns) => Formats::default().describe(&columns)?,
            None => Reply::NoData(NoData::new()),
        })
    }

    async fn bind(&mut self, bind: Bind) -> Result<()> {
        let name = bind.statement_name.unwrap_or_default();
        let portal_name = bind.portal_name.unwrap_or_default();
        if !portal_name.is_empty() && self.executor.portals.contains_key(&portal_name) {
            return Err(PgError::new(DUPLICATE_CURSOR, format!("portal {portal_name:?} already exists")));
        }
        let formats = Formats::new(bind.parameter_format_codes);
        let known = &self.statement(&name)?.parameters;
        // The engine converts other untyped text by itself.
        let needs_type = |(index, value): (usize, &Option<bytes::Bytes>)| {
            let is_opaque = value.as_ref().is_some_and(|value| formats.is_binary(index) || value.starts_with(b"{"));
            is_opaque && known.get(index).is_none_or(Option::is_none)
        };
        if bind.parameters.iter().enumerate().any(needs_type) {
            self.infer_types(&name).await?;
        }
        let statement = self.statement(&name)?;
        let values = bind.parameters.iter().enumerate().map(|(index, value)| {
            let data_type = statement.parameters.get(index).copied().flatten();
            decode_parameter(value.as_deref(), data_type, formats.is_binary(index))
                .map_err(|reason| PgError::new("22P03", format!("parameter ${}: {reason}", index + 1)))
        });
        let values = values.collect::<Result<_>>()?;
        let mut portal = Portal::new(statement.command.clone(), values, Formats::new(bind.result_column_format_codes));
        portal.promised_columns = statement.columns.clone();
        self.executor.add_portal(portal_name, portal)?;
        self.send(&Reply::BindComplete(BindComplete::new()))
    }
}
