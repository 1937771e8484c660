//! Exit codes shared by all commands, and error output on stderr.

use std::io;
use std::process::ExitCode;

use miette::Diagnostic;
use streamcast_auth::AuthError;
use streamcast_client::ClientError;
use streamcast_config::ConfigError;
use streamcast_lake::MetadataError;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_streams::ServiceError;

use super::error::CliError;
use super::print::print_stderr;
use crate::broker::BrokerError;

/// Exit status of a command. [`EXIT_CODES`] lists the same codes for `--help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CliExitCode {
    /// Code 0: the command succeeded.
    Done,
    /// Code 1: the command ran but failed, for example because rows were rejected or a check failed.
    Failed,
    /// Code 2: the arguments or the configuration are invalid; nothing was done.
    Usage,
    /// Code 3: the broker is unreachable or rejected the request.
    Broker,
    /// Code 4: an I/O error on the input, the output, the cursor file or the data root.
    File,
    /// Code 130: a signal interrupted the command before it finished.
    Interrupted,
}

/// Every exit status with its meaning, as `--help` lists them.
pub const EXIT_CODES: [(CliExitCode, &str); 6] = [
    (CliExitCode::Done, "Success"),
    (CliExitCode::Failed, "The command ran but failed, for example because rows were rejected"),
    (CliExitCode::Usage, "Invalid arguments or configuration"),
    (CliExitCode::Broker, "The broker is unreachable or rejected the request"),
    (CliExitCode::File, "I/O error on a local file"),
    (CliExitCode::Interrupted, "Interrupted by a signal"),
];

/// Result of a command or of one of its steps. An `Err` has already been printed and only carries the exit status.
pub(crate) type CliResult<T = ()> = Result<T, CliExitCode>;

/// Extension trait that turns a library error into a printed message and an exit status.
pub(crate) trait ResultOrExitExt<T> {
    /// On `Err`, prints the error to stderr and replaces it with the process exit code `exit`.
    fn or_exit(self, exit: CliExitCode) -> CliResult<T>;
}

impl<T, E: Diagnostic> ResultOrExitExt<T> for Result<T, E> {
    fn or_exit(self, exit: CliExitCode) -> CliResult<T> {
        self.map_err(|error| exit.report(&error))
    }
}

impl CliExitCode {
    /// The numeric exit code of the process.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Broker => 3,
            Self::File => 4,
            Self::Interrupted => 130,
        }
    }

    /// Prints `error: message [code]` and the `help:` line, if any, to stderr. Returns this exit status.
    #[must_use]
    pub(crate) fn report(self, error: &dyn Diagnostic) -> Self {
        self.report_with_excerpt(error, None)
    }

    fn report_with_excerpt(self, error: &dyn Diagnostic, excerpt: Option<&str>) -> Self {
        let excerpt = excerpt.map(|excerpt| format!("\n{excerpt}")).unwrap_or_default();
        let help = error.help().map(|help| format!("\nhelp: {help}")).unwrap_or_default();
        print_stderr(format_args!("error: {}{excerpt}{help}", join_lines(&error.coded().to_string())));
        self
    }

    /// Reports that a command could not spawn a thread or create its runtime.
    #[must_use]
    pub(crate) fn startup_failed(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::Failed.report(&BrokerError::ThreadSpawn(error)),
            _ => Self::Failed.report(&CliError::Runtime(error)),
        }
    }

    /// Reports a configuration error with its source excerpt; the exit code is 2.
    #[must_use]
    pub(crate) fn config(error: ConfigError) -> Self {
        Self::Usage.report_with_excerpt(&error, error.excerpt())
    }

    /// Prints why the broker failed to start or to shut down cleanly, and returns the exit code. `located` is the same
    /// error with its position in the configuration file, and is printed instead if given.
    ///
    /// Errors that `--check` also detects exit with 2, as they do there.
    #[must_use]
    pub(crate) fn broker(error: &BrokerError, located: Option<&ConfigError>) -> Self {
        let exit = match error {
            // Skip the error message if stderr is a full pipe: blocking here would delay the exit while broker threads
            // may still be serving clients.
            _ if !crate::logging::is_writable(&io::stderr()) => return Self::Failed,
            BrokerError::Setting(_)
            | BrokerError::Cores(_)
            | BrokerError::TooManyShards { .. }
            | BrokerError::NotLoopback { .. }
            | BrokerError::AddressConflict { .. }
            | BrokerError::Auth(AuthError::Io { .. } | AuthError::InvalidFile { .. })
            | BrokerError::Tls(_)
            | BrokerError::Streams(
                ServiceError::Setting(_)
                | ServiceError::Schema { .. }
                | ServiceError::Table { .. }
                | ServiceError::InvalidColumnRole { .. }
                | ServiceError::DuplicateStream { .. }
                | ServiceError::ReservedName { .. }
                | ServiceError::Lake(MetadataError::InvalidDataRoot { .. } | MetadataError::InvalidPrefix { .. }),
            ) => Self::Usage,
            _ => Self::Failed,
        };
        match located {
            Some(located) => exit.report_with_excerpt(located, located.excerpt()),
            None => exit.report(error),
        }
    }

    /// Reports a client error: exit code 2 for an invalid URL, otherwise 3.
    #[must_use]
    pub(crate) fn client(error: ClientError) -> Self {
        match error {
            ClientError::InvalidUrl { .. } => Self::Usage.report(&error),
            _ => Self::Broker.report(&error),
        }
    }
}

/// Joins the lines of `message` with single spaces. Some libraries' error messages span several lines.
fn join_lines(message: &str) -> String {
    message.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

impl From<CliExitCode> for ExitCode {
    fn from(exit: CliExitCode) -> Self {
        Self::from(exit.code())
    }
}
