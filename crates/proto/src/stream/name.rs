//! Naming rules for durable streams. A stream's name is also the name of its directory in the data root.

/// Maximum length of a durable stream's name, in bytes of UTF-8.
pub const MAX_STREAM_NAME_BYTES: usize = 128;

/// Files that the broker keeps in the data root, next to the stream directories. Streams cannot have these names.
pub const DATA_ROOT_FILES: [&str; 14] = [
    "journal.db",
    "journal.db-wal",
    "journal.db-shm",
    "journal.db-journal",
    "journal.ends",
    "journal.lock",
    "registry.db",
    "registry.db-wal",
    "registry.db-shm",
    "registry.db-journal",
    "lake.db",
    "lake.db-wal",
    "lake.db-shm",
    "lake.db-journal",
];

/// Directory in the data root that holds deleted streams, as `<UUID>/<name>`, until they are removed. The first
/// deletion creates it. The leading dot prevents a clash with a stream name.
pub const TRASH_DIRECTORY: &str = ".deleted";

/// Name of the built-in stream that carries the console's telemetry samples. It is not durable and appears in no
/// listing.
pub const CONSOLE_STREAM: &str = "_console";

/// Returns true for built-in streams, which are hidden from `/stats` and from the stream list of close code 4404.
#[must_use]
pub fn is_internal_stream(name: &str) -> bool {
    name == CONSOLE_STREAM
}

/// Error returned when a name is not valid for a durable stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum StreamNameError {
    /// Error: the stream name is empty.
    #[error("a durable stream needs a name")]
    #[diagnostic(code(stream_name_empty), help("Give the stream a name, or set `durable = false`."))]
    Empty,
    /// Error: the stream name is longer than [`MAX_STREAM_NAME_BYTES`].
    #[error("stream name {name:?} has {bytes} bytes, the limit is {MAX_STREAM_NAME_BYTES}")]
    #[diagnostic(
        code(invalid_stream_name),
        help(
            "A durable stream's name is also its directory name: 1 to 128 bytes, with no leading dot, slash, \
             percent sign, question mark, number sign, double quote or control character."
        )
    )]
    TooLong {
        /// The rejected stream name.
        name: String,
        /// Length of the name in bytes.
        bytes: usize,
    },
    /// Error: the stream name starts with a dot, which would hide the stream's directory or escape the data root.
    #[error("stream name {name:?} starts with a dot")]
    #[diagnostic(
        code(invalid_stream_name),
        help(
            "A durable stream's name is also its directory name: 1 to 128 bytes, with no leading dot, slash, \
             percent sign, question mark, number sign, double quote or control character."
        )
    )]
    LeadingDot {
        /// The rejected stream name.
        name: String,
    },
    /// Error: the stream name is reserved for a file in the data root or for an internal stream.
    #[error("stream name {name:?} is reserved")]
    #[diagnostic(
        code(stream_name_reserved),
        help(
            "The broker uses this name for a file in the data root or for an internal stream. Choose another \
             name."
        )
    )]
    Reserved {
        /// The rejected stream name.
        name: String,
    },
    /// Error: the stream name contains a character that is unsafe in a directory name or a URI.
    #[error("stream name {name:?} contains the invalid character {character:?}")]
    #[diagnostic(
        code(invalid_stream_name),
        help(
            "A durable stream's name is also its directory name: 1 to 128 bytes, with no leading dot, slash, \
             percent sign, question mark, number sign, double quote or control character."
        )
    )]
    Character {
        /// The rejected stream name.
        name: String,
        /// First invalid character in the name.
        character: char,
    },
}

/// Validates the name of a durable stream: 1 to 128 bytes of UTF-8, not reserved, no leading dot, and no `/`, `%`, `"`
/// or control character.
///
/// # Errors
/// [`StreamNameError`] for the first rule that `name` violates.
pub fn check_durable_name(name: &str) -> Result<(), StreamNameError> {
    if name.is_empty() {
        return Err(StreamNameError::Empty);
    }
    if name.len() > MAX_STREAM_NAME_BYTES {
        return Err(StreamNameError::TooLong { name: name.to_owned(), bytes: name.len() });
    }
    if name.starts_with('.') {
        return Err(StreamNameError::LeadingDot { name: name.to_owned() });
    }
    if name == CONSOLE_STREAM || DATA_ROOT_FILES.contains(&name) {
        return Err(StreamNameError::Reserved { name: name.to_owned() });
    }
    match name.chars().find(|character| matches!(character, '/' | '%' | '"') || character.is_control()) {
        Some(character) => Err(StreamNameError::Character { name: name.to_owned(), character }),
        None => Ok(()),
    }
}

/// Validates the name of a durable stream that is about to be created. Such a name also has no `?` or `#`, which would
/// end the path of its table's URI.
///
/// # Errors
/// [`StreamNameError`] for the first rule that `name` violates.
pub fn check_new_durable_name(name: &str) -> Result<(), StreamNameError> {
    check_durable_name(name)?;
    match name.chars().find(|character| matches!(character, '?' | '#')) {
        Some(character) => Err(StreamNameError::Character { name: name.to_owned(), character }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_durable_stream_names() {
        for good in ["trades", "a b", "é", "x.y", "-", "_", &"n".repeat(128)] {
            assert_eq!(check_durable_name(good), Ok(()), "{good}");
        }
        assert_eq!(check_durable_name(""), Err(StreamNameError::Empty));
        assert!(matches!(check_durable_name(&"é".repeat(65)), Err(StreamNameError::TooLong { bytes: 130, .. })));
        for dotted in [".", "..", ".hidden"] {
            assert!(matches!(check_durable_name(dotted), Err(StreamNameError::LeadingDot { .. })), "{dotted}");
        }
        for file in ["journal.db", "lake.db", "lake.db-wal", "lake.db-shm", "_console"] {
            assert!(matches!(check_durable_name(file), Err(StreamNameError::Reserved { .. })), "{file}");
        }
        for (bad, character) in
            [("a/b", '/'), ("a%b", '%'), ("a\"b", '"'), ("a\0b", '\0'), ("a\nb", '\n'), ("a\u{85}", '\u{85}')]
        {
            assert_eq!(check_durable_name(bad), Err(StreamNameError::Character { name: bad.to_owned(), character }));
        }
    }
}
