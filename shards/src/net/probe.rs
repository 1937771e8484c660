//! Checks for io_uring support at startup, because glommio calls `exit(1)` if it is missing.

use std::io;

/// Reason why io_uring cannot be used by this process.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum IoUringProbeError {
    /// Error: the `kernel.io_uring_disabled` sysctl or a seccomp filter denies io_uring to this process.
    #[error("io_uring is forbidden for this process")]
    #[diagnostic(
        code(io_uring_forbidden),
        help(
            "Set the sysctl kernel.io_uring_disabled=0, or allow io_uring_setup, io_uring_enter and io_uring_register \
             in the container's seccomp profile."
        )
    )]
    Forbidden,
    /// Error: io_uring setup returned `ENOSYS`. The kernel is too old or built without io_uring, or a container's
    /// seccomp profile hides it.
    #[error("io_uring is not available")]
    #[diagnostic(
        code(io_uring_unavailable),
        help(
            "Use Linux 5.19 or newer. In a container, use a seccomp profile that allows io_uring_setup, io_uring_enter \
             and io_uring_register."
        )
    )]
    Missing,
    /// Error: `RLIMIT_MEMLOCK` is too low to create an io_uring instance.
    #[error("the memlock limit is too low for io_uring rings")]
    #[diagnostic(
        code(io_uring_memlock),
        help("Raise the limit with `ulimit -l 65536`, or with `LimitMEMLOCK=64M` in the systemd unit.")
    )]
    Memlock,
    /// Error: the kernel lacks an io_uring operation that shards need.
    #[error("this kernel's io_uring does not support {operation}")]
    #[diagnostic(code(io_uring_too_old), help("Use Linux 5.19 or newer."))]
    Unsupported {
        /// Name of the io_uring operation that the kernel lacks.
        operation: &'static str,
    },
    /// Error: creating or probing an io_uring instance failed with an unexpected OS error.
    #[error("cannot set up io_uring: {0}")]
    #[diagnostic(code(io_uring_setup_failed))]
    Other(#[from] io::Error),
}

/// Creates a small ring and checks that it supports the operations that shards use.
///
/// # Errors
/// If io_uring is unavailable or too old.
pub fn probe_io_uring() -> Result<(), IoUringProbeError> {
    let classify = |error: io::Error| match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => IoUringProbeError::Forbidden,
        Some(libc::ENOSYS) => IoUringProbeError::Missing,
        Some(libc::ENOMEM) => IoUringProbeError::Memlock,
        _ => IoUringProbeError::Other(error),
    };
    let ring = io_uring::IoUring::new(8).map_err(classify)?;
    // A seccomp filter can deny each of the three system calls separately.
    ring.submit().map_err(classify)?;
    // io_uring has no feature flag for multishot polls, so test for resource tagging, which was added in the same
    // release (Linux 5.13).
    if !ring.params().is_feature_resource_tagging() {
        return Err(IoUringProbeError::Unsupported { operation: "multishot polls" });
    }
    let mut probe = io_uring::Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(classify)?;
    let needed = [
        (io_uring::opcode::Send::CODE, "send"),
        (io_uring::opcode::Accept::CODE, "accept"),
        (io_uring::opcode::PollAdd::CODE, "poll"),
        (io_uring::opcode::Timeout::CODE, "timeout"),
        (io_uring::opcode::AsyncCancel::CODE, "cancel"),
    ];
    match needed.into_iter().find(|(code, _)| !probe.is_supported(*code)) {
        Some((_, operation)) => Err(IoUringProbeError::Unsupported { operation }),
        None => Ok(()),
    }
}
