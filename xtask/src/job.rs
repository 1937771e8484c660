//! Runs child processes with a log file, a timeout and process-group cleanup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use crate::setup;

/// Time between SIGTERM and SIGKILL when a process group is stopped.
const KILL_GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(crate) type Result<T = ()> = std::result::Result<T, TaskError>;

/// The reason a task did not succeed.
#[derive(Debug)]
pub(crate) enum TaskError {
    Failed(String),
    /// A prerequisite is missing on this machine. The text says how to install it.
    Skipped(String),
    /// xtask received SIGINT, SIGTERM or SIGHUP.
    Interrupted,
}

impl fmt::Display for TaskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(text) | Self::Skipped(text) => f.write_str(text),
            Self::Interrupted => f.write_str("interrupted"),
        }
    }
}

impl From<io::Error> for TaskError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Records termination signals, so that [`SubprocessJob::run`] can stop its process group before xtask exits.
pub(crate) fn catch_interrupts() {
    extern "C" fn record(_: libc::c_int) {
        INTERRUPTED.store(true, Ordering::Relaxed);
    }
    let record = record as *const () as libc::sighandler_t;
    // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
    unsafe {
        libc::signal(libc::SIGINT, record);
        libc::signal(libc::SIGTERM, record);
        // Under nohup, SIGHUP must stay ignored.
        if libc::signal(libc::SIGHUP, record) == libc::SIG_IGN {
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
        }
        // Exit quietly when the output is piped into a program like `head`.
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
    }
}

/// A sequence of commands that share one log file and one timeout.
pub(crate) struct SubprocessJob {
    log: Option<File>,
    timeout: Duration,
    started: Instant,
}

impl SubprocessJob {
    /// Creates a job whose child processes write to the terminal and have no timeout.
    pub(crate) fn interactive() -> Self {
        Self { log: None, timeout: Duration::MAX, started: Instant::now() }
    }

    /// A job that writes to [`log_path`]`(name)`, replacing the previous log.
    pub(crate) fn logged(name: &str, timeout_minutes: u64) -> Result<Self> {
        fs::create_dir_all(setup::LOGS)?;
        let log = Some(File::create(log_path(name))?);
        Ok(Self { log, timeout: Duration::from_secs(timeout_minutes * 60), started: Instant::now() })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs `command` in a new process group and fails unless it exits with status 0.
    ///
    /// Any process left in the group afterwards is killed.
    pub(crate) fn run(&self, command: &mut Command) -> Result {
        let line = command_line(command);
        match self.log.as_ref() {
            Some(mut log) => {
                writeln!(log, "$ {line}")?;
                command.stdout(log.try_clone()?).stderr(log.try_clone()?);
            }
            None => eprintln!("$ {line}"),
        }
        let spawned = command.stdin(Stdio::null()).process_group(0).spawn();
        let mut child = spawned.map_err(|error| TaskError::Failed(format!("cannot start `{line}`: {error}")))?;
        let status = self.wait(&mut child);
        stop_group(&mut child);
        match status? {
            status if status.success() => Ok(()),
            status => Err(TaskError::Failed(format!("`{line}` failed with {status}"))),
        }
    }

    fn wait(&self, child: &mut Child) -> Result<ExitStatus> {
        loop {
            if INTERRUPTED.load(Ordering::Relaxed) {
                return Err(TaskError::Interrupted);
            }
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            if self.elapsed() > self.timeout {
                return Err(TaskError::Failed(format!("timed out after {} minutes", self.timeout.as_secs() / 60)));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Sends SIGTERM to the child's process group, then SIGKILL once the child has exited or the grace period is over.
fn stop_group(child: &mut Child) {
    let group = child.id() as libc::pid_t;
    // SAFETY: killpg has no memory-safety preconditions.
    let signal_group = |signal| unsafe { libc::killpg(group, signal) };
    signal_group(libc::SIGTERM);
    let deadline = Instant::now() + KILL_GRACE;
    while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    signal_group(libc::SIGKILL);
    let _ = child.wait();
}

/// The log file of a job or suite, relative to the repository root.
pub(crate) fn log_path(name: &str) -> PathBuf {
    PathBuf::from(format!("{}/{name}.log", setup::LOGS))
}

/// Runs a short command and returns its trimmed standard output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let line = command_line(command);
    let output = command.output().map_err(|error| TaskError::Failed(format!("cannot start `{line}`: {error}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(TaskError::Failed(format!("`{line}` failed with {}: {}", output.status, stderr.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_stops_the_command() {
        let job = SubprocessJob { timeout: Duration::from_millis(100), ..SubprocessJob::interactive() };
        let error = job.run(Command::new("sleep").arg("600")).unwrap_err();
        assert!(error.to_string().starts_with("timed out"), "{error}");
        assert!(job.elapsed() < Duration::from_secs(300));
    }

    #[test]
    fn nonzero_exit_status_is_a_failure() {
        assert!(SubprocessJob::interactive().run(&mut Command::new("true")).is_ok());
        assert!(matches!(SubprocessJob::interactive().run(&mut Command::new("false")), Err(TaskError::Failed(_))));
    }
}
