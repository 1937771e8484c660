//! Generates docs/reference/error-codes.md from the `#[diagnostic(code(..), help(..))]` attributes of all crates.
//!
//! The test fails if the page is out of date. `UPDATE_DOCS=1`, which `cargo xtask docs` sets, rewrites it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::rust_sources::{REPOSITORY, read_sources};

const PAGE: &str = "docs/reference/error-codes.md";
/// Applies to each help text, because the page grows with the number of codes.
const MAX_WORDS: usize = 45;

const INTRODUCTION: &str = "\
# Error codes

<!-- Generated from the sources by `cargo xtask docs`. Do not edit. -->

Errors from commands and in log lines end with a stable code: `error: message [code]`. Match on the code, not the text.
[Troubleshooting](../troubleshooting.md) covers the common ones in more detail.
Clients see other codes: [WebSocket close codes](protocol.md#close-codes) and [HTTP errors](http-api.md#errors).
";

/// The code and help text of one `#[diagnostic]` attribute.
#[derive(Debug, PartialEq)]
struct ErrorEntry {
    code: String,
    help: Option<String>,
}

/// Finds the `#[diagnostic]` attributes in `source` that declare a code.
fn parse_entries(source: &str) -> Vec<ErrorEntry> {
    let lines: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    lines.join("\n").split("#[diagnostic(").skip(1).filter_map(parse_attribute).collect()
}

/// Parses an attribute's arguments, which run from the start of `text` to the first `]` outside a string literal.
fn parse_attribute(text: &str) -> Option<ErrorEntry> {
    let (mut tokens, mut help) = (String::new(), None);
    let mut characters = text.chars();
    while let Some(character) = characters.next().filter(|&character| character != ']') {
        if character == '"' {
            let literal = parse_string(&mut characters);
            if tokens.ends_with("help(") || tokens.ends_with("help=") {
                help = Some(literal);
            }
        } else if !character.is_whitespace() {
            tokens.push(character);
        }
    }
    let (code, _) = tokens.split_once("code(")?.1.split_once(')')?;
    assert!(
        !code.is_empty() && code.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_')),
        "invalid code {code:?}"
    );
    Some(ErrorEntry { code: code.to_owned(), help })
}

/// Reads a format string up to its closing quote. A placeholder such as `{name:?}` becomes `NAME`.
fn parse_string(characters: &mut std::str::Chars<'_>) -> String {
    let mut text = String::new();
    while let Some(character) = characters.next().filter(|&character| character != '"') {
        match character {
            '\\' => text.extend(characters.next().map(|escaped| if escaped == 'n' { ' ' } else { escaped })),
            '{' | '}' if characters.as_str().starts_with(character) => text.extend(characters.next()),
            '{' => {
                let placeholder: String = characters.take_while(|&character| character != '}').collect();
                let name = placeholder.split(':').next().filter(|name| name.starts_with(char::is_alphabetic));
                text.push_str(&name.unwrap_or("value").to_uppercase());
            }
            _ => text.push(character),
        }
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Maps each code to its help text, or lists the codes that are declared with different help texts.
fn index_by_code(
    entries: impl IntoIterator<Item = ErrorEntry>,
) -> Result<BTreeMap<String, Option<String>>, Vec<String>> {
    let (mut index, mut conflicts) = (BTreeMap::new(), Vec::new());
    for ErrorEntry { code, help } in entries {
        if *index.entry(code.clone()).or_insert_with(|| help.clone()) != help {
            conflicts.push(code);
        }
    }
    if conflicts.is_empty() { Ok(index) } else { Err(conflicts) }
}

fn render(index: &BTreeMap<String, Option<String>>) -> String {
    let (mut with_help, mut without_help) = (String::new(), Vec::new());
    for (code, help) in index {
        match help {
            Some(help) => with_help.push_str(&format!("|`{code}`|{}|\n", help.replace('|', "\\|"))),
            None => without_help.push(format!("`{code}`")),
        }
    }
    let without_help: Vec<String> = without_help.chunks(5).map(|line| line.join(", ")).collect();
    format!(
        "{INTRODUCTION}\n## Codes with advice\n\n|Code|Advice|\n|---|---|\n{with_help}\n\
         ## Other codes\n\nThe message states the cause.\n\n{}\n",
        without_help.join(",\n")
    )
}

#[test]
fn error_reference_is_up_to_date() {
    let sources = read_sources(&["src", "crates", "shards"]);
    let entries = sources.iter().flat_map(|source| parse_entries(&source.production_lines().join("\n")));
    let index = index_by_code(entries).expect("each code must have one help text");
    assert!(index.contains_key("memlock_limit"), "the scan missed a known code");
    for (code, help) in &index {
        let words = help.as_deref().unwrap_or_default().split_whitespace().count();
        assert!(words <= MAX_WORDS, "the help text of {code} has {words} words; shorten it");
    }
    let page = render(&index);
    let path = Path::new(REPOSITORY).join(PAGE);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page).expect("writable page");
    }
    assert!(fs::read_to_string(&path).is_ok_and(|stored| stored == page), "{PAGE} is stale; run `cargo xtask docs`");
}

#[test]
fn attributes_are_parsed_and_conflicts_are_found() {
    let source = r#"
        /// #[diagnostic(code(in_a_comment))]
        #[diagnostic(transparent)]
        #[diagnostic(code(first))]
        #[diagnostic(
            code(first),
            help("Set \"[s3]\" for {name:?}, \
                  or {{}}.")
        )]"#;
    let entry = |help: Option<&str>| ErrorEntry { code: "first".to_owned(), help: help.map(str::to_owned) };
    assert_eq!(parse_entries(source), [entry(None), entry(Some(r#"Set "[s3]" for NAME, or {}."#))]);
    assert_eq!(index_by_code(parse_entries(source)), Err(vec!["first".to_owned()]));
    assert!(index_by_code([entry(None), entry(None)]).is_ok());
}
