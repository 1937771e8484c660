//! CPU affinity, timer slack and file descriptor limits for the generator and its child processes.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Pins the calling thread, and any thread or process it starts later, to `cores`.
///
/// # Errors
///
/// Fails if none of the cores exists or is allowed for this process.
pub(crate) fn pin(cores: &[usize]) -> io::Result<()> {
    // SAFETY: an all-zero cpu_set_t is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &core in cores.iter().filter(|&&core| core < libc::CPU_SETSIZE as usize) {
        // SAFETY: `core` is below CPU_SETSIZE, checked above.
        unsafe { libc::CPU_SET(core, &mut set) };
    }
    // SAFETY: the set is a valid cpu_set_t of the size given; 0 means the calling thread.
    let failed = unsafe { libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set) } != 0;
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Configures `command` so that the child is pinned to `cores` and receives SIGTERM when the spawning thread exits.
pub(crate) fn pin_child(command: &mut Command, cores: &[usize]) {
    let cores = cores.to_vec();
    let begin = move || {
        // SAFETY: PR_SET_PDEATHSIG takes one integer and touches no memory.
        if unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM as libc::c_ulong) } != 0 {
            return Err(io::Error::last_os_error());
        }
        pin(&cores)
    };
    // SAFETY: the closure runs between fork and exec and only makes system calls; it neither locks nor allocates.
    unsafe { command.pre_exec(begin) };
}

/// Sets this thread's timer slack to 1 ns; the default lets timers fire up to 50 µs late.
pub(crate) fn disable_timer_slack() {
    // SAFETY: PR_SET_TIMERSLACK takes one integer and touches no memory.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong) };
}

/// Raises the soft `RLIMIT_NOFILE` limit to the hard limit.
pub(crate) fn raise_open_files() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid `rlimit` for `getrlimit` to write and `setrlimit` to read.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}
