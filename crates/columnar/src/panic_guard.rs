//! Converts decoder panics on corrupt input into errors.

use std::cell::Cell;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    /// Whether this thread is inside [`catch_decode_panic`].
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this crate will catch a panic on the current thread and return it as an error about corrupt data.
///
/// A program's panic hook can call this to avoid printing such panics.
#[must_use]
pub fn is_catching_decode_panics() -> bool {
    IS_GUARDED.get()
}

/// Runs `work` and returns its error or panic message as a string. State that `work` touched must be discarded after a
/// panic.
pub fn catch_decode_panic<T, E: Display>(work: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    let was_guarded = IS_GUARDED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    IS_GUARDED.set(was_guarded);
    match outcome {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(error.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!("corrupt data (decoder panicked: {})", text.unwrap_or("no message")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_is_visible_until_the_outermost_call_returns() {
        let after_inner_panic = catch_decode_panic(|| {
            catch_decode_panic::<(), String>(|| panic!("on purpose")).unwrap_err();
            Ok::<_, String>(is_catching_decode_panics())
        });
        assert_eq!(after_inner_panic, Ok(true));
        assert!(!is_catching_decode_panics());
    }
}
