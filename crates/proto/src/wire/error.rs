//! The error for broker frames that a client cannot decode.

/// Error returned when a frame from the broker does not have the format that the protocol specifies.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
#[error("invalid {frame}: {detail}")]
#[diagnostic(
    code(invalid_broker_frame),
    help("Check that the URL points to a streamcast broker, and that the client is not older than the broker.")
)]
pub struct FrameDecodeError {
    frame: &'static str,
    detail: String,
}

impl FrameDecodeError {
    /// Creates an error for the kind of frame named `frame`, such as "greeting".
    #[must_use]
    pub fn new(frame: &'static str, detail: impl ToString) -> Self {
        Self { frame, detail: detail.to_string() }
    }
}
