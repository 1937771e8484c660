//! Pauses a server with SIGSTOP, so that its background work cannot run during another server's time slice.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

/// Guard that keeps processes stopped with SIGSTOP and resumes them on drop.
pub(crate) struct PausedProcesses {
    processes: Vec<u32>,
    /// Watchdog shell that resumes the paused processes with SIGCONT when its standard input closes, even if the load
    /// generator is killed. Otherwise they would stay stopped and could not handle SIGTERM.
    watchdog: Child,
}

impl PausedProcesses {
    /// Stops the processes with the given ids.
    ///
    /// # Errors
    ///
    /// Fails if the watchdog shell cannot be spawned.
    pub(crate) fn new(processes: Vec<u32>) -> io::Result<Self> {
        let watchdog = Command::new("sh")
            .args(["-c", r#"read -r _; kill -CONT "$@" 2>/dev/null"#, "sh"])
            .args(processes.iter().map(u32::to_string))
            .stdin(Stdio::piped())
            // Use a separate process group so that Ctrl-C does not kill the watchdog.
            .process_group(0)
            .spawn()?;
        let paused = Self { processes, watchdog };
        paused.signal(libc::SIGSTOP);
        Ok(paused)
    }

    /// Resumes the paused server processes with SIGCONT, runs `action`, and pauses them again with SIGSTOP.
    pub(crate) fn resume_during<T>(&self, action: impl FnOnce() -> T) -> T {
        self.signal(libc::SIGCONT);
        let done = action();
        self.signal(libc::SIGSTOP);
        done
    }

    fn signal(&self, signal: libc::c_int) {
        for process in &self.processes {
            // SAFETY: `kill` takes only integer arguments and accesses no memory.
            unsafe { libc::kill(process.cast_signed(), signal) };
        }
    }
}

impl Drop for PausedProcesses {
    fn drop(&mut self) {
        // `wait` closes the watchdog's standard input, which makes it send SIGCONT.
        let _ = self.watchdog.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn process_runs_only_while_resumed_and_after_drop() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let status = format!("/proc/{}/status", child.id());
        let comes_to = |state: &str| {
            let begun = Instant::now();
            while !std::fs::read_to_string(&status).unwrap().contains(state) {
                assert!(begun.elapsed() < Duration::from_secs(60), "never {state}");
                std::thread::yield_now();
            }
        };
        let paused = PausedProcesses::new(vec![child.id()]).unwrap();
        comes_to("(stopped)");
        paused.resume_during(|| comes_to("(sleeping)"));
        comes_to("(stopped)");
        drop(paused);
        comes_to("(sleeping)");
        assert!(child.wait().unwrap().success());
    }
}
