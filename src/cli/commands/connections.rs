//! The `connections` command: lists a broker's connections, or closes one.

use streamcast_streams::{AdminRequest, ConnectionList, ListedConnection};

use crate::cli::admin::{AdminArgs, ConfirmArgs};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::{as_table, print_stderr, print_stdout};
use crate::logging::printable;

const HEADINGS: [&str; 8] = ["ID", "ADDRESS", "PRINCIPAL", "ROLE", "STREAM", "OFFSET", "LAG", "FILTER"];

/// List connections, or close one
///
/// Lists WebSocket publishers and subscribers, followers of server-sent events, and named cursors: at most 1,000, with
/// the largest lag first. OFFSET is the next offset to send, and LAG the number of rows that have not been delivered.
/// With --json, each connection is one line.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["connections", "connections trades --json", "connections --close 0-12-1"]))]
pub(crate) struct ConnectionsCommandArgs {
    /// List only the connections of this stream [default: all streams]
    stream: Option<String>,
    /// Close the connection with this id, whose client may reconnect, or delete this cursor [default: only list]
    #[arg(long, value_name = "ID", conflicts_with = "stream")]
    close: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `connections`.
pub(crate) fn run(ConnectionsCommandArgs { stream, close, confirm, admin }: ConnectionsCommandArgs) -> CliResult {
    let target = admin.target()?;
    if let Some(id) = close {
        confirm.confirm(&format!("Close connection {id}?"))?;
        let closed: ListedConnection = target.call(AdminRequest::Disconnect { id })?;
        return admin.print(&closed, |it| format!("closed {}, a {} of {}", it.id, it.role, printable(&it.stream)));
    }
    let ConnectionList { connections, total } = target.call(AdminRequest::Connections { stream })?;
    if total > connections.len() {
        print_stderr(format_args!("note: listing {} of {total} connections", connections.len()));
    }
    match admin.json {
        true => connections.iter().try_for_each(|connection| print_stdout(serde_json::json!(connection))),
        false => print_stdout(as_table(HEADINGS, connections.iter().map(cells))),
    }
}

fn cells(connection: &ListedConnection) -> [String; HEADINGS.len()] {
    let cells = [
        Some(connection.id.clone()),
        connection.address.map(|address| address.to_string()),
        connection.principal.clone(),
        Some(connection.role.clone()),
        Some(connection.stream.clone()),
        connection.offset.map(|offset| offset.to_string()),
        connection.lag.map(|lag| lag.to_string()),
        connection.filter.clone(),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}
