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
    /// Returns the message [without secrets](crate::redact_secrets).
    fn redacted(&self) -> String {
        crate::redact_secrets(&self.to_string()).into_owned()
    }

    /// Displays `message [code]`, or only the message if the error has no code.
    fn coded(&self) -> impl Display + '_ {
        fmt::from_fn(move |f| match self.code() {
            Some(code) => write!(f, "{} [{code}]", self.redacted()),
            None => f.write_str(&self.redacted()),
        })
    }

    /// Displays [`coded`](Self::coded), then a `help:` line if the error has advice.
    fn with_help(&self) -> impl Display + '_ {
        fmt::from_fn(move |f| match self.help() {
            Some(help) => write!(f, "{}\nhelp: {help}", self.coded()),
            None => self.coded().fmt(f),
        })
    }

    /// Returns the code, if any.
    fn code_text(&self) -> Option<String> {
        self.code().map(|code| code.to_string())
    }

    /// Returns the advice, if any. As a `tracing` field, `None` is omitted from the line.
    fn help_text(&self) -> Option<String> {
        self.help().map(|help| help.to_string())
    }
}

impl<E: Diagnostic + ?Sized> DiagnosticDisplayExt for E {}

/// Owned copy of an error's message, stable code and `help:` text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TypeErasedDiagnostic {
    message: String,
    code: Option<String>,
    help: Option<String>,
}

impl TypeErasedDiagnostic {
    /// Copies the message, code and advice of `error`.
    #[must_use]
    pub fn new(error: &dyn Diagnostic) -> Self {
        Self {
            message: error.to_string(),
            code: error.code().map(|code| code.to_string()),
            help: error.help().map(|help| help.to_string()),
        }
    }

    /// Prefixes the message with `context` and a colon.
    #[must_use]
    pub fn context(self, context: impl Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Replaces the error's generic `help:` text with a more specific one.
    #[must_use]
    pub fn suggest(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }
}

impl Diagnostic for TypeErasedDiagnostic {
    fn code<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(self.code.as_ref()?))
    }

    fn help<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(self.help.as_ref()?))
    }
}
