//! Failpoints for crash tests, placed between the steps of operations that must be crash-safe.
//!
//! Failpoints do nothing unless `STREAMCAST_STEPS` is set (CONTRIBUTING.md, "Python suites").
//! `STREAMCAST_STEPS=print` prints each failpoint to standard error. `STREAMCAST_STEPS=17` kills the process with
//! `SIGKILL` at the 17th.

use std::io::Write as _;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Environment variable that enables failpoints.
const ENV_VAR: &str = "STREAMCAST_STEPS";

enum FailpointMode {
    Disabled,
    Print,
    KillAt(u64),
}

/// Marks a crash point: the step called `name` is complete and durable, and the next step has not started.
pub fn failpoint(name: &str) {
    static MODE: OnceLock<FailpointMode> = OnceLock::new();
    static PASSED: AtomicU64 = AtomicU64::new(0);
    let mode = MODE.get_or_init(|| match std::env::var(ENV_VAR) {
        Ok(text) if text == "print" => FailpointMode::Print,
        Ok(text) => text.parse().map_or(FailpointMode::Disabled, FailpointMode::KillAt),
        Err(_) => FailpointMode::Disabled,
    });
    match mode {
        FailpointMode::Disabled => {}
        FailpointMode::Print => {
            let _ = writeln!(std::io::stderr(), "step {}: {name}", PASSED.fetch_add(1, Relaxed) + 1);
        }
        FailpointMode::KillAt(number) => {
            if PASSED.fetch_add(1, Relaxed) + 1 == *number {
                // SAFETY: `raise` takes no pointers.
                unsafe { libc::raise(libc::SIGKILL) };
            }
        }
    }
}
