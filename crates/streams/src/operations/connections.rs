//! The `connections` and `disconnect` operations.

#![expect(missing_docs, reason = "the fields are the members that docs/reference/http-api.md describes")]

use std::cmp::Reverse;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use streamcast_journal::{Command, JournalAccess as _};
use streamcast_session::{ConnectionRole, ConnectionSummary, GlobalConnectionId};
use streamcast_sys::CursorName;

use super::error::{RejectedOperation, not_found};
use crate::{ServiceError, StreamService};

/// Maximum number of connections in one listing.
const MAX_LISTED_CONNECTIONS: usize = 1_000;

/// Result of `connections`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConnectionList {
    /// The connections that lag the most, in descending order of lag.
    pub connections: Vec<ListedConnection>,
    /// Number of connections, including those that are not listed.
    pub total: usize,
}

/// One connection in a listing, and the result of `disconnect`. [`ConnectionSummary`] documents the fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedConnection {
    pub id: String,
    pub address: Option<SocketAddr>,
    pub principal: Option<String>,
    pub role: String,
    pub stream: String,
    pub filter: Option<String>,
    pub offset: Option<i64>,
    pub lag: Option<u64>,
}

impl From<ConnectionSummary> for ListedConnection {
    fn from(summary: ConnectionSummary) -> Self {
        let ConnectionSummary { id, address, principal, role, stream, filter, offset, lag } = summary;
        Self { id, address, principal, role: role.name().to_owned(), stream, filter, offset, lag }
    }
}

impl StreamService {
    /// Describes the named cursors of one or all streams, each with the command that deletes it.
    fn cursors(&self, only: Option<&str>) -> Vec<(ConnectionSummary, Command)> {
        let (table, mut found) = (self.manager.table(), Vec::new());
        for served in table.served().filter(|it| only.is_none_or(|only| only == it.name)) {
            let Some(stream) = served.journal_id else { continue };
            for (CursorName { owner, name }, offset, lag) in served.shared.cursor_lags() {
                let principal = Some(owner.clone()).filter(|owner| !owner.is_empty());
                let at = principal.as_ref().map_or_else(String::new, |principal| format!("@{principal}"));
                let summary = ConnectionSummary {
                    id: format!("{}/{name}{at}", served.name),
                    address: None,
                    principal,
                    role: ConnectionRole::Cursor,
                    stream: served.name.clone(),
                    filter: None,
                    offset: Some(offset),
                    lag: Some(lag),
                };
                found.push((summary, Command::SetCursor { stream, owner, name, offset: None }));
            }
        }
        found
    }

    /// Lists the WebSocket connections, event streams and named cursors of one or all streams.
    pub(super) fn connections(&self, stream: Option<&str>) -> Result<ConnectionList, ServiceError> {
        if let Some(name) = stream.filter(|name| self.manager.find(name).is_none()) {
            self.manager.record(name)?.ok_or_else(|| not_found(name))?;
        }
        let (mut found, websockets) = self.manager.websocket_connections(stream, MAX_LISTED_CONNECTIONS)?;
        let (mut followers, event_streams) = self.followers.list(stream, MAX_LISTED_CONNECTIONS);
        let cursors = self.cursors(stream);
        let total = websockets + event_streams + cursors.len();
        found.append(&mut followers);
        found.extend(cursors.into_iter().map(|(summary, _)| summary));
        found.sort_by_key(|connection| Reverse(connection.lag));
        let connections = found.into_iter().take(MAX_LISTED_CONNECTIONS).map(ListedConnection::from).collect();
        Ok(ConnectionList { connections, total })
    }

    /// Closes a connection, or deletes a named cursor. The audit line of the operation, which follows this one, names the operator.
    pub(super) fn disconnect(&self, id: String) -> Result<ListedConnection, ServiceError> {
        let closed = match GlobalConnectionId::parse(&id) {
            Some(id) => self.manager.close_websocket(id)?,
            None => match self.cursors(None).into_iter().find(|(cursor, _)| cursor.id == id) {
                Some((cursor, deletion)) => self.manager.journal().apply(deletion).map(|_| Some(cursor))?,
                None => self.followers.close(&id),
            },
        };
        let closed = closed.ok_or(RejectedOperation::ConnectionNotFound(id))?;
        tracing::info!(
            target: "audit",
            id = closed.id,
            stream = closed.stream,
            role = closed.role.name(),
            address = closed.address.map(tracing::field::display),
            client = closed.principal,
            "connection closed by an operator"
        );
        Ok(closed.into())
    }
}
