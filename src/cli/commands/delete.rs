//! The `delete` command: removes a stream with its rows and tables.

use streamcast_streams::{AdminRequest, DeletedStreamReport, StreamList, StreamSummary};

use crate::cli::admin::{AdminArgs, ConfirmArgs, print_warnings};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::logging::printable;

/// Delete a stream with its rows and tables
///
/// This cannot be undone. A running broker closes the stream's connections and removes its storage in the background. A
/// stream in the configuration file must be removed there first. A control API declaration is deleted with its stream,
/// and so are the views that the stream feeds.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["delete trades", "delete trades --yes"]))]
pub(crate) struct DeleteStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `delete`, after asking for confirmation.
pub(crate) fn run(DeleteStreamCommandArgs { name, confirm, admin }: DeleteStreamCommandArgs) -> CliResult {
    let target = admin.target()?;
    let mut views = Vec::new();
    if confirm.asks() {
        // Report a wrong name or an unreachable broker before asking.
        target.call::<StreamList>(AdminRequest::Streams { stream: Some(name.clone()) })?;
        views = views_fed_by(&name, &target.call::<StreamList>(AdminRequest::Streams { stream: None })?.streams);
    }
    let also =
        if views.is_empty() { String::new() } else { format!(", and the views {}", printable(&views.join(", "))) };
    confirm.confirm(&format!("Delete {name} with all its rows and tables{also}?"))?;
    let deleted: DeletedStreamReport = target.call(AdminRequest::Delete { stream: name })?;
    print_warnings(&deleted.warnings);
    admin.print(&deleted, |deleted| {
        let names = deleted.views.iter().chain([&deleted.name]);
        names.map(|name| format!("{name} is deleted")).collect::<Vec<_>>().join("\n")
    })
}

/// Returns the names of the views that the stream `source` feeds, directly or not.
fn views_fed_by(source: &str, streams: &[StreamSummary]) -> Vec<String> {
    let mut names = vec![source.to_owned()];
    while let Some(next) = streams.iter().find(|stream| {
        !names.contains(&stream.name) && stream.view.iter().flat_map(|view| &view.sources).any(|it| names.contains(it))
    }) {
        names.push(next.name.clone());
    }
    names.split_off(1)
}
