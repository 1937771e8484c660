//! SIGTERM and SIGINT: the first asks for an orderly stop, the second ends the process at once. SIGHUP is passed on.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// What a shell shows for a process that a signal ended.
const KILLED_BY: i32 = 128;

/// The name of the signal that asks for files to be read again.
pub(super) const RELOAD: &str = "SIGHUP";

/// Signals that follow the first within this time are the same request: `timeout` and some shells ask a process by itself and
/// once more with its group.
const SAME_REQUEST: Duration = Duration::from_millis(250);

/// How long a start that is asked to stop may take to its end, after which it would stop in order.
const START_PATIENCE: Duration = Duration::from_secs(3);

/// Takes the three signals from here on; the receiver gets the name of each SIGHUP and of the first of the others. Must be
/// called before other threads start, because they inherit that the signals are this one's to take. Until `serves` is set
/// nobody may be there to receive anything, and the process is ended after a while.
pub(super) fn listen(serves: &Arc<AtomicBool>) -> std::io::Result<mpsc::Receiver<&'static str>> {
    let (set, _) = block()?;
    let (sender, receiver) = mpsc::channel();
    let serves = Arc::clone(serves);
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut asked: Option<Instant> = None;
        loop {
            let mut number = 0;
            // SAFETY: the set is initialised and `number` is valid for the call.
            if unsafe { libc::sigwait(&set, &mut number) } != 0 {
                continue;
            }
            if number == libc::SIGHUP {
                let _ = sender.send(RELOAD);
                continue;
            }
            let name = if number == libc::SIGINT { "SIGINT" } else { "SIGTERM" };
            if let Some(at) = asked {
                if at.elapsed() < SAME_REQUEST {
                    continue;
                }
                tracing::warn!(signal = name, "asked twice: ending at once");
                std::process::exit(KILLED_BY + number);
            }
            asked = Some(Instant::now());
            let _ = sender.send(name);
            if !serves.load(SeqCst) {
                let serves = Arc::clone(&serves);
                // Without a thread the second signal ends it.
                let _ =
                    std::thread::Builder::new().name("impatient".to_owned()).spawn(move || end_start(&serves, name));
            }
        }
    })?;
    Ok(receiver)
}

/// Keeps the three signals from this thread. Returns them, and those that were kept from it before.
fn block() -> std::io::Result<(libc::sigset_t, libc::sigset_t)> {
    // SAFETY: the sets are plain data, initialised by sigemptyset and pthread_sigmask; no pointer outlives its call.
    unsafe {
        let (mut set, mut before) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGTERM);
        libc::sigaddset(&mut set, libc::SIGINT);
        libc::sigaddset(&mut set, libc::SIGHUP);
        match libc::pthread_sigmask(libc::SIG_BLOCK, &set, &mut before) {
            0 => Ok((set, before)),
            error => Err(std::io::Error::from_raw_os_error(error)),
        }
    }
}

/// Has SIGTERM, SIGINT and SIGHUP wait until `work` is done, in a process that has no other thread.
///
/// # Errors
/// Those of `work`, and when the signals cannot be kept waiting.
pub fn uninterrupted<T>(work: impl FnOnce() -> std::io::Result<T>) -> std::io::Result<T> {
    let (_, before) = block()?;
    let outcome = work();
    // SAFETY: the set is the one that the same call has filled.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
    outcome
}

/// Has a write beyond `ulimit -f` fail as one to a full disk does. It would end the process without a word.
pub fn survive_file_limit() {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Whether the process was started to outlive its terminal, as `nohup` does it. Asked before anybody has a handler for SIGHUP.
#[must_use]
pub fn ignores_hangups() -> bool {
    // SAFETY: the structure is plain data, which the call fills; nothing is changed.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Ends a process that does not come to serve. Nobody has been answered anything yet, and the next start repairs what this
/// one leaves half, as after any crash.
fn end_start(serves: &AtomicBool, signal: &str) {
    std::thread::sleep(START_PATIENCE);
    if !serves.load(SeqCst) {
        tracing::warn!(signal, "asked to stop before the start was through: ending without it");
        std::process::exit(0);
    }
}
