//! Top-level argument parser and command dispatch.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use super::commands::{
    accept_loss, alter, backup, cluster, connections, create, delete, demo, doctor, erase, flush, ingest, keys,
    maintain, migrate, publish, publishers, query, relay, restore, retain, retire, schema, serve, show, streams,
    subscribe, upgrade, views,
};
use super::exit::CliExitCode;
use super::help::{examples_and_exit_codes, with_grouped_commands};
use super::print::print_stderr;
use super::runtime::{exit_on_signals_as_pid_1, exit_on_thread_spawn_panic, silence_caught_decode_panics};

/// A durable fan-out server: rows are fsynced, then sent to every WebSocket subscriber. Without a command, runs
/// `serve`.
#[derive(Debug, Parser)]
#[command(
    name = "streamcast-uring",
    version,
    args_conflicts_with_subcommands = true,
    after_help = examples_and_exit_codes(&[
        "demo",
        "create trades --schema trades.json",
        "serve",
        "publish trades rows.ndjson",
        "subscribe trades --offset earliest",
        "help publish",
    ]),
    max_term_width = 120
)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<CliCommand>,
    #[command(flatten)]
    serve: serve::ServeCommandArgs,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Serve(serve::ServeCommandArgs),
    Relay(relay::RelayCommandArgs),
    Demo(demo::DemoCommandArgs),
    Publish(publish::PublishCommandArgs),
    Subscribe(subscribe::SubscribeCommandArgs),
    Query(query::QueryCommandArgs),
    Create(create::CreateStreamCommandArgs),
    Streams(streams::ListStreamsCommandArgs),
    Show(show::ShowStreamCommandArgs),
    Ingest(ingest::IngestCommandArgs),
    Migrate(migrate::MigrateSchemaCommandArgs),
    Alter(alter::AlterStreamCommandArgs),
    Retain(retain::RetentionCommandArgs),
    Flush(flush::FlushCommandArgs),
    Retire(retire::RetireStreamCommandArgs),
    Revive(retire::ReviveStreamCommandArgs),
    Delete(delete::DeleteStreamCommandArgs),
    Pause(views::PauseViewCommandArgs),
    Resume(views::ResumeViewCommandArgs),
    Rebuild(views::RebuildViewCommandArgs),
    Connections(connections::ConnectionsCommandArgs),
    Publishers(publishers::PublishersCommandArgs),
    Erase(erase::EraseCommandArgs),
    Amend(erase::AmendCommandArgs),
    Cluster(cluster::ClusterCommandArgs),
    Keys(keys::ApiKeysCommandArgs),
    Backup(backup::BackupCommandArgs),
    Upgrade(upgrade::UpgradeCommandArgs),
    Doctor(doctor::DoctorCommandArgs),
    Schema(schema::SchemaCommandArgs),
    Restore(restore::RestoreCommandArgs),
    Maintain(maintain::MaintainCommandArgs),
    AcceptLoss(accept_loss::AcceptDataLossCommandArgs),
}

/// The clap definition of the command line. Man pages, shell completions and the CLI reference are generated from it.
#[must_use]
pub fn command() -> clap::Command {
    with_grouped_commands(CommandLine::command())
}

/// Parses the process's arguments and runs the command. Invalid arguments exit with code 2.
pub fn main() -> ExitCode {
    let app = match command().try_get_matches().and_then(|matches| CommandLine::from_arg_matches(&matches)) {
        Ok(app) => app,
        // The message quotes arguments, which may hold a password.
        Err(error) if error.use_stderr() => {
            print_stderr(error.render());
            return CliExitCode::Usage.into();
        }
        Err(help) => help.exit(),
    };
    crate::broker::ignore_sigxfsz();
    silence_caught_decode_panics();
    let handles_signals = |command: &CliCommand| {
        matches!(
            command,
            CliCommand::Serve(_)
                | CliCommand::Relay(_)
                | CliCommand::Demo(_)
                | CliCommand::Ingest(_)
                | CliCommand::Publish(_)
                | CliCommand::Subscribe(_)
        )
    };
    if !app.command.as_ref().is_none_or(handles_signals) {
        exit_on_signals_as_pid_1();
    }
    if !matches!(app.command, None | Some(CliCommand::Serve(_) | CliCommand::Relay(_) | CliCommand::Demo(_))) {
        exit_on_thread_spawn_panic();
    }
    let result = match app.command {
        None => serve::run(app.serve, None),
        Some(CliCommand::Serve(args)) => serve::run(args, None),
        Some(CliCommand::Relay(args)) => relay::run(args),
        Some(CliCommand::Demo(args)) => demo::run(args),
        Some(CliCommand::Create(args)) => create::run(args),
        Some(CliCommand::Streams(args)) => streams::run(args),
        Some(CliCommand::Keys(args)) => keys::run(args),
        Some(CliCommand::Migrate(args)) => migrate::run(args),
        Some(CliCommand::Retire(args)) => retire::retire(args),
        Some(CliCommand::Revive(args)) => retire::revive(args),
        Some(CliCommand::Pause(args)) => views::pause(args),
        Some(CliCommand::Resume(args)) => views::resume(args),
        Some(CliCommand::Rebuild(args)) => views::rebuild(args),
        Some(CliCommand::Alter(args)) => alter::run(args),
        Some(CliCommand::Retain(args)) => retain::run(args),
        Some(CliCommand::Erase(args)) => erase::run(args),
        Some(CliCommand::Amend(args)) => erase::run_amend(args),
        Some(CliCommand::Backup(args)) => backup::run(args),
        Some(CliCommand::Upgrade(args)) => upgrade::run(args),
        Some(CliCommand::Restore(args)) => restore::run(args),
        Some(CliCommand::AcceptLoss(args)) => accept_loss::run(args),
        Some(CliCommand::Ingest(args)) => ingest::run(args),
        Some(CliCommand::Flush(args)) => flush::run(args),
        Some(CliCommand::Maintain(args)) => maintain::run(args),
        Some(CliCommand::Show(args)) => show::run(args),
        Some(CliCommand::Publish(args)) => publish::run(args),
        Some(CliCommand::Connections(args)) => connections::run(args),
        Some(CliCommand::Publishers(args)) => publishers::run(args),
        Some(CliCommand::Cluster(args)) => cluster::run(args),
        Some(CliCommand::Delete(args)) => delete::run(args),
        Some(CliCommand::Subscribe(args)) => subscribe::run(args),
        Some(CliCommand::Query(args)) => query::run(args),
        Some(CliCommand::Doctor(args)) => doctor::run(args),
        Some(CliCommand::Schema(args)) => schema::run(args),
    };
    result.map_or_else(ExitCode::from, |()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::COMMAND_GROUPS;

    #[test]
    fn clap_definition_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn help_lists_every_command_in_one_group() {
        let mut command = command();
        let grouped: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        assert_eq!(grouped, command.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>());
        let help = command.render_help().to_string();
        assert!(help.contains("\nDiagnose and recover:\n  doctor       Check the kernel"), "{help}");
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        let root = command();
        let mut pending = vec![&root];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples: Vec<&str> = help.lines().filter(|line| line.starts_with("  streamcast-uring")).collect();
            assert!(!examples.is_empty(), "`{}` has no example", command.get_name());
            for example in examples {
                assert!(example.contains(command.get_name()), "{example} is not about `{}`", command.get_name());
                // Every second part is in single quotes, and is one word.
                let words = example.split('\'').enumerate().flat_map(|(index, part)| match index % 2 {
                    0 => part.split_whitespace().collect(),
                    _ => vec![part],
                });
                let parsed = CommandLine::try_parse_from(words.take_while(|word| !["<", ">", ">>"].contains(word)));
                assert!(parsed.as_ref().map_or_else(|error| error.exit_code() == 0, |_| true), "{example}: {parsed:?}");
            }
        }
    }

    /// Every option has help text, and every optional value states its default.
    #[test]
    fn every_option_has_help_and_a_default() {
        let app = CommandLine::command();
        let mut pending = vec![&app];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            for argument in command.get_arguments() {
                let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
                let name = format!("{} {}", command.get_name(), argument.get_id());
                assert!(!help.is_empty(), "{name}");
                if argument.get_action().takes_values() && !argument.is_required_set() {
                    let shown = !argument.get_default_values().is_empty() && !argument.is_hide_default_value_set();
                    assert!(shown || help.contains("[default:"), "{name}: no default in {help:?}");
                }
            }
        }
    }

    #[test]
    fn serve_is_the_default_command_and_bad_arguments_exit_2() {
        let parse = |line: &str| CommandLine::try_parse_from(line.split(' '));
        assert!(parse("streamcast-uring --cores 0-1 --root r").is_ok_and(|app| app.command.is_none()));
        assert!(parse("streamcast-uring serve --check").is_ok_and(|app| app.command.is_some()));
        for invalid in [
            "streamcast-uring --listen 8765",
            "streamcast-uring --cores x",
            "streamcast-uring --bogus",
            "streamcast-uring --root r subscribe ws://h/r",
            "streamcast-uring subscribe",
            "streamcast-uring subscribe ws://h/r --offset -1",
            "streamcast-uring subscribe ws://h/r --limit 0",
            "streamcast-uring publish ws://h/r --batch 0",
        ] {
            assert!(parse(invalid).is_err_and(|error| error.exit_code() == 2), "{invalid}");
        }
    }
}
