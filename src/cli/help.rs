//! Layout of `--help`: commands in groups, and examples.

use std::fmt::Write as _;

use clap::Command;

use super::exit::EXIT_CODES;

/// Headings of the command list in `--help`, each with its commands. The most used come first.
pub const COMMAND_GROUPS: [(&str, &[&str]); 4] = [
    ("Serve, publish, subscribe and query", &["serve", "relay", "demo", "publish", "subscribe", "query"]),
    (
        "Manage streams and views, with or without a running broker",
        &[
            "create", "streams", "show", "ingest", "migrate", "alter", "retain", "flush", "retire", "revive", "delete",
            "pause", "resume", "rebuild",
        ],
    ),
    ("Operate a broker", &["connections", "publishers", "erase", "amend", "cluster", "keys", "backup", "upgrade"]),
    ("Diagnose and recover", &["doctor", "schema", "restore", "maintain", "accept-loss"]),
];

/// Formats the `Examples:` section of a command's help. Each line holds the arguments after the program name.
pub(super) fn examples(lines: &[&str]) -> String {
    lines.iter().fold("Examples:".to_owned(), |text, line| format!("{text}\n  streamcast-uring {line}"))
}

/// Formats the `Examples:` section of a command's help, followed by the exit codes.
pub(super) fn examples_and_exit_codes(lines: &[&str]) -> String {
    let codes = EXIT_CODES.map(|(exit, meaning)| format!("  {:<4} {meaning}", exit.code()));
    format!("{}\n\nExit codes:\n{}", examples(lines), codes.join("\n"))
}

/// Replaces the flat command list of the top-level help with [`COMMAND_GROUPS`]. clap has no headings for subcommands.
pub(super) fn with_grouped_commands(command: Command) -> Command {
    let (header, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let width = command.get_subcommands().map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<width$}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Options (those of `serve`):{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
