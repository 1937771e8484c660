//! Configuration errors, with their file position and a source excerpt.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use miette::Diagnostic;
use streamcast_proto::TypeErasedDiagnostic;

/// An invalid configuration. Displays as one line, such as `streamcast.toml:12:1: ...`; [`ConfigError::excerpt`] shows
/// the source line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Diagnostic)]
#[error("{location}{report}")]
#[diagnostic(forward(report))]
pub struct ConfigError {
    location: ConfigErrorLocation,
    report: Box<TypeErasedDiagnostic>,
    excerpt: Option<String>,
}

/// The file and position that a configuration error refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ConfigErrorLocation {
    /// The error has no position in a file: it was found after command-line options were merged into the configuration.
    Unknown,
    /// A file, with the 1-based line and column if known. Columns count characters.
    File { path: PathBuf, at: Option<(usize, usize)> },
}

impl fmt::Display for ConfigErrorLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => Ok(()),
            Self::File { path, at: None } => write!(f, "{}: ", path.display()),
            Self::File { path, at: Some((line, column)) } => write!(f, "{}:{line}:{column}: ", path.display()),
        }
    }
}

impl ConfigError {
    /// Wraps an error that has no position in a file, keeping its code and advice.
    #[must_use]
    pub fn new(error: &dyn Diagnostic) -> Self {
        Self {
            location: ConfigErrorLocation::Unknown,
            report: Box::new(TypeErasedDiagnostic::new(error)),
            excerpt: None,
        }
    }

    /// An error about a whole file, such as a read error.
    pub(super) fn in_file(path: &Path, error: &dyn Diagnostic) -> Self {
        Self { location: ConfigErrorLocation::File { path: path.to_owned(), at: None }, ..Self::new(error) }
    }

    /// Replaces the error's general advice with `help`, if there is any.
    pub(super) fn suggest(self, help: Option<String>) -> Self {
        match help {
            Some(help) => Self { report: Box::new(self.report.suggest(help)), ..self },
            None => self,
        }
    }

    /// Removes the quoted configuration line from the error, because the line may contain a secret that must not be
    /// logged.
    pub(super) fn without_excerpt(self) -> Self {
        Self { excerpt: None, ..self }
    }

    /// The 1-based line and column of the error, if it has a position in a file.
    #[must_use]
    pub fn position(&self) -> Option<(usize, usize)> {
        match &self.location {
            ConfigErrorLocation::File { at, .. } => *at,
            ConfigErrorLocation::Unknown => None,
        }
    }

    /// Two lines of text: the offending source line, and carets under the offending part.
    #[must_use]
    pub fn excerpt(&self) -> Option<&str> {
        self.excerpt.as_deref()
    }
}

/// Path and text of a file, for turning byte offsets into errors with line and column.
#[derive(Debug, Clone, Copy)]
pub(super) struct SourceFile<'a> {
    pub path: &'a Path,
    pub text: &'a str,
}

impl SourceFile<'_> {
    /// Creates a configuration error that points at a byte range of this file. Offsets are clamped to the text and
    /// rounded down to a character boundary.
    pub(super) fn error(&self, span: Range<usize>, error: &dyn Diagnostic) -> ConfigError {
        let start = self.text.floor_char_boundary(span.start);
        let line_start = self.text[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = self.text[start..].find('\n').map_or(self.text.len(), |newline| start + newline);
        let line = self.text[..line_start].matches('\n').count() + 1;
        let column = self.text[line_start..start].chars().count() + 1;
        let end = self.text.floor_char_boundary(span.end.min(line_end)).max(start);
        let width = self.text[start..end].trim_end().chars().count().max(1);
        let source_line = &self.text[line_start..line_end];
        let excerpt = (!may_hold_secret(source_line)).then(|| excerpt(source_line, line, column, width));
        let location = ConfigErrorLocation::File { path: self.path.to_owned(), at: Some((line, column)) };
        ConfigError { location, excerpt, ..ConfigError::new(error) }
    }

    /// Creates a configuration error that points at a 1-based line and byte column, as `serde_json` reports them.
    pub(super) fn error_at(&self, line: usize, column_bytes: usize, error: &dyn Diagnostic) -> ConfigError {
        let line_start = self.text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum::<usize>();
        let start = (line_start + column_bytes.saturating_sub(1)).min(self.text.len());
        self.error(start..start + 1, error)
    }
}

/// Whether a source line has a secret in a URL, or gives a value to a key that is named like a credential.
fn may_hold_secret(line: &str) -> bool {
    let keys = line.rsplit_once('=').map_or("", |(keys, _)| keys).to_lowercase().replace("token_file", "");
    ["secret", "token", "passw", "access_key"].iter().any(|word| keys.contains(word))
        || streamcast_proto::redact_secrets(line) != line
}

/// Maximum width of an excerpt, in characters. Longer lines are cropped around the caret.
const EXCERPT_WIDTH: usize = 100;

fn excerpt(line: &str, number: usize, column: usize, width: usize) -> String {
    let skip = if column > EXCERPT_WIDTH { column - EXCERPT_WIDTH / 2 } else { 0 };
    let shown: String = line.trim_end().chars().skip(skip).take(EXCERPT_WIDTH).collect();
    let pad: String = shown.chars().take(column - 1 - skip).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
    let available = EXCERPT_WIDTH.saturating_sub(column - 1 - skip).max(1);
    let gutter = number.to_string();
    format!("{gutter} | {shown}\n{:w$} | {pad}{}", "", "^".repeat(width.min(available)), w = gutter.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ConfigErrorKind;

    fn at(text: &str, span: Range<usize>) -> ConfigError {
        SourceFile { path: Path::new("f.toml"), text }.error(span, &ConfigErrorKind::NotUtf8)
    }

    #[test]
    fn position_counts_characters() {
        let text = "a = 1\né = 22\n";
        for (span, line, column) in [(0..1, 1, 1), (6..8, 2, 1), (11..13, 2, 5), (7..7, 2, 1), (999..1000, 3, 1)] {
            let error = at(text, span.clone());
            assert_eq!(error.position(), Some((line, column)), "{span:?}");
            assert_eq!(error.to_string(), format!("f.toml:{line}:{column}: invalid UTF-8"));
        }
        assert_eq!(at(text, 11..13).excerpt(), Some("2 | é = 22\n  |     ^^"));
    }

    #[test]
    fn long_lines_are_cropped_around_the_caret() {
        let text = format!("{}bad", "x".repeat(5_000));
        let error = at(&text, 5_000..5_003);
        let lines: Vec<&str> = error.excerpt().into_iter().flat_map(str::lines).collect();
        assert!(lines.iter().all(|line| line.len() < 120), "{lines:?}");
        let caret = lines[1].find('^');
        assert_eq!(caret.map(|at| &lines[0][at..at + 3]), Some("bad"));
    }

    #[test]
    fn byte_column_is_converted_to_characters() {
        let source = SourceFile { path: Path::new("s.json"), text: "{\n \"é\": x\n}" };
        assert_eq!(source.error_at(2, 8, &ConfigErrorKind::NotUtf8).position(), Some((2, 7)));
        assert_eq!(source.error_at(9, 9, &ConfigErrorKind::NotUtf8).position(), Some((3, 2)));
    }
}
