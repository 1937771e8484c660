//! A type-erased error whose message can be prefixed with context without losing its error code and help text.

use std::fmt::Display;

use miette::Diagnostic;

/// Owned copy of an error's message, stable code and `help:` text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct TypeErasedDiagnostic {
    message: String,
    code: Option<String>,
    help: Option<String>,
}

impl TypeErasedDiagnostic {
    /// Copies the message, code and advice of `error`.
    pub(crate) fn new(error: &dyn Diagnostic) -> Self {
        Self {
            message: error.to_string(),
            code: error.code().map(|code| code.to_string()),
            help: error.help().map(|help| help.to_string()),
        }
    }

    /// Prefixes the message with `context` and a colon.
    pub(crate) fn context(self, context: impl Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Replaces the error's generic `help:` text with a more specific one.
    pub(crate) fn suggest(self, help: impl Into<String>) -> Self {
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
