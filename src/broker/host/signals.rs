//! Signal handling. The first SIGTERM or SIGINT requests a graceful stop and the second exits at once; SIGHUP requests
//! a reload.

use std::os::unix::thread::JoinHandleExt as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// By shell convention, a process killed by signal N exits with 128 + N.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Name of the signal that makes the broker reload its configuration, access policy and TLS certificates.
pub(crate) const RELOAD: &str = "SIGHUP";

/// Signals within this time of the first count as one: `timeout` and some shells signal both the process and its group.
const DEBOUNCE: Duration = Duration::from_millis(250);

/// Time that startup gets to finish after a stop signal, so that it can be followed by a graceful stop.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// The thread that takes signals. It runs until it is [stopped](Self::stop).
pub(crate) struct SignalThread {
    thread: JoinHandle<()>,
    is_stopped: Arc<AtomicBool>,
}

impl SignalThread {
    /// Ends the thread. Signals stay blocked, so later ones remain pending for the next thread, also across `execve`.
    pub(crate) fn stop(self) {
        self.is_stopped.store(true, SeqCst);
        // SAFETY: the thread has not been joined, so its handle is valid.
        unsafe { libc::pthread_kill(self.thread.as_pthread_t(), libc::SIGHUP) };
        let _ = self.thread.join();
    }
}

/// Makes a signal that was taken but not handled pending again. Other names are ignored.
pub(crate) fn raise_again(name: &str) {
    let number = match name {
        RELOAD => libc::SIGHUP,
        "SIGINT" => libc::SIGINT,
        "SIGTERM" => libc::SIGTERM,
        _ => return,
    };
    // SAFETY: these calls take no pointers.
    unsafe { libc::kill(libc::getpid(), number) };
}

/// Spawns the signal thread. `sender` gets the name of every SIGHUP and of the first SIGTERM or SIGINT.
///
/// Call this before spawning other threads, which inherit the signal mask. A stop signal ends the process if
/// `is_serving` is still unset after [`STARTUP_GRACE`].
pub(crate) fn listen(
    is_serving: &Arc<AtomicBool>,
    sender: mpsc::Sender<&'static str>,
) -> std::io::Result<SignalThread> {
    let (set, _) = block_signals()?;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let (is_serving, must_stop) = (Arc::clone(is_serving), Arc::clone(&is_stopped));
    let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut first_signal_at: Option<Instant> = None;
        while !must_stop.load(SeqCst) {
            let mut number = 0;
            // SAFETY: the set is initialised and `number` is valid for the call.
            if unsafe { libc::sigwait(&set, &mut number) } != 0 {
                continue;
            }
            if number == libc::SIGHUP {
                if !must_stop.load(SeqCst) {
                    let _ = sender.send(RELOAD);
                }
                continue;
            }
            let name = if number == libc::SIGINT { "SIGINT" } else { "SIGTERM" };
            if let Some(at) = first_signal_at {
                if at.elapsed() < DEBOUNCE {
                    continue;
                }
                tracing::warn!(signal = name, "received a second stop signal; exiting immediately");
                std::process::exit(SIGNAL_EXIT_BASE + number);
            }
            first_signal_at = Some(Instant::now());
            let _ = sender.send(name);
            if !is_serving.load(SeqCst) {
                let is_serving = Arc::clone(&is_serving);
                // If the thread that aborts a slow startup cannot be spawned, a second signal still ends the process.
                let _ = std::thread::Builder::new()
                    .name("startup-abort".to_owned())
                    .spawn(move || exit_if_still_starting(&is_serving, name));
            }
        }
    })?;
    Ok(SignalThread { thread, is_stopped })
}

/// Blocks SIGTERM, SIGINT and SIGHUP in this thread. Returns that set and the previous mask.
fn block_signals() -> std::io::Result<(libc::sigset_t, libc::sigset_t)> {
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

/// Runs `work` with SIGTERM, SIGINT and SIGHUP deferred. Effective only in a single-threaded process.
///
/// # Errors
/// Returns the error of `work`, or of changing the signal mask.
pub(crate) fn with_signals_blocked<T>(work: impl FnOnce() -> std::io::Result<T>) -> std::io::Result<T> {
    let (_, before) = block_signals()?;
    let outcome = work();
    // SAFETY: `before` was initialised by `pthread_sigmask`.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
    outcome
}

/// Ignores SIGXFSZ, so that a write beyond `ulimit -f` returns an error instead of silently killing the process.
pub(crate) fn ignore_sigxfsz() {
    // SAFETY: `SIG_IGN` installs no handler code.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Whether SIGHUP is ignored, as under `nohup`. Call this before installing a SIGHUP handler.
#[must_use]
pub(crate) fn is_sighup_ignored() -> bool {
    // SAFETY: `sigaction` is plain data that the call fills in; a null new action changes nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Exits if startup has not finished within [`STARTUP_GRACE`]. No client has been acknowledged yet, and the next start
/// recovers as after a crash.
fn exit_if_still_starting(is_serving: &AtomicBool, signal: &str) {
    std::thread::sleep(STARTUP_GRACE);
    if !is_serving.load(SeqCst) {
        tracing::warn!(signal, "received a stop signal during startup; exiting");
        std::process::exit(0);
    }
}
