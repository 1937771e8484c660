//! `docs/reference/cli.md`, generated from the clap definition.

use clap::{Arg, Command};
use streamcast_uring::{COMMAND_GROUPS, EXIT_CODES, cli_command};

use super::{check_page, markdown_table};

/// An option that at least this many commands define identically is described once, under "Shared options".
const MIN_SHARING_COMMANDS: usize = 4;

const ENVIRONMENT: [[&str; 2]; 4] = [
    ["`STREAMCAST_URL`", "Address of the broker; the default of `--url`"],
    ["`STREAMCAST_TOKEN`", "Bearer token for that broker"],
    ["`STREAMCAST_LOG`", "Log filter directives that add to `--log`, such as `streamcast_lake=debug`"],
    ["`AWS_*`", "S3 credentials, region and endpoint; see the [S3 guide](../guides/s3.md)"],
];

/// One row of an option table: the option with its value name, and its description.
type OptionRow = [String; 2];

#[test]
fn cli_reference_is_current() {
    let root = cli_command();
    let find = |name: &&str| root.find_subcommand(name).expect("a grouped command exists");
    let shared = shared_options(&root);
    assert!(shared.iter().any(|[option, _]| option == "`--root DIR`"), "{shared:?}");

    let mut page = "# Command-line reference\n\nWithout a command, `streamcast-uring` runs `serve`. \
                    `streamcast-uring COMMAND --help` prints the same text as this page.\n"
        .to_owned();
    let overview = COMMAND_GROUPS.map(|(heading, names)| {
        let links: Vec<String> = names.iter().map(|name| format!("[`{name}`](#{name})")).collect();
        [heading.to_owned(), links.join(", ")]
    });
    page += &markdown_table(["Purpose", "Commands"], overview);
    for (heading, names) in COMMAND_GROUPS {
        page += &format!("\n## {heading}\n");
        page.extend(names.iter().map(find).map(|command| command_section(command, "", &shared)));
    }
    page += "\n## Shared options\n";
    page += &markdown_table(["Option", "Description"], shared);
    page += "\n## Environment\n";
    page += &markdown_table(["Variable", "Description"], ENVIRONMENT.map(|row| row.map(str::to_owned)));
    page += "\n## Exit codes\n\nErrors are printed as `error: message [code]`; see [error codes](error-codes.md).\n";
    page += &markdown_table(
        ["Code", "Meaning"],
        EXIT_CODES.map(|(exit, meaning)| [exit.code().to_string(), meaning.to_owned()]),
    );
    check_page("cli.md", "src/cli", &page);
}

/// The section of one command, followed by those of its subcommands.
fn command_section(command: &Command, parent: &str, shared: &[OptionRow]) -> String {
    let name = format!("{parent}{}", command.get_name());
    let level = if parent.is_empty() { "###" } else { "####" };
    let about = command.get_long_about().or(command.get_about()).expect("a description").to_string();
    let paragraphs: Vec<String> = about.split("\n\n").map(|text| format!("{}.", text.trim_end_matches('.'))).collect();
    let mut section = format!("\n{level} {name}\n\n{}\n", format_prose(&paragraphs.join("\n\n")));

    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples: Vec<&str> =
        after_help.lines().map(str::trim).filter(|line| line.starts_with("streamcast-uring")).collect();
    if !command.has_subcommands() {
        section += &format!("\n```text\n{}\n```\n", examples.join("\n"));
    }

    let (common, own): (Vec<_>, Vec<_>) = command.get_arguments().map(option_row).partition(|row| shared.contains(row));
    section += &markdown_table(["Argument", "Description"], own);
    if !common.is_empty() {
        let names: Vec<&str> =
            common.iter().filter_map(|[option, _]| option.trim_matches('`').split(' ').next()).collect();
        section += &format!("\n[Shared options](#shared-options): `{}`.\n", names.join("`, `"));
    }
    section.extend(command.get_subcommands().map(|child| command_section(child, &format!("{name} "), shared)));
    section
}

fn shared_options(root: &Command) -> Vec<OptionRow> {
    let options = root.get_subcommands().flat_map(Command::get_arguments).filter(|argument| !argument.is_positional());
    let rows: Vec<OptionRow> = options.map(option_row).collect();
    let is_shared = |row: &&OptionRow| rows.iter().filter(|other| other == row).count() >= MIN_SHARING_COMMANDS;
    let mut shared: Vec<OptionRow> = rows.iter().filter(is_shared).cloned().collect();
    shared.sort();
    shared.dedup();
    shared
}

fn option_row(argument: &Arg) -> OptionRow {
    let takes_value = argument.get_action().takes_values();
    let value =
        argument.get_value_names().map_or_else(|| argument.get_id().as_str().to_uppercase(), |names| names.join(" "));
    let syntax = match argument.get_long() {
        Some(long) if takes_value => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None => value,
    };
    let mut help = format_prose(&argument.get_help().expect("help text").to_string());
    if takes_value {
        let choices: Vec<String> = argument.get_possible_values().iter().map(|it| it.get_name().to_owned()).collect();
        if !choices.is_empty() {
            help += &format!(" (values: `{}`)", choices.join("`, `"));
        }
        if let [default] = argument.get_default_values() {
            help += &format!(" (default: `{}`)", default.display());
        }
    }
    if argument.is_required_set() && !argument.is_positional() {
        help += " (required)";
    }
    [format!("`{syntax}`"), help]
}

/// Converts help text to Markdown: options, URLs and patterns become code, and `[default: x]` becomes `(default: x)`.
fn format_prose(text: &str) -> String {
    let text = match text.split_once("[default: ") {
        Some((before, default)) => format!("{before}(default: {})", default.trim_end_matches(']')),
        None => text.to_owned(),
    };
    let format_word = |word: &str| {
        let bare = word.trim_start_matches('(').trim_end_matches([',', '.', ';', ')', '\n']);
        let is_code = !word.contains('`') && (bare.starts_with("--") || bare.contains("://") || bare.contains('*'));
        if is_code { word.replacen(bare, &format!("`{bare}`"), 1) } else { word.to_owned() }
    };
    text.split_inclusive([' ', '\n'])
        .map(|word| format_word(word.trim_end()) + &word[word.trim_end().len()..])
        .collect()
}
