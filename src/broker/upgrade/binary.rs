//! The program that an upgrade executes, and its check.
//!
//! The file is opened once, and checked and executed through that descriptor. Replacing its path meanwhile has no effect.

use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use streamcast_config::BrokerConfig;
use streamcast_sys::PanicMonitor;

use super::error::UpgradeError;
use super::list::LIST_VERSION;
use crate::broker::error::BrokerError;
use crate::broker::host::io_backend;
use crate::broker::security;

/// Environment variable that makes `--check` the check of an upgrade. Its value is the version of the handover list.
const CHECK_VARIABLE: &str = "STREAMCAST_UPGRADE_CHECK";

/// Start of the line with which a program confirms that it can take over. An exit status of 0 is not enough: a program
/// that ignores the handover list would drop every connection.
const CONFIRMATION: &str = "ready to take over: version ";

/// Time that the check may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which the check's exit is polled, once its output has ended.
const EXIT_POLL: Duration = Duration::from_millis(2);

/// Output above which the check fails.
const MAX_CHECK_OUTPUT_BYTES: usize = 4 << 20;

/// Number of the last output lines that a failed check reports.
const REPORTED_LINES: usize = 4;

/// An open program file.
#[derive(Debug)]
pub(crate) struct Executable {
    pub(super) file: File,
    /// The command line, which starts with the path.
    pub(super) arguments: Vec<OsString>,
}

impl Executable {
    /// Opens a program that only root, or this process's user or group, can have written. It gets this process's
    /// arguments.
    ///
    /// # Errors
    /// [`UpgradeError::CheckFailed`].
    pub(super) fn open(path: PathBuf) -> Result<Self, UpgradeError> {
        let open = || -> io::Result<File> {
            // Without `O_NONBLOCK`, opening a FIFO would hang.
            let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(&path)?;
            let (found, own_group) = (file.metadata()?, rustix::process::getegid().as_raw());
            Err(io::Error::other(match () {
                () if !found.is_file() => "not a regular file",
                () if !is_trusted_user(found.uid()) => "owned by neither root nor the broker's user",
                () if found.mode() & 0o002 != 0 || found.mode() & 0o020 != 0 && found.gid() != own_group => {
                    "writable by other users"
                }
                () => return Ok(file),
            }))
        };
        match open() {
            Ok(file) => Ok(Self {
                file,
                arguments: [path.into_os_string()].into_iter().chain(std::env::args_os().skip(1)).collect(),
            }),
            Err(error) => Err(UpgradeError::CheckFailed { path, reason: error.to_string() }),
        }
    }

    /// Opens the program that is running, even if its file was replaced.
    pub(crate) fn current() -> Option<Self> {
        Some(Self { file: File::open("/proc/self/exe").ok()?, arguments: std::env::args_os().collect() })
    }

    fn path(&self) -> PathBuf {
        self.arguments.first().cloned().unwrap_or_default().into()
    }

    fn descriptor_path(&self) -> String {
        format!("/proc/self/fd/{}", self.file.as_raw_fd())
    }

    /// Runs the program with `--check`.
    ///
    /// # Errors
    /// [`UpgradeError::CheckFailed`] unless it confirms that it can take over.
    pub(super) fn check(&self) -> Result<(), UpgradeError> {
        let reason = match self.run_check() {
            Ok((status, output)) if !status.success() => {
                let lines: Vec<&str> = output.lines().collect();
                let last = lines.into_iter().rev().take(REPORTED_LINES).rev();
                last.fold(format!("--check failed with {status}"), |text, line| format!("{text}; {line:.300}"))
            }
            Ok((_, output)) if output.lines().any(|line| line.starts_with(CONFIRMATION)) => return Ok(()),
            Ok(_) => "does not support upgrades in place".to_owned(),
            Err(error) => format!("cannot run --check: {error}"),
        };
        Err(UpgradeError::CheckFailed { path: self.path(), reason })
    }

    fn run_check(&self) -> io::Result<(ExitStatus, String)> {
        let (mut reader, writer) = UnixStream::pair()?;
        let mut command = Command::new(self.descriptor_path());
        command.arg0(self.path()).args(self.arguments.iter().skip(1)).arg("--check");
        command.env(CHECK_VARIABLE, LIST_VERSION.to_string()).stdin(Stdio::null());
        command.stdout(OwnedFd::from(writer.try_clone()?)).stderr(OwnedFd::from(writer));
        let fd = self.file.as_raw_fd();
        // The interpreter of a wrapper script opens the descriptor's path again.
        // SAFETY: `fcntl` is async-signal-safe, and the descriptor is open in the child.
        unsafe { command.pre_exec(move || Ok(fcntl_setfd(BorrowedFd::borrow_raw(fd), FdFlags::empty())?)) };
        let mut child = command.spawn()?;
        drop(command);
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let (mut output, mut buffer) = (Vec::<u8>::new(), [0_u8; 4096]);
        reader.set_read_timeout(Some(Duration::from_secs(1)))?;
        while Instant::now() < deadline && output.len() < MAX_CHECK_OUTPUT_BYTES {
            let exited = child.try_wait()?;
            match reader.read(&mut buffer) {
                Ok(count @ 1..) => output.extend(buffer.iter().take(count)),
                _ => match exited {
                    Some(status) => return Ok((status, String::from_utf8_lossy(&output).into_owned())),
                    None => std::thread::sleep(EXIT_POLL),
                },
            }
        }
        child.kill()?;
        child.wait()?;
        Err(io::Error::other("it does not end"))
    }

    /// Replaces this process's program, with one more environment variable. Only `inherited` and
    /// the program's own descriptor stay open. Returns only on failure.
    ///
    /// The calling thread's CPU mask, priority and signal mask are passed on, so it must be the main thread, which the
    /// broker neither pins nor renices.
    pub(super) fn execute(&self, (name, value): (&str, String), inherited: &[BorrowedFd<'_>]) -> io::Error {
        let set_flags =
            |flags: FdFlags| inherited.iter().chain([&self.file.as_fd()]).try_for_each(|fd| fcntl_setfd(fd, flags));
        let execute = || -> io::Result<std::convert::Infallible> {
            let arguments = self.arguments.iter().cloned();
            let variables = std::env::vars_os().filter(|(other, _)| other != name).chain([(name.into(), value.into())]);
            let variables = variables.map(|(name, value)| OsString::from_iter([name, "=".into(), value]));
            let (path, arguments, variables) =
                (CString::new(self.descriptor_path())?, c_strings(arguments)?, c_strings(variables)?);
            let (argv, envp) = (pointers(&arguments), pointers(&variables));
            set_flags(FdFlags::empty())?;
            // `Command::exec` would reset the action of SIGPIPE, also if it fails.
            // SAFETY: both arrays end with a null pointer, and their strings outlive the call.
            unsafe { libc::execve(path.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
            Err(io::Error::last_os_error())
        };
        let Err(error) = execute();
        // Setting a flag fails only for a closed descriptor.
        let _ = set_flags(FdFlags::CLOEXEC);
        error
    }
}

fn c_strings(texts: impl Iterator<Item = OsString>) -> io::Result<Vec<CString>> {
    texts.map(|text| Ok(CString::new(text.into_vec())?)).collect()
}

fn pointers(texts: &[CString]) -> Vec<*const libc::c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect()
}

/// Whether `uid` gains nothing by running code in this process.
pub(super) fn is_trusted_user(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Whether a running broker has started this process as the check of an upgrade.
pub(crate) fn is_upgrade_check() -> bool {
    std::env::var_os(CHECK_VARIABLE).is_some()
}

/// Makes the checks of an upgrade that `--check` does not, and returns the line to print.
///
/// # Errors
/// Fails if this program could not take over all connections.
pub(crate) fn answer_upgrade_check(config: &BrokerConfig) -> Result<String, BrokerError> {
    let offered = std::env::var(CHECK_VARIABLE).unwrap_or_default();
    if offered != LIST_VERSION.to_string() {
        let reason = format!("the handover list has version {offered}, expected {LIST_VERSION}");
        return Err(UpgradeError::Failed(reason).into());
    }
    io_backend::resolve(config.io, 1)?;
    // Without its keys, the connections of an issuer's tokens would count as revoked.
    if security::open_authenticator(config, || (), &PanicMonitor::default())?.failing_issuers() > 0 {
        return Err(UpgradeError::Failed("a token issuer's keys cannot be loaded".to_owned()).into());
    }
    Ok(format!("{CONFIRMATION}{}", env!("CARGO_PKG_VERSION")))
}
