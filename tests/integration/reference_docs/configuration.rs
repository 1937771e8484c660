//! `docs/reference/configuration.md`, generated from the comments of `crates/config/src/example.toml`.

use std::collections::BTreeSet;

use miette::Diagnostic as _;
use streamcast_uring::{BrokerConfig, EXAMPLE_CONFIG};

use super::{check_page, markdown_table};

const INTRODUCTION: &str = "# Configuration reference

The broker reads `streamcast.toml` from the working directory, or the file given with `--config`.
Command-line options override it. Relative paths start at the file's directory.
Keys that end in `_s` are seconds, and keys that end in `_bytes` are bytes.
Both also take a string with a unit: `\"250ms\"`, `\"90s\"`, `\"45min\"`, `\"12h\"`, `\"30d\"`, `\"2w\"`, or `\"256MiB\"`, `\"20GB\"`.
SIGHUP applies changes to the `[[stream]]` and `[[view]]` sections, and the broker reloads its policy, key and TLS files by itself.
Other changes need a restart.

`streamcast-uring --print-config` prints a commented file with every key.
`streamcast-uring --check` validates a file, and reports the line and column of a mistake.
";

/// A table of the example file, with the keys that have a comment.
#[derive(Default)]
struct ExampleSection {
    /// The header, with `NAME` for a user-chosen name; empty for the top level.
    header: String,
    description: String,
    keys: Vec<ExampleKey>,
}

/// A key of the example file, with its value and the comment above it.
struct ExampleKey {
    name: String,
    value: String,
    comment: String,
}

#[test]
fn configuration_reference_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for ExampleSection { header, description, keys } in example_sections() {
        page += &match header.as_str() {
            "" => "\n## Top level\n".to_owned(),
            header => format!("\n## `{header}`\n\n{description}\n"),
        };
        page += &markdown_table(["Key", "Default", "Description"], keys.iter().map(key_row));
    }
    check_page("configuration.md", "crates/config/src/example.toml", &page);
}

#[test]
fn example_documents_exactly_the_keys_that_the_parser_accepts() {
    let sections = example_sections();
    assert!(sections.len() > 10);
    let path = |section: &ExampleSection| section.header.trim_matches(['[', ']']).to_owned();
    for section in &sections {
        let overrides = [("[stream.lake]", "[lake]"), ("[registry.profiles.NAME.s3]", "[s3]")];
        if let Some((header, overridden)) = overrides.into_iter().find(|(header, _)| section.header == *header) {
            assert_eq!(accepted_keys(header), accepted_keys(overridden));
            continue;
        }
        let prefix = if section.header.is_empty() { String::new() } else { path(section) + "." };
        let subtable = |other| Some(path(other).strip_prefix(&prefix)?.split('.').next()?.to_owned());
        let mut documented: BTreeSet<String> = sections.iter().skip(1).filter_map(subtable).collect();
        documented.extend(section.keys.iter().map(|key| key.name.clone()));
        assert_eq!(documented, accepted_keys(&section.header), "{:?}: left is example.toml", section.header);
    }
}

/// The keys that the parser accepts in a section, as its error for an unknown key lists them.
fn accepted_keys(header: &str) -> BTreeSet<String> {
    let stream = if header.starts_with("[stream.") { "[[stream]]\nname = 'r'\n" } else { "" };
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, format!("{stream}{header}\nzzz = 1\n")).expect("the file is writable");
    let error = BrokerConfig::load(file.path()).expect_err("an unknown key");
    let help = error.help().map(|help| help.to_string()).unwrap_or_default();
    let keys = help.strip_prefix("known keys are ").unwrap_or_else(|| panic!("{header}: {error}: {help}"));
    keys.split(", ").map(str::to_owned).collect()
}

/// Parses the example file. A comment documents the header or key directly below it, which may be commented out.
fn example_sections() -> Vec<ExampleSection> {
    let mut sections = vec![ExampleSection::default()];
    let (mut current, mut comment) = (0, Vec::new());
    for line in EXAMPLE_CONFIG.lines() {
        if let Some(text) = line.strip_prefix("# ") {
            comment.push(text);
            continue;
        }
        let (line, comment) = (line.trim_start_matches('#'), std::mem::take(&mut comment).join(" "));
        if line.starts_with('[') && !line.starts_with("[stream.schema") {
            let header = match line.split('.').collect::<Vec<_>>()[..] {
                ["[registry", kind, _name] => format!("[registry.{kind}.NAME]"),
                ["[registry", kind, _name, rest] => format!("[registry.{kind}.NAME.{rest}"),
                _ => line.to_owned(),
            };
            current = sections.iter().position(|section| section.header == header).unwrap_or(sections.len());
            if current == sections.len() {
                sections.push(ExampleSection { header, description: comment, keys: Vec::new() });
            }
        } else if let Some((name, value)) = line.split_once(" = ").filter(|_| !comment.is_empty()) {
            sections[current].keys.push(ExampleKey { name: name.to_owned(), value: value.to_owned(), comment });
        }
    }
    sections
}

/// The default of a key is its value in the example, unless its comment ends in `Default: ...` or `Required.`
fn key_row(ExampleKey { name, value, comment }: &ExampleKey) -> [String; 3] {
    let (description, default) = match (comment.split_once(" Default: "), comment.strip_suffix(" Required.")) {
        (Some((description, default)), _) => (description, default.trim_end_matches('.').to_owned()),
        (None, Some(description)) => (description, "required".to_owned()),
        (None, None) => (comment.as_str(), format!("`{value}`")),
    };
    [format!("`{name}`"), default, description.to_owned()]
}
