//! Reads the workspace's Rust sources for the tests that check or index them.

use std::fs;
use std::path::Path;

/// Root of the repository.
pub(crate) const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// A Rust source file of the workspace.
pub(crate) struct RustSource {
    /// Path relative to the repository.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl RustSource {
    /// The file's lines, with those of `#[cfg(test)]` items blanked. Empty for test files, benchmarks and examples.
    ///
    /// Relies on rustfmt: an item ends at the first line of its own indentation that ends with `}`, `;` or `,`.
    pub(crate) fn production_lines(&self) -> Vec<&str> {
        let is_test = |part: &str| part == "tests" || part.ends_with("tests.rs") || part.starts_with("test_");
        if self.path.split('/').any(is_test) || !self.path.split('/').any(|part| part == "src") {
            return Vec::new();
        }
        let (mut lines, mut test_item_indent) = (Vec::new(), None);
        for line in self.text.lines() {
            let indent = line.len() - line.trim_start().len();
            if line.trim() == "#[cfg(test)]" {
                test_item_indent.get_or_insert(indent);
            }
            lines.push(if test_item_indent.is_some() { "" } else { line });
            if test_item_indent == Some(indent) && line.ends_with(['}', ';', ',']) {
                test_item_indent = None;
            }
        }
        lines
    }
}

/// Reads all `.rs` files under `directories`, sorted by path. Hidden and `target` directories are skipped.
pub(crate) fn read_sources(directories: &[&str]) -> Vec<RustSource> {
    let mut pending: Vec<String> = directories.iter().map(|&directory| directory.to_owned()).collect();
    let mut sources = Vec::new();
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(Path::new(REPOSITORY).join(&directory)).expect("source directory") {
            let entry = entry.expect("directory entry");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{directory}/{name}");
            if name.ends_with(".rs") {
                sources.push(RustSource { path, text: fs::read_to_string(entry.path()).expect("UTF-8 source") });
            } else if entry.path().is_dir() && !name.starts_with('.') && name != "target" {
                pending.push(path);
            }
        }
    }
    assert!(!sources.is_empty(), "no sources in {directories:?}");
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    sources
}
