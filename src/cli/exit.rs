//! Exit codes shared by all commands, and error output on stderr.

use std::fmt::Display;
use std::io;
use std::process::ExitCode;

use streamcast_auth::AuthError;
use streamcast_client::ClientError;
use streamcast_lake::MetadataError;

use super::print::print_stderr;
use crate::broker::BrokerError;
use crate::config::ConfigError;

/// Exit status of a command. [`EXIT_CODES`] lists the same codes for `--help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CliExit {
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

/// The list of exit codes that `--help` prints.
pub const EXIT_CODES: &str = "Exit codes: 0 done; 1 ran and something failed (rows refused, a check failed); 2 wrong \
                              command line or configuration; 3 broker unreachable or refusing; 4 a local file failed; \
                              130 interrupted.";

impl CliExit {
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

    /// Prints `error` to stderr and returns this exit status.
    #[must_use]
    pub fn with_error(self, error: impl Display) -> Self {
        print_stderr(format_args!("error: {error}"));
        self
    }

    /// Reports that a command could not spawn a thread or create its runtime.
    #[must_use]
    pub fn startup_failed(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::Failed.with_error(BrokerError::ThreadSpawn(error)),
            _ => Self::Failed.with_error(error),
        }
    }

    /// Reports a configuration error with its source excerpt; the exit code is 2.
    #[must_use]
    pub fn config(error: &ConfigError) -> Self {
        Self::Usage.at(error)
    }

    /// Prints a configuration error with its source excerpt and returns this exit status.
    fn at(self, error: &ConfigError) -> Self {
        let exit = self.with_error(error);
        if let Some(excerpt) = error.excerpt() {
            print_stderr(excerpt);
        }
        exit
    }

    /// Reports that the broker failed to start or to shut down cleanly. `located` replaces the message if a line of the
    /// configuration file is the cause.
    ///
    /// Errors that `--check` also detects exit with 2, as they do there.
    #[must_use]
    pub fn broker(error: &BrokerError, located: Option<&ConfigError>) -> Self {
        let exit = match error {
            // Broker threads may keep serving until the process exits, so do not block on a full stderr pipe.
            _ if !crate::logging::is_writable(&io::stderr()) => return Self::Failed,
            BrokerError::Setting(_)
            | BrokerError::Cores(_)
            | BrokerError::TooManyShards { .. }
            | BrokerError::NotLoopback { .. }
            | BrokerError::AddressConflict { .. }
            | BrokerError::Auth(AuthError::Io { .. } | AuthError::InvalidFile { .. })
            | BrokerError::Tls(_)
            | BrokerError::Schema { .. }
            | BrokerError::Table { .. }
            | BrokerError::DuplicateStream { .. }
            | BrokerError::ReservedName { .. }
            | BrokerError::Lake(MetadataError::InvalidDataRoot { .. } | MetadataError::InvalidPrefix { .. }) => {
                Self::Usage
            }
            _ => Self::Failed,
        };
        located.map_or_else(|| exit.with_error(error), |located| exit.at(located))
    }

    /// Reports a client error: exit code 2 for an invalid URL, otherwise 3.
    #[must_use]
    pub fn client(error: &ClientError) -> Self {
        match error {
            ClientError::InvalidUrl { .. } => Self::Usage.with_error(error),
            _ => Self::Broker.with_error(error),
        }
    }
}

impl From<CliExit> for ExitCode {
    fn from(exit: CliExit) -> Self {
        Self::from(exit.code())
    }
}
