//! Errors that the commands detect themselves, as opposed to those of the libraries that they call.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An error that a CLI command detects itself. The exit code is chosen where the error is reported.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(crate) enum CliError {
    #[error("--published restores one stream at a time")]
    #[diagnostic(code(invalid_option))]
    SeveralStreamsToRestore,
    #[error("the intended node did not take over; the leader is {leader}")]
    #[diagnostic(code(handover_failed), help("Run `cluster status` on that node."))]
    HandoverFailed { leader: String },
    #[error("cannot start the async runtime: {0}")]
    #[diagnostic(code(cli_runtime), help("Check the limits on open files and memory."))]
    Runtime(io::Error),

    #[error("cannot write to stdout: {0}")]
    #[diagnostic(code(stdout_io))]
    Stdout(io::Error),

    #[error("cannot read {}: {source}", path.display())]
    #[diagnostic(code(input_unreadable))]
    Input { path: PathBuf, source: io::Error },

    #[error("cannot write {}: {source}", path.display())]
    #[diagnostic(code(output_unwritable))]
    Output { path: PathBuf, source: io::Error },

    #[error("a binary format cannot be written to a terminal; redirect stdout")]
    #[diagnostic(code(invalid_option))]
    BinaryToTerminal,

    #[error("cannot infer the output format from the file name {}", .0.display())]
    #[diagnostic(
        code(output_format_unknown),
        help("Pass --format, or use one of the extensions csv, ndjson, json, arrow, parquet and txt.")
    )]
    UnknownOutputExtension(PathBuf),

    #[error("{} names a compressed file, which `query` does not write", .0.display())]
    #[diagnostic(code(output_compressed), help("Write Parquet, or pipe the output through a compressor."))]
    CompressedOutput(PathBuf),

    #[error("interrupted")]
    #[diagnostic(code(interrupted))]
    Interrupted,

    #[error("interrupted after {printed} of {limit} rows")]
    #[diagnostic(code(interrupted))]
    InterruptedBeforeLimit { printed: u64, limit: u64 },

    #[error("interrupted while stdout was blocked; the last rows were not written")]
    #[diagnostic(code(interrupted))]
    InterruptedOutput,

    #[error("aborted by a second signal")]
    #[diagnostic(code(ingest_aborted), help("Run the command again. It skips the files if they were loaded."))]
    IngestAborted,

    #[error("--ca needs a wss:// or https:// URL")]
    #[diagnostic(code(invalid_option))]
    CaWithoutTls,

    #[error("invalid credential: STREAMCAST_TOKEN contains a line break or another control character")]
    #[diagnostic(code(token_invalid), help("Set STREAMCAST_TOKEN to the token alone, without a trailing newline."))]
    InvalidToken,

    #[error("both the URL and the command line set `{0}`")]
    #[diagnostic(code(invalid_option))]
    DuplicateUrlParameter(&'static str),

    #[error("invalid URL parameter: {0}")]
    #[diagnostic(code(invalid_option))]
    InvalidUrlParameter(String),

    #[error("the URL parameters `offset`, `where` and `columns` are only for subscribers")]
    #[diagnostic(code(invalid_option))]
    SubscriberParameter,
    #[error("{0} needs a plain subscription to one stream; otherwise use JSON output and --named-cursor")]
    #[diagnostic(code(invalid_option))]
    SingleStreamOption(&'static str),

    #[error("--continue needs --publisher")]
    #[diagnostic(code(invalid_option))]
    ContinueWithoutPublisher,

    #[error("a publisher id must have 1 to 128 bytes")]
    #[diagnostic(code(invalid_option))]
    InvalidPublisherId,

    #[error("--refused names the input file")]
    #[diagnostic(code(invalid_option))]
    DeadLetterIsInput,

    #[error("--refused names a device or pipe")]
    #[diagnostic(
        code(dead_letter_not_a_file),
        help("Name a regular file: with --publisher, the next run reads it back.")
    )]
    DeadLetterIsDevice,

    #[error("cannot use the dead-letter file {}: {source}", path.display())]
    #[diagnostic(code(dead_letter_io))]
    DeadLetterIo { path: PathBuf, source: io::Error },

    #[error("the dead-letter file {} is in use by another run with the same publisher id", path.display())]
    #[diagnostic(code(dead_letter_in_use), help("Stop the other run first."))]
    DeadLetterInUse { path: PathBuf },

    #[error("{}:{line}: not a dead-letter record", path.display())]
    #[diagnostic(code(dead_letter_invalid), help("Pass another file to --refused."))]
    InvalidDeadLetterRecord { path: PathBuf, line: u64 },

    #[error("the broker has {0} more rows from this publisher than the input contains")]
    #[diagnostic(code(publish_input_too_short), help("For a new input, use a new publisher id or --continue."))]
    InputTooShort(u64),

    #[error("no journal in {}", .0.display())]
    #[diagnostic(code(data_root_not_found), help("Name the data root with --root."))]
    DataRootNotFound(PathBuf),

    #[error("cannot connect to the running broker through {}: {source}", path.display())]
    #[diagnostic(code(admin_socket), help("Run the command as the broker's user or as root, or pass --url."))]
    AdminSocket { path: PathBuf, source: io::Error },
    #[error("no broker is serving {}", .0.display())]
    #[diagnostic(code(upgrade_refused))]
    BrokerNotRunning(PathBuf),
    #[error("not confirmed; nothing was changed")]
    #[diagnostic(code(not_confirmed), help("Answer y at a terminal, or pass --yes."))]
    NotConfirmed,
    #[error("{0} There is no terminal to answer from; nothing was changed")]
    #[diagnostic(code(not_confirmed), help("Answer y at a terminal, or pass --yes."))]
    NoTerminalToConfirm(String),
    #[error("`erase` needs a running broker, and none is serving {}", .0.display())]
    #[diagnostic(code(erase_needs_broker), help("Start the broker, or name it with --root or --url."))]
    EraseWithoutBroker(PathBuf),
    #[error("stream {0:?} is stopped, and `erase` needs it to be served")]
    #[diagnostic(code(erase_stream_stopped), help("Set its desired state to `serving` in the control API."))]
    EraseInStoppedStream(String),
    #[error("one erasure takes at most {0} offsets")]
    #[diagnostic(code(invalid_option))]
    TooManyOffsets(u64),
    #[error("refusing to run the demo on {0}, because it has no authentication")]
    #[diagnostic(code(demo_insecure_listen), help("Listen on 127.0.0.1, or accept the risk with --insecure."))]
    InsecureDemo(SocketAddr),

    #[error("a principal name must not be empty or contain a colon or control characters")]
    #[diagnostic(code(invalid_option))]
    InvalidPrincipalName,

    #[error("the key was not added, because it cannot be written to stdout: {0}")]
    #[diagnostic(code(stdout_io))]
    KeyNotPrinted(io::Error),

    #[error("no API key with id {0:?}")]
    #[diagnostic(code(api_key_not_found), help("`streamcast-uring keys list` shows the ids."))]
    KeyNotFound(String),

    #[error("no password on stdin")]
    #[diagnostic(code(password_missing), help("Type or pipe the password as the first line."))]
    EmptyPassword,
}
