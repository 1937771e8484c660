//! Quoting for the commands that the program suggests.

/// Quotes `text` for a POSIX shell, if it needs quoting.
pub(crate) fn shell_word(text: &str) -> String {
    if text.chars().all(|character| character.is_alphanumeric() || "_-./:=,@+%".contains(character)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
