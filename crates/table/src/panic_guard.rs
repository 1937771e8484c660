//! Converts decoder panics on corrupt input into errors.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `work` and returns its error or panic message as a string. State that `work` touched must be discarded after a
/// panic.
pub(crate) fn catch_decode_panic<T, E: Display>(work: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(error.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!("corrupt data (decoder panicked: {})", text.unwrap_or("no message")))
        }
    }
}
