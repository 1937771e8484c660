//! The `publishers` command: lists a stream's exactly-once publisher ids, or releases one.

use streamcast_streams::{AdminRequest, ListedPublisher, PublisherList};

use crate::cli::admin::{AdminArgs, ConfirmArgs};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::{as_table, print_stdout};
use crate::logging::printable;

const HEADINGS: [&str; 4] = ["PUBLISHER", "OWNER", "LAST_SEQ", "LAST_OFFSET"];

/// List exactly-once publisher ids, or release one
///
/// Under a policy, an id belongs to the principal that first stored a row under it. After a release, the next principal
/// to store a row owns the id and continues its sequence numbers. With --json, each id is one line.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["publishers orders", "publishers orders --release checkout-1"]))]
pub(crate) struct PublishersCommandArgs {
    /// Stream name
    stream: String,
    /// Remove the owner of this publisher id [default: only list]
    #[arg(long, value_name = "ID")]
    release: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `publishers`.
pub(crate) fn run(PublishersCommandArgs { stream, release, confirm, admin }: PublishersCommandArgs) -> CliResult {
    let target = admin.target()?;
    if let Some(publisher) = release {
        confirm.confirm(&format!("Let any principal take over publisher {publisher}?"))?;
        let released: ListedPublisher = target.call(AdminRequest::ReleasePublisher { stream, publisher })?;
        return admin.print(&released, |it| format!("released {}", printable(&it.publisher)));
    }
    let (mut listed, mut from) = (Vec::new(), Some(String::new()));
    while from.is_some() {
        let PublisherList { publishers, next } =
            target.call(AdminRequest::Publishers { stream: stream.clone(), from })?;
        listed.extend(publishers);
        from = next;
    }
    match admin.json {
        true => listed.iter().try_for_each(|publisher| print_stdout(serde_json::json!(publisher))),
        false => print_stdout(as_table(HEADINGS, listed.iter().map(cells))),
    }
}

fn cells(listed: &ListedPublisher) -> [String; HEADINGS.len()] {
    let owner = listed.owner.as_deref().unwrap_or("-").to_owned();
    [listed.publisher.clone(), owner, listed.last_seq.to_string(), listed.last_offset.to_string()]
}
