//! The run-time parameters of a PostgreSQL server, with the values that describe this one.

/// The name of each parameter, its value, and whether a session is notified of it at its start.
pub const SETTINGS: &[(&str, &str, bool)] = &[
    ("application_name", "", true),
    ("bytea_output", "hex", false),
    ("client_encoding", "UTF8", true),
    ("client_min_messages", "notice", false),
    ("DateStyle", "ISO, MDY", true),
    ("default_transaction_isolation", "read committed", false),
    ("default_transaction_read_only", "on", true),
    ("extra_float_digits", "1", false),
    ("idle_in_transaction_session_timeout", "0", false),
    ("in_hot_standby", "off", true),
    ("integer_datetimes", "on", true),
    ("IntervalStyle", "postgres", true),
    ("is_superuser", "off", true),
    ("lock_timeout", "0", false),
    ("max_identifier_length", "255", false),
    ("max_index_keys", "32", false),
    ("search_path", "public", false),
    ("server_encoding", "UTF8", true),
    ("server_version", "17.0", true),
    ("server_version_num", "170000", false),
    ("standard_conforming_strings", "on", true),
    ("statement_timeout", "0", false),
    ("TimeZone", "UTC", true),
    ("transaction_isolation", "read committed", false),
    ("transaction_read_only", "on", false),
];

/// Returns the exact name and the value of the parameter `name`, whose case does not matter.
#[must_use]
pub fn setting(name: &str) -> Option<(&'static str, &'static str)> {
    SETTINGS.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name)).map(|(name, value, _)| (*name, *value))
}
