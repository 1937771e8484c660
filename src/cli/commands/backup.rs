//! The `backup` command, and `restore --backup`.

use std::path::{Path, PathBuf};

use indicatif::{HumanBytes, ProgressBar};
use serde::de::DeserializeOwned;
use streamcast_lake::{BackupProgress, BackupSummary, RestoredBackupStream, verify_backup};
use streamcast_streams::{AdminRequest, RestoreBackupArgs, RestoredBackup, ServiceError};

use crate::cli::admin::{AdminArgs, print_warnings, report_admin_error};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::pluralize;
use crate::cli::progress::progress_bar;
use crate::cli::time_format::format_timestamp;

const PROGRESS_TEMPLATE: &str = "[{bar:30}] {pos}/{len} streams  {msg}";

/// Write a self-contained backup, or verify one
///
/// The backup holds every row that was acknowledged before it began, including rows in buckets. Publishers and
/// subscribers are not paused. An interrupted backup can be repeated with the same directory. If a stream is damaged,
/// the others are backed up, and the command fails with its name.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["backup /backups/monday", "backup /backups/trades trades", "backup --verify /backups/monday"]))]
pub(crate) struct BackupCommandArgs {
    /// A new or empty directory outside the data root; with --url, an absolute path on the broker's host
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Back up only these streams [default: all]
    #[arg(value_name = "STREAM")]
    streams: Vec<String>,
    /// Check the checksums and read every row of the backup in DIR instead; needs no broker and no data root
    #[arg(long, conflicts_with_all = ["streams", "url"])]
    verify: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `backup` and prints what the backup holds.
pub(crate) fn run(BackupCommandArgs { directory, streams, verify, admin }: BackupCommandArgs) -> CliResult {
    if !verify {
        let written: BackupSummary =
            call(&admin, AdminRequest::Backup { directory: broker_path(&admin, directory), streams })?;
        if !admin.is_remote() && !written.directory.exists() {
            print_warnings(&[
                "the backup is in a directory that only the broker sees, such as a private /tmp".to_owned()
            ]);
        }
        return admin.print(&written, |it| format!("backed up {} to {}", contents(it), it.directory.display()));
    }
    let bar = progress_bar(PROGRESS_TEMPLATE, false);
    let verified = verify_backup(&absolute(&directory), &mut |progress| show_progress(&bar, progress));
    bar.finish_and_clear();
    admin.print(&verified.map_err(|error| report_admin_error(&ServiceError::from(error).into()))?, |it| {
        format!("{} is intact: {}, from {}", it.directory.display(), contents(it), format_timestamp(it.created_us))
    })
}

/// Runs `restore --backup` and prints one line per stream.
pub(super) fn restore(admin: &AdminArgs, mut request: RestoreBackupArgs) -> CliResult {
    request.directory = broker_path(admin, request.directory);
    let restored: RestoredBackup = call(admin, AdminRequest::RestoreBackup(request))?;
    print_warnings(&restored.warnings);
    admin.print(&restored, |restored| {
        let lines = restored.streams.iter().map(|restored| {
            let RestoredBackupStream { stream, rows, next_offset, table, was_restored, .. } = restored;
            match was_restored {
                true => format!("{stream} was already restored from this backup; nothing changed"),
                false => {
                    format!("{stream}: restored {}; next offset {next_offset}; table {table}", pluralize(*rows, "row"))
                }
            }
        });
        lines.chain(["repeat any erasures made since the backup".to_owned()]).collect::<Vec<_>>().join("\n")
    })
}

/// Runs an operation with a progress bar.
fn call<T: DeserializeOwned>(admin: &AdminArgs, request: AdminRequest) -> CliResult<T> {
    let (target, bar) = (admin.target()?, progress_bar(PROGRESS_TEMPLATE, false));
    let result = target.call_with_progress(request, &|progress| {
        serde_json::from_value(progress).iter().for_each(|progress| show_progress(&bar, progress));
    });
    bar.finish_and_clear();
    result
}

fn show_progress(bar: &ProgressBar, progress: &BackupProgress) {
    bar.set_length(progress.streams);
    bar.set_position(progress.streams_done);
    bar.set_message(HumanBytes(progress.bytes).to_string());
}

/// Resolves `directory` against the working directory, unless it is a path on a remote broker's host.
fn broker_path(admin: &AdminArgs, directory: PathBuf) -> PathBuf {
    if admin.is_remote() { directory } else { absolute(&directory) }
}

fn absolute(directory: &Path) -> PathBuf {
    std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned())
}

fn contents(backup: &BackupSummary) -> String {
    let (rows, bytes) = backup.streams.iter().fold((0, 0), |(rows, bytes), it| (rows + it.rows, bytes + it.bytes));
    format!(
        "{} with {} ({})",
        pluralize(backup.streams.len() as u64, "stream"),
        pluralize(rows, "row"),
        HumanBytes(bytes)
    )
}
