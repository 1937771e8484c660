//! Runs and measures offline commands, such as a bulk load, on a data root with no server running.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::peer::{OfflineCommandLine, ServerSetupScriptError};
use crate::{affinity, clock};

/// Runs offline commands of a server under test, such as a bulk load, on the data root `root/data` with the stream
/// declarations in `root/streams.json`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OfflineCommand<'t> {
    /// Directory of the setup scripts of the servers under test; `name` selects the script.
    pub scripts: &'t Path,
    pub name: &'t str,
    /// Working directory for the offline commands; its `data` subdirectory is the data root.
    pub root: &'t Path,
    pub cores: &'t [usize],
    /// Seconds after which an offline command, such as a bulk load, is killed.
    pub timeout_s: f64,
}

/// Elapsed time, CPU time and peak memory of an offline command.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CommandResourceUsage {
    /// Version of the benchmarked program, recorded in the benchmark results.
    pub version: String,
    /// Seconds from exec to exit, or the duration that the command reported itself.
    pub seconds: f64,
    /// User plus system CPU time, in nanoseconds.
    pub cpu_ns: u64,
    /// Peak resident memory of the command's largest process, in bytes.
    pub peak_bytes: u64,
}

/// Error running an offline command such as `ingest` or `restore`.
#[derive(Debug, thiserror::Error)]
pub enum OfflineCommandError {
    /// Error: the server's setup script failed or reported the server as unavailable.
    #[error(transparent)]
    Peer(#[from] ServerSetupScriptError),
    /// Error: the offline command's working directory could not be used, or waiting for its process failed.
    #[error("cannot use {0}: {1}")]
    Root(PathBuf, io::Error),
    /// Error: the offline command's process could not be spawned.
    #[error("cannot start {0}: {1}")]
    Start(String, io::Error),
    /// Error: the offline command, such as a bulk load, exited unsuccessfully.
    #[error("{name} failed ({status}); log tail: {log}")]
    Failed {
        /// Label for the error message: the name of the server under test and of the failed command, such as `ingest`.
        name: String,
        /// Exit status of the failed command's process.
        status: String,
        /// Last five lines of the command's standard error output.
        log: String,
    },
    /// Error: the offline command timed out and was killed. Holds its name and the timeout in seconds.
    #[error("{0} timed out after {1} s")]
    Timeout(String, f64),
}

/// A temporary working directory with an empty `data` subdirectory, removed on drop.
#[derive(Debug)]
pub(crate) struct TempDataRoot(PathBuf);

impl TempDataRoot {
    /// Recreates the working directory `root` with an empty data root, and writes the stream declarations to
    /// `streams.json` in it.
    ///
    /// # Errors
    ///
    /// Fails if the directory or the file cannot be written.
    pub(crate) fn empty(root: PathBuf, streams: &Value) -> Result<Self, OfflineCommandError> {
        let made =
            super::process::empty_root(&root).and_then(|_| fs::write(root.join("streams.json"), streams.to_string()));
        match made {
            Ok(()) => Ok(Self(root)),
            Err(error) => Err(OfflineCommandError::Root(root, error)),
        }
    }

    /// Returns the directory's path.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDataRoot {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Elapsed and CPU time that a benchmarked subprocess may print as JSON on its last output line. They replace the
/// externally measured times, which include process startup.
#[derive(Deserialize)]
struct SubprocessTimingReport {
    seconds: f64,
    /// CPU time in seconds, excluding startup.
    cpu_seconds: Option<f64>,
}

impl OfflineCommand<'_> {
    /// Runs the offline command `verb`, such as `ingest`, to completion and returns its resource usage. `options` go to
    /// the script that supplies the server's command line.
    ///
    /// # Errors
    ///
    /// Fails if the server does not support the command, or the command fails or times out.
    pub(crate) fn run(
        &self,
        verb: &str,
        options: &[(&str, &Path)],
    ) -> Result<CommandResourceUsage, OfflineCommandError> {
        let fail = |error| OfflineCommandError::Root(self.root.to_owned(), error);
        let data = self.root.join("data").canonicalize().map_err(fail)?;
        let described =
            OfflineCommandLine::query(self.scripts, self.name, verb, &data, &self.root.join("streams.json"), options)?;
        let (out, log) = (self.root.join("task.out"), self.root.join("task.log"));
        let Some((program, arguments)) = described.argv.split_first() else {
            return Err(OfflineCommandError::Start(self.name.to_owned(), io::Error::other("empty command line")));
        };
        let mut command = Command::new(program);
        command.args(arguments).envs(&described.env).stdin(Stdio::null());
        command.stdout(File::create(&out).map_err(fail)?).stderr(File::create(&log).map_err(fail)?);
        affinity::pin_child(&mut command, self.cores);
        let started_ns = clock::now_ns();
        let child = command.spawn().map_err(|error| OfflineCommandError::Start(program.clone(), error))?;
        let pid = libc::pid_t::try_from(child.id()).map_err(|_| fail(io::Error::other("no process id")))?;
        let (status, usage) = wait(pid, started_ns + clock::seconds_ns(self.timeout_s))
            .map_err(fail)?
            .ok_or_else(|| OfflineCommandError::Timeout(format!("{} {verb}", self.name), self.timeout_s))?;
        let seconds = (clock::now_ns() - started_ns) as f64 / 1e9;
        if status != 0 {
            let text = fs::read_to_string(&log).unwrap_or_default();
            let log = text.trim().lines().rev().take(5).collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>();
            let name = format!("{} {verb}", self.name);
            return Err(OfflineCommandError::Failed {
                name,
                status: format!("wait status {status}"),
                log: log.join(" | "),
            });
        }
        let printed = fs::read_to_string(&out).unwrap_or_default();
        let reported =
            printed.lines().last().and_then(|line| serde_json::from_str::<SubprocessTimingReport>(line).ok());
        let time_ns = |time: libc::timeval| time.tv_sec as u64 * 1_000_000_000 + time.tv_usec as u64 * 1_000;
        Ok(CommandResourceUsage {
            version: described.version,
            seconds: reported.as_ref().map_or(seconds, |reported| reported.seconds),
            cpu_ns: match reported.and_then(|reported| reported.cpu_seconds) {
                Some(seconds) => (seconds * 1e9) as u64,
                None => time_ns(usage.ru_utime) + time_ns(usage.ru_stime),
            },
            peak_bytes: usage.ru_maxrss as u64 * 1024,
        })
    }
}

/// Reaps a child and returns its wait status and resource usage. Kills it and returns `None` if it is still running at
/// `until_ns`.
fn wait(pid: libc::pid_t, until_ns: u64) -> io::Result<Option<(i32, libc::rusage)>> {
    // SAFETY: `rusage` contains only integers, so all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    let (mut status, mut late) = (0, false);
    loop {
        let flags = if late { 0 } else { libc::WNOHANG };
        // SAFETY: `status` and `usage` are valid for writes, and no other code reaps this child.
        match unsafe { libc::wait4(pid, &raw mut status, flags, &raw mut usage) } {
            0 => {}
            -1 => return Err(io::Error::last_os_error()),
            _ => return Ok((!late).then_some((status, usage))),
        }
        if clock::now_ns() > until_ns {
            // SAFETY: `kill` accesses no memory. The child has not been reaped, so its pid cannot have been reused.
            unsafe { libc::kill(pid, libc::SIGKILL) };
            late = true;
        } else {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn task(script: &str, timeout_s: f64) -> Result<CommandResourceUsage, OfflineCommandError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("peer");
        fs::write(&path, format!("#!/bin/sh\n{script}")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        let root = TempDataRoot::empty(directory.path().join("root"), &Value::Null).unwrap();
        let (scripts, name) = (directory.path(), "peer");
        OfflineCommand { scripts, name, root: root.path(), cores: &[0], timeout_s }
            .run("work", &[("source", Path::new("x"))])
    }

    fn describing(command: &str) -> String {
        format!(r#"printf %s '{{"version":"v","argv":["sh","-c","{command}"]}}'"#)
    }

    #[test]
    fn a_command_is_measured() {
        let usage = task(&describing("sleep 0.05"), 10.0).unwrap();
        assert!(usage.seconds >= 0.05 && usage.peak_bytes > 100_000 && usage.version == "v", "{usage:?}");
        let reported = task(&describing(r#"echo {\\\"seconds\\\":7.5}"#), 10.0).unwrap();
        assert!((reported.seconds - 7.5).abs() < 1e-9, "{reported:?}");
    }

    #[test]
    fn failures_and_timeouts_are_reported() {
        let reported = |script: &str, timeout_s: f64| task(script, timeout_s).unwrap_err().to_string();
        assert!(reported(&describing("echo no luck >&2; exit 3"), 60.0).contains("no luck"));
        assert!(reported(&describing("sleep 30"), 0.2).contains("timed out after 0.2 s"));
        assert_eq!(reported("echo it has no tables >&2; exit 69", 60.0), "it has no tables");
    }
}
