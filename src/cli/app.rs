//! Top-level argument parser and command dispatch.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use super::commands::{
    accept_loss, create, demo, doctor, flush, ingest, keys, maintain, migrate, publish, remote, restore, retain,
    retire, schema, serve, show, streams, subscribe, undeclare,
};
use super::exit::{CliExit, EXIT_CODES};

/// A durable fan-out server: rows are fsynced, then sent to every WebSocket subscriber. Without a command, runs
/// `serve`.
#[derive(Debug, Parser)]
#[command(
    name = "streamcast-uring",
    version,
    args_conflicts_with_subcommands = true,
    after_help = EXIT_CODES,
    max_term_width = 120
)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<CliCommand>,
    #[command(flatten)]
    serve: serve::ServeArgs,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Serve(serve::ServeArgs),
    Demo(demo::DemoArgs),
    Create(create::CreateArgs),
    Streams(streams::StreamsArgs),
    Keys(keys::KeysArgs),
    Migrate(migrate::MigrateArgs),
    Retire(retire::RetireArgs),
    Revive(retire::ReviveArgs),
    Retain(retain::RetainArgs),
    Restore(restore::RestoreArgs),
    AcceptLoss(accept_loss::AcceptLossArgs),
    Ingest(ingest::IngestArgs),
    Flush(flush::FlushArgs),
    Maintain(maintain::MaintainArgs),
    Show(show::ShowArgs),
    Publish(publish::PublishArgs),
    Remote(remote::RemoteArgs),
    Undeclare(undeclare::UndeclareArgs),
    Subscribe(subscribe::SubscribeArgs),
    Doctor(doctor::DoctorArgs),
    Schema(schema::SchemaArgs),
}

/// Parses the process's arguments and runs the command. Invalid arguments exit with code 2.
#[must_use]
pub fn main() -> ExitCode {
    let app = CommandLine::parse();
    crate::broker::ignore_sigxfsz();
    let handles_signals = |command: &CliCommand| {
        matches!(
            command,
            CliCommand::Serve(_)
                | CliCommand::Demo(_)
                | CliCommand::Ingest(_)
                | CliCommand::Publish(_)
                | CliCommand::Subscribe(_)
        )
    };
    if !app.command.as_ref().is_none_or(handles_signals) {
        super::options::exit_on_signals_as_pid_1();
    }
    if !matches!(app.command, None | Some(CliCommand::Serve(_) | CliCommand::Demo(_))) {
        super::options::exit_on_thread_spawn_panic();
    }
    let exit = match app.command {
        None => serve::run(app.serve),
        Some(CliCommand::Serve(args)) => serve::run(args),
        Some(CliCommand::Demo(args)) => demo::run(args),
        Some(CliCommand::Create(args)) => create::run(args),
        Some(CliCommand::Streams(args)) => streams::run(args),
        Some(CliCommand::Keys(args)) => keys::run(args),
        Some(CliCommand::Migrate(args)) => migrate::run(args),
        Some(CliCommand::Retire(args)) => retire::retire(args),
        Some(CliCommand::Revive(args)) => retire::revive(args),
        Some(CliCommand::Retain(args)) => retain::run(args),
        Some(CliCommand::Restore(args)) => restore::run(args),
        Some(CliCommand::AcceptLoss(args)) => accept_loss::run(args),
        Some(CliCommand::Ingest(args)) => ingest::run(args),
        Some(CliCommand::Flush(args)) => flush::run(args),
        Some(CliCommand::Maintain(args)) => maintain::run(args),
        Some(CliCommand::Show(args)) => show::run(args),
        Some(CliCommand::Publish(args)) => publish::run(args),
        Some(CliCommand::Remote(args)) => remote::run(args),
        Some(CliCommand::Undeclare(args)) => undeclare::run(args),
        Some(CliCommand::Subscribe(args)) => subscribe::run(args),
        Some(CliCommand::Doctor(args)) => doctor::run(args),
        Some(CliCommand::Schema(args)) => schema::run(args),
    };
    CliExit::into(exit)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_consistent() {
        CommandLine::command().debug_assert();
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
