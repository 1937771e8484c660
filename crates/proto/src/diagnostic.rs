//! Formats errors together with their stable code and their advice.

use std::fmt::{self, Display};

use miette::Diagnostic;

/// Formatting for errors that have a stable code. `docs/reference/error-codes.md` lists the codes.
///
/// ```
/// use streamcast_proto::DiagnosticDisplayExt as _;
///
/// #[derive(Debug, thiserror::Error, miette::Diagnostic)]
/// #[error("port {0} is in use")]
/// #[diagnostic(code(port_in_use), help("choose another port"))]
/// struct PortInUse(u16);
///
/// assert_eq!(PortInUse(80).coded().to_string(), "port 80 is in use [port_in_use]");
/// assert_eq!(PortInUse(80).with_help().to_string(), "port 80 is in use [port_in_use]\nhelp: choose another port");
/// ```
pub trait DiagnosticDisplayExt: Diagnostic {
    /// Displays `message [code]`, or only the message if the error has no code.
    fn coded(&self) -> impl Display + '_ {
        fmt::from_fn(move |f| match self.code() {
            Some(code) => write!(f, "{self} [{code}]"),
            None => write!(f, "{self}"),
        })
    }

    /// Displays [`coded`](Self::coded), then a `help:` line if the error has advice.
    fn with_help(&self) -> impl Display + '_ {
        fmt::from_fn(move |f| match self.help() {
            Some(help) => write!(f, "{}\nhelp: {help}", self.coded()),
            None => self.coded().fmt(f),
        })
    }

    /// Returns the advice, if any. As a `tracing` field, `None` is omitted from the line.
    fn help_text(&self) -> Option<String> {
        self.help().map(|help| help.to_string())
    }
}

impl<E: Diagnostic + ?Sized> DiagnosticDisplayExt for E {}
