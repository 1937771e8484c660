//! Holding a server still, so that what it does in the background falls into its own time and not into another's.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

/// Processes that run only when they are let, until this is dropped.
pub struct Paused {
    processes: Vec<u32>,
    /// Lets them go on when its input ends, as it does when this program is killed: a stopped process heeds no SIGTERM.
    keeper: Child,
}

impl Paused {
    /// Stops the processes with these ids.
    ///
    /// # Errors
    /// When there is no shell.
    pub fn new(processes: Vec<u32>) -> io::Result<Self> {
        let keeper = Command::new("sh")
            .args(["-c", r#"read -r _; kill -CONT "$@" 2>/dev/null"#, "sh"])
            .args(processes.iter().map(u32::to_string))
            .stdin(Stdio::piped())
            // Out of the reach of Ctrl-C.
            .process_group(0)
            .spawn()?;
        let paused = Self { processes, keeper };
        paused.signal(libc::SIGSTOP);
        Ok(paused)
    }

    /// Lets them run while `work` is done.
    pub fn let_run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.signal(libc::SIGCONT);
        let done = work();
        self.signal(libc::SIGSTOP);
        done
    }

    fn signal(&self, signal: libc::c_int) {
        for process in &self.processes {
            // SAFETY: the call takes two numbers.
            unsafe { libc::kill(process.cast_signed(), signal) };
        }
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        // Waiting closes its input.
        let _ = self.keeper.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_process_runs_while_it_is_let_and_afterwards() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let status = format!("/proc/{}/status", child.id());
        let comes_to = |state: &str| {
            let begun = Instant::now();
            while !std::fs::read_to_string(&status).unwrap().contains(state) {
                assert!(begun.elapsed() < Duration::from_secs(60), "never {state}");
                std::thread::yield_now();
            }
        };
        let paused = Paused::new(vec![child.id()]).unwrap();
        comes_to("(stopped)");
        paused.let_run(|| comes_to("(sleeping)"));
        comes_to("(stopped)");
        drop(paused);
        comes_to("(sleeping)");
        assert!(child.wait().unwrap().success());
    }
}
