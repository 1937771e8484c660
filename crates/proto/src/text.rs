//! Rules for showing users' text to people.

/// Returns whether a character must be escaped for display, because it could command a terminal, begin a line or
/// reorder the text around it: control characters, line and paragraph separators, and bidirectional overrides.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
