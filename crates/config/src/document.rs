//! The parsed TOML document. It turns serde's errors into messages that name the key and suggest a fix.

use std::ops::Range;
use std::path::{Path, PathBuf};

use miette::Diagnostic;
use serde::de::value::MapDeserializer;
use serde::de::{DeserializeOwned, IntoDeserializer as _};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, SourceFile};
use super::problem::{ConfigErrorKind, abbreviate, did_you_mean};

/// Keys of `[s3]` that other tools use for credentials.
const S3_CREDENTIAL_KEYS: [&str; 3] = ["access_key_id", "secret_access_key", "session_token"];

/// A syntactically valid configuration file: its text and its TOML tree with source positions.
pub(super) struct ParsedTomlConfig<'a> {
    source: SourceFile<'a>,
    root: Spanned<DeTable<'a>>,
}

/// A value in the TOML tree, with the keys that lead to it.
struct TomlValueWithKeyPath<'d, 'a> {
    keys: Vec<&'d str>,
    value: &'d DeValue<'a>,
}

impl<'a> ParsedTomlConfig<'a> {
    /// Parses the TOML syntax of `source`.
    pub(super) fn parse(source: SourceFile<'a>) -> Result<Self, ConfigError> {
        let text = source.text;
        let root = DeTable::parse(text).map_err(|error| {
            let span = error.span().unwrap_or(text.len()..text.len());
            let general = source.error(span.clone(), &ConfigErrorKind::TomlSyntax(error.message().to_owned()));
            match unquoted_string(text, span.start) {
                // A line that is not shown may hold a secret.
                Some(word) if general.excerpt().is_some() => {
                    source.error(word.clone(), &ConfigErrorKind::Unquoted(abbreviate(&text[word])))
                }
                _ => general,
            }
        })?;
        Ok(Self { source, root })
    }

    /// Deserializes the whole TOML file into `T`, whose fields are the top-level keys.
    pub(super) fn deserialize<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        T::deserialize(self.root.clone().into_deserializer()).map_err(|error| self.explain::<T>(&error))
    }

    /// Creates a configuration error that points at a byte range of the TOML file.
    pub(super) fn error(&self, span: Range<usize>, error: &dyn Diagnostic) -> ConfigError {
        self.source.error(span, error)
    }

    /// Converts the error in `result`, if any, to a configuration error that points at `span` in the TOML file.
    pub(super) fn check<T>(&self, span: Range<usize>, result: Result<T, impl Diagnostic>) -> Result<T, ConfigError> {
        result.map_err(|error| self.error(span, &error))
    }

    /// An error for a value of `key` that does not have the `expected` form.
    pub(super) fn invalid_value(&self, span: Range<usize>, key: &str, expected: &str) -> ConfigError {
        let found = self.value_at(&span).map_or_else(|| "this value".to_owned(), describe);
        self.error(span, &ConfigErrorKind::InvalidValue { key: abbreviate(key), expected: expected.to_owned(), found })
    }

    /// The 1-based number of the line that contains a byte offset.
    pub(super) fn line_of(&self, offset: usize) -> usize {
        self.source.text[..offset].matches('\n').count() + 1
    }

    /// Resolves a path in the file against the file's directory.
    pub(super) fn resolve_path(&self, path: &Spanned<String>) -> Result<PathBuf, ConfigError> {
        if path.get_ref().is_empty() || path.get_ref().contains('\0') {
            return Err(self.error(path.span(), &ConfigErrorKind::InvalidPath));
        }
        Ok(self.source.path.parent().unwrap_or(Path::new("")).join(path.get_ref()))
    }

    /// Resolves an optional path setting relative to the configuration file's directory.
    pub(super) fn optional_path(&self, path: Option<Spanned<String>>) -> Result<Option<PathBuf>, ConfigError> {
        path.map(|path| self.resolve_path(&path)).transpose()
    }

    /// Finds the TOML value that occupies exactly the byte range `span` of the configuration file.
    pub(super) fn value_at(&self, span: &Range<usize>) -> Option<&DeValue<'a>> {
        find_in_table(self.root.get_ref(), &|_, value| value == *span).map(|entry| entry.value)
    }

    /// Rewrites a serde error, which has a position but names neither the key nor its section.
    fn explain<T: DeserializeOwned>(&self, error: &toml::de::Error) -> ConfigError {
        let (message, span) = (error.message(), error.span().unwrap_or_default());
        if message.starts_with("unknown field")
            && let Some(TomlValueWithKeyPath { keys, .. }) = find_in_table(self.root.get_ref(), &|key, _| key == span)
            && let Some((key, section)) = keys.split_last()
        {
            return self.unknown_key(span, key, section, &quoted_alternatives(message), &field_names::<T>());
        }
        let keys = find_in_table(self.root.get_ref(), &|_, value| value == span).map(|entry| entry.keys);
        let keys = keys.unwrap_or_default();
        if let Some(key) = message.strip_prefix("missing field ") {
            let (key, section) = (key.trim_matches('`').to_owned(), section_name(&keys));
            return self.error(span, &ConfigErrorKind::MissingKey { key, section });
        }
        let expected = match (keys.as_slice(), message.rsplit_once("expected ").map(|(_, expected)| expected)) {
            (["stream"], _) => "an array of tables, each headed [[stream]]",
            // A TOML date was written where a section belongs. serde sees a date as a table with one unknown field, so
            // replace that confusing message with "expected a table".
            _ if message.starts_with("unknown field") => "a table",
            (_, Some("a map")) => "a table",
            (_, Some("a sequence")) => "an array",
            (_, Some(expected)) => expected,
            (_, None) => return self.error(span, &ConfigErrorKind::TomlSyntax(message.to_owned())),
        };
        self.invalid_value(span, keys.last().unwrap_or(&""), expected)
    }

    fn unknown_key(
        &self,
        span: Range<usize>,
        key: &str,
        section: &[&str],
        known: &[String],
        top_level: &[String],
    ) -> ConfigError {
        if section.last() == Some(&"s3") && S3_CREDENTIAL_KEYS.contains(&key) {
            return self.error(span, &ConfigErrorKind::CredentialInFile(key.to_owned())).without_excerpt();
        }
        if section == ["stream"] && top_level.iter().any(|known| known == key) {
            return self.error(span, &ConfigErrorKind::MisplacedKey(key.to_owned()));
        }
        let help = did_you_mean(key, known).unwrap_or_else(|| format!("known keys are {}", known.join(", ")));
        let problem = ConfigErrorKind::UnknownKey { key: abbreviate(key), section: section_name(section) };
        let error = self.error(span, &problem).suggest(Some(help));
        let may_be_secret = ["secret", "token", "password"].iter().any(|word| key.to_lowercase().contains(word));
        if may_be_secret { error.without_excerpt() } else { error }
    }
}

/// Predicate on the byte ranges of a key and of its value.
type TomlSpanPredicate<'p> = &'p dyn Fn(Range<usize>, Range<usize>) -> bool;

/// Searches a TOML table depth-first for the first entry whose key and value byte ranges satisfy `matches`.
fn find_in_table<'d, 'a>(
    table: &'d DeTable<'a>,
    matches: TomlSpanPredicate<'_>,
) -> Option<TomlValueWithKeyPath<'d, 'a>> {
    table.iter().find_map(|(key, value)| {
        let mut entry = find_in_value(key.span(), value, matches)?;
        entry.keys.insert(0, key.get_ref());
        Some(entry)
    })
}

fn find_in_value<'d, 'a>(
    key: Range<usize>,
    value: &'d Spanned<DeValue<'a>>,
    matches: TomlSpanPredicate<'_>,
) -> Option<TomlValueWithKeyPath<'d, 'a>> {
    match value.get_ref() {
        found if matches(key.clone(), value.span()) => Some(TomlValueWithKeyPath { keys: Vec::new(), value: found }),
        DeValue::Table(table) => find_in_table(table, matches),
        DeValue::Array(items) => items.iter().find_map(|item| find_in_value(key.clone(), item, matches)),
        _ => None,
    }
}

/// The names in the `expected one of ...` part of serde's error for an unknown field.
fn quoted_alternatives(message: &str) -> Vec<String> {
    let list = message.rsplit_once("expected ").map_or("", |(_, list)| list);
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The field names of a struct with `deny_unknown_fields`, taken from its error for an unknown field.
fn field_names<T: DeserializeOwned>() -> Vec<String> {
    let unknown = MapDeserializer::<_, serde::de::value::Error>::new([("", ())].into_iter());
    T::deserialize(unknown).err().map(|error| quoted_alternatives(&error.to_string())).unwrap_or_default()
}

/// Formats the TOML section header for a key path, such as `[tls]` or `[[stream]]`, for error messages.
fn section_name(keys: &[&str]) -> String {
    match keys {
        [] => "the top level".to_owned(),
        ["stream"] => "[[stream]]".to_owned(),
        ["replication", "group"] => "[[replication.group]]".to_owned(),
        keys => format!("[{}]", abbreviate(&keys.join("."))),
    }
}

/// Describes a TOML value for an error message.
pub(super) fn describe(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("the string \"{}\"", abbreviate(text)),
        DeValue::Integer(number) => abbreviate(&number.to_string()),
        DeValue::Float(number) => abbreviate(number.as_str()),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(_) => "a date or time".to_owned(),
        DeValue::Array(_) => "an array".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}

/// Detects a TOML string whose quotes were forgotten, around byte offset `at`, and returns its range for a clearer
/// error. The TOML parser reports such a word as a malformed boolean, number or date.
fn unquoted_string(text: &str, at: usize) -> Option<Range<usize>> {
    let is_delimiter = |c: char| c.is_whitespace() || "=,[]{}#\"'".contains(c);
    let start = text.get(..at)?.trim_end_matches(|c| !is_delimiter(c)).len();
    let end = text[start..].find(is_delimiter).map_or(text.len(), |length| start + length);
    let is_value = text[..start].trim_end_matches([' ', '\t']).ends_with(['=', '[', ',']);
    let line = text[..start].rsplit('\n').next()?;
    let is_header = matches!(line.trim(), "[" | "[[");
    let is_number = text[start..end].bytes().all(|byte| byte.is_ascii_digit() || b"+-._".contains(&byte));
    let next = text[end..].trim_start_matches([' ', '\t']).chars().next();
    (is_value && !is_header && !is_number && next.is_none_or(|c| "\r\n,]}#".contains(c))).then_some(start..end)
}
