//! The kinds of configuration errors, with their stable codes and advice.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The cause of a [`ConfigError`](super::ConfigError), without its position in the file.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum ConfigErrorKind {
    #[error("cannot read the file: {0}")]
    #[diagnostic(code(config_unreadable), help("Check the file's path and permissions."))]
    Unreadable(io::Error),

    #[error("the file is larger than {0} bytes")]
    #[diagnostic(code(config_too_large), help("Check that the path names a configuration or schema file."))]
    TooLarge(u64),

    #[error("invalid UTF-8")]
    #[diagnostic(code(config_not_utf8), help("Save the file as UTF-8."))]
    NotUtf8,

    #[error("invalid TOML: {0}")]
    #[diagnostic(code(config_syntax))]
    TomlSyntax(String),

    #[error("invalid TOML: the string \"{0}\" needs quotes")]
    #[diagnostic(code(config_syntax))]
    Unquoted(String),

    #[error("invalid JSON: {0}")]
    #[diagnostic(code(config_invalid_json))]
    JsonSyntax(String),

    #[error("unknown key `{key}` in {section}")]
    #[diagnostic(code(config_unknown_key), help("`streamcast-uring --print-config` lists every key."))]
    UnknownKey { key: String, section: String },

    #[error("top-level key `{0}` in [[stream]]")]
    #[diagnostic(code(config_misplaced_key), help("Move the key above the first section header."))]
    MisplacedKey(String),

    #[error("missing key `{key}` in {section}")]
    #[diagnostic(code(config_missing_key))]
    MissingKey { key: String, section: String },

    #[error("{section} needs {needs}")]
    #[diagnostic(code(config_incomplete_section), help("Complete the section or remove it."))]
    IncompleteSection { section: &'static str, needs: &'static str },

    #[error("`{key}` must be {expected}, not {found}")]
    #[diagnostic(code(config_invalid_value))]
    InvalidValue { key: String, expected: String, found: String },

    /// An invalid URL or credential source, which is not quoted because it may contain credentials.
    #[error("`{key}` must be {expected}")]
    #[diagnostic(code(config_invalid_value))]
    InvalidUrl { key: &'static str, expected: &'static str },

    #[error("invalid table location \"{location}\": {reason}")]
    #[diagnostic(code(config_invalid_value))]
    InvalidLocation { location: String, reason: String },

    #[error("a path must not be empty or contain NUL")]
    #[diagnostic(code(config_invalid_value))]
    InvalidPath,

    #[error("{0} cannot be converted to JSON")]
    #[diagnostic(code(config_invalid_value))]
    NotJson(String),

    #[error("unknown log level `{0}`, expected error, warn, info, debug or trace")]
    #[diagnostic(code(config_invalid_value))]
    UnknownLogLevel(String),

    #[error("invalid listen address `{0}`, expected ADDRESS:PORT")]
    #[diagnostic(
        code(config_invalid_address),
        help("Use a numeric address and a port, such as 127.0.0.1:8765 or [::1]:8765.")
    )]
    InvalidListenAddress(String),
    /// Error: an allowed browser origin is malformed.
    #[error("invalid origin {0:?}")]
    #[diagnostic(
        code(config_invalid_origin),
        help("Write SCHEME://HOST[:PORT] without a path, such as http://localhost:5173 or https://*.example.com.")
    )]
    InvalidOrigin(String),

    #[error("`{0}` is not accepted in the configuration")]
    #[diagnostic(
        code(config_credential_in_file),
        help("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a profile of ~/.aws/credentials in `profile`.")
    )]
    CredentialInFile(String),

    #[error("stream `{name}` is already declared on line {line}")]
    #[diagnostic(code(config_duplicate_stream), help("Rename or remove one of the two streams."))]
    DuplicateStream { name: String, line: usize },

    #[error("stream name `{name}` {reason}")]
    #[diagnostic(code(config_invalid_stream_name), help("Use at most 255 bytes and no leading slash."))]
    InvalidStreamName { name: String, reason: &'static str },

    #[error("`schema` and `schema_file` are both set")]
    #[diagnostic(code(config_conflicting_keys), help("Change or remove one of the two keys."))]
    TwoSchemas,

    #[error("`acknowledge = \"table\"` needs `maintain = true`")]
    #[diagnostic(code(config_conflicting_keys), help("Change or remove one of the two keys."))]
    AcknowledgeWithoutMaintenance,

    #[error("`max_message_bytes` is {bytes}, above the `transport_max_bytes` of {limit}")]
    #[diagnostic(code(config_conflicting_keys), help("Change or remove one of the two keys."))]
    MessageAboveTransportLimit { bytes: u32, limit: u32 },

    #[error("{0} is set for a stream with a history guard")]
    #[diagnostic(code(config_conflicting_keys), help("Change or remove one of the two keys."))]
    RetentionWithHistoryGuard(&'static str),

    #[error("`profile` and `env_suffix` are both set")]
    #[diagnostic(code(config_conflicting_keys), help("Change or remove one of the two keys."))]
    TwoCredentialSources,

    #[error("storage profiles `{0}` and `{1}` have overlapping locations but different S3 settings")]
    #[diagnostic(code(config_overlapping_profiles), help("Give each storage profile its own bucket or prefix."))]
    OverlappingProfiles(String, String),

    #[error("{0} needs a durable stream")]
    #[diagnostic(code(config_needs_durable), help("Set `durable = true` for the stream, or remove the key."))]
    NeedsDurable(&'static str),

    #[error("sort column `{column}` {reason}")]
    #[diagnostic(code(config_invalid_sort_column), help("List distinct scalar columns of the schema in `sort_by`."))]
    InvalidSortColumn { column: String, reason: String },

    #[error("refusing to listen on {0} without authentication")]
    #[diagnostic(
        code(config_insecure_listen),
        help(
            "Anyone who can connect could read and write every stream. Pass --policy, listen on 127.0.0.1, or accept \
             the risk with --insecure (`insecure = true`)."
        )
    )]
    InsecureListen(SocketAddr),

    #[error("TLS needs both a certificate and a private key")]
    #[diagnostic(
        code(config_incomplete_tls),
        help("Pass both --tls-cert and --tls-key, or set `cert` and `key` in [tls].")
    )]
    IncompleteTls,

    #[error("{}: {source} (configured as `{key}`)", path.display())]
    #[diagnostic(code(config_file_missing), help("Check the path; a relative one starts at the configuration file."))]
    MissingFile { path: PathBuf, key: &'static str, source: io::Error },

    #[error("[replication] needs `{0}`")]
    #[diagnostic(code(config_incomplete_replication))]
    IncompleteReplication(&'static str),

    #[error("{setting} cannot be used with [replication]: {reason}")]
    #[diagnostic(code(config_unsafe_for_replication), help("Remove that setting."))]
    UnsafeForReplication { setting: &'static str, reason: &'static str },

    #[error("invalid [[replication.group]] {url}: {reason}")]
    #[diagnostic(code(config_invalid_group), help("Correct the list of groups, and use the same list on every node."))]
    InvalidGroup { url: String, reason: String },

    #[error("invalid relay: {0}")]
    #[diagnostic(code(config_invalid_relay), help("Give the relay a configuration file of its own, with `--config`."))]
    InvalidRelay(&'static str),

    #[error("`stats` path {0} is used by another endpoint")]
    #[diagnostic(code(config_stats_path_taken), help("Choose another path, such as /stats."))]
    StatsPathTaken(String),
}

/// Escapes untrusted text for a message, and cuts it after 60 characters.
pub(super) fn abbreviate(text: &str) -> String {
    // A secret cannot be recognized once it has been cut.
    let text = streamcast_proto::redact_secrets(text);
    let mut shown: String = text.chars().take(60).flat_map(char::escape_debug).collect();
    if text.chars().nth(60).is_some() {
        shown.push('…');
    }
    shown
}

/// A "did you mean" hint with the known word that is closest to a misspelled one, if any is close.
pub(super) fn did_you_mean(word: &str, known: &[impl AsRef<str>]) -> Option<String> {
    let score = |candidate: &str| strsim::normalized_damerau_levenshtein(word, candidate);
    if word.len() > 64 {
        return None;
    }
    let closest = known.iter().map(AsRef::as_ref).max_by(|a, b| score(a).total_cmp(&score(b)))?;
    (score(closest) >= 0.6).then(|| format!("did you mean `{closest}`?"))
}
