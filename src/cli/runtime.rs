//! The Tokio runtime and the signal handling that commands share.

use std::io;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::{CliExitCode, CliResult};
use crate::broker::BrokerError;

/// Builds the single-threaded Tokio runtime that client commands use.
///
/// # Errors
/// Fails if the I/O driver cannot be created.
pub(crate) fn client_runtime() -> CliResult<Runtime> {
    Builder::new_current_thread().enable_all().build().map_err(CliExitCode::startup_failed)
}

/// Runs `work`, then shuts the runtime down without waiting. Dropping the runtime would block on an abandoned DNS
/// lookup.
pub(crate) fn block_on_and_shut_down<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

/// Signals within this interval count as one, because `timeout` and some shells signal both the process and its group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(250);

/// Debounced listener for the signals that request a graceful shutdown: SIGINT and SIGTERM.
pub(crate) struct ShutdownSignals {
    signals: Vec<Signal>,
    last: Option<Instant>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. A signal whose handler cannot be installed keeps its default action.
    pub(crate) fn listen() -> Self {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        Self { signals: kinds.into_iter().filter_map(Self::register).collect(), last: None }
    }

    fn register(kind: SignalKind) -> Option<Signal> {
        let listener = signal(kind).ok()?;
        // The Tokio runtime's thread may be blocked writing to a full pipe and so miss the signal; the raw signal
        // handler therefore sets the shutdown flag itself.
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        let _ = unsafe { signal_hook_registry::register(kind.as_raw_value(), super::print::request_shutdown) };
        Some(listener)
    }

    /// Also treats SIGHUP as a shutdown request, unless SIGHUP is ignored (`nohup`).
    #[must_use]
    pub(crate) fn with_hangup(mut self) -> Self {
        if !crate::broker::is_sighup_ignored() {
            self.signals.extend(Self::register(SignalKind::hangup()));
        }
        self
    }

    /// Waits for the next shutdown signal.
    pub(crate) async fn next(&mut self) {
        loop {
            let waiting = self.signals.iter_mut().map(|signal| Box::pin(signal.recv()));
            if waiting.len() == 0 {
                std::future::pending::<()>().await;
            }
            futures_util::future::select_all(waiting).await;
            if self.last.is_none_or(|last| last.elapsed() >= SIGNAL_DEBOUNCE) {
                self.last = Some(Instant::now());
                return;
            }
        }
    }
}

/// Makes SIGINT and SIGTERM terminate the process when it is PID 1 of a container, where the kernel drops signals that
/// have no handler.
pub(crate) fn exit_on_signals_as_pid_1() {
    if std::process::id() == 1 {
        for signal in [libc::SIGINT, libc::SIGTERM] {
            // SAFETY: the handler only calls `_exit`, which is async-signal-safe.
            let _ = unsafe { signal_hook_registry::register(signal, move || libc::_exit(128 + signal)) };
        }
    }
}

/// Stops the panic hook from printing decoder panics on corrupt files, which are caught and reported as errors.
pub(crate) fn silence_caught_decode_panics() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !streamcast_columnar::is_catching_decode_panics() {
            default_hook(panic);
        }
    }));
}

/// Turns Tokio's panic at the thread limit into an error message and exit code 1. The broker does not use this hook,
/// because it keeps running.
pub(crate) fn exit_on_thread_spawn_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        match panic.payload_as_str().and_then(|text| text.strip_prefix("OS can't spawn worker thread: ")) {
            Some(cause) => {
                let exit = CliExitCode::Failed.report(&BrokerError::ThreadSpawn(io::Error::other(cause)));
                std::process::exit(exit.code().into());
            }
            None => default_hook(panic),
        }
    }));
}
