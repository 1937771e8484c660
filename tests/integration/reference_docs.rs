//! Generates the CLI, configuration and metrics pages of `docs/reference/`, and fails if a committed page is stale.
//!
//! `UPDATE_DOCS=1`, which `cargo xtask docs` sets, rewrites the pages.

use std::path::{Path, PathBuf};

mod cli;
mod configuration;
mod metrics;

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Compares `docs/reference/{name}` with the generated `body`, or rewrites the page if `UPDATE_DOCS` is set.
#[track_caller]
fn check_page(name: &str, source: &str, body: &str) {
    let path = repository_path("docs/reference").join(name);
    let generated = format!("<!-- Generated from {source} by `cargo xtask docs`. Do not edit. -->\n\n{body}");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(&path, generated).expect("the page is writable");
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    let difference = committed.lines().zip(generated.lines()).find(|(committed, generated)| committed != generated);
    assert!(
        committed == generated,
        "docs/reference/{name} is stale; run `cargo xtask docs`\n\
         first difference (committed, generated): {difference:#?}"
    );
}

/// Formats a Markdown table, preceded by an empty line. Without rows, the result is empty.
fn markdown_table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let format_row = |row: [String; N]| format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let rows: String = rows.into_iter().map(format_row).collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| {} |\n|{}\n{rows}", header.join(" | "), "---|".repeat(N))
}
