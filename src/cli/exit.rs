//! How a command ends: one table of exit codes for all of them, and errors on standard error.

use std::fmt::Display;
use std::io;
use std::process::ExitCode;

use streamcast_auth::AuthError;
use streamcast_client::ClientError;
use streamcast_lake::LakeError;

use super::tell::note;
use crate::broker::BrokerError;
use crate::config::ConfigError;

/// How a command ended. `--help` of the program, of `publish` and of `subscribe` repeats this table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// 0: everything was done.
    Done,
    /// 1: the command ran and something in it failed: rows were refused, a check failed, the broker stopped badly.
    Failed,
    /// 2: the command line or the configuration is wrong; nothing was done.
    Usage,
    /// 3: the broker cannot be reached, refused, or was given up.
    Broker,
    /// 4: a local file failed: the input, the output, the cursor, the data root.
    File,
    /// 130: ended by a signal before the end of the input.
    Interrupted,
}

/// The table as `--help` shows it.
pub const EXIT_CODES: &str = "Exit codes: 0 done; 1 ran and something failed (rows refused, a check failed); 2 wrong \
                              command line or configuration; 3 broker unreachable or refusing; 4 a local file failed; \
                              130 interrupted.";

impl Exit {
    /// The process's exit code.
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

    /// Tells the error and ends with this code.
    #[must_use]
    pub fn because(self, error: impl Display) -> Self {
        note(format_args!("error: {error}"));
        self
    }

    /// Tells why a command has not got its threads or its reactor.
    #[must_use]
    pub fn unstarted(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::Failed.because(BrokerError::Thread(error)),
            _ => Self::Failed.because(error),
        }
    }

    /// Tells why a configuration is refused, with the place.
    #[must_use]
    pub fn config(error: &ConfigError) -> Self {
        Self::Usage.at(error)
    }

    /// Tells an error with the line that it is about, and ends with this code.
    fn at(self, error: &ConfigError) -> Self {
        let exit = self.because(error);
        if let Some(excerpt) = error.excerpt() {
            note(excerpt);
        }
        exit
    }

    /// Tells why a broker did not start, or did not end in order; as `placed` if a line of the configuration is the reason. What
    /// `--check` finds ends with the same code here.
    #[must_use]
    pub fn broker(error: &BrokerError, placed: Option<&ConfigError>) -> Self {
        let exit = match error {
            // Its threads may serve until the process ends, which no reader of this is to put off.
            _ if !crate::logging::has_room(&io::stderr()) => return Self::Failed,
            BrokerError::Refused(_)
            | BrokerError::Cores(_)
            | BrokerError::TooManyShards { .. }
            | BrokerError::NotLoopback { .. }
            | BrokerError::OneAddress { .. }
            | BrokerError::Auth(AuthError::File { .. } | AuthError::Content { .. })
            | BrokerError::Tls(_)
            | BrokerError::Schema { .. }
            | BrokerError::Table { .. }
            | BrokerError::Twice { .. }
            | BrokerError::Reserved { .. }
            | BrokerError::Lake(LakeError::Root { .. } | LakeError::Prefix { .. }) => Self::Usage,
            _ => Self::Failed,
        };
        placed.map_or_else(|| exit.because(error), |placed| exit.at(placed))
    }

    /// Tells why a client gave up.
    #[must_use]
    pub fn client(error: &ClientError) -> Self {
        match error {
            ClientError::Address { .. } => Self::Usage.because(error),
            _ => Self::Broker.because(error),
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
