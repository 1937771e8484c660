//! The tokio runtime for maintenance, pinned to the background cores at reduced priority.

use std::io;
use std::time::Duration;

use streamcast_sys::{BackgroundNiceLevel, enable_throttle, lower_thread_priority, try_pin_current_thread};
use tokio::runtime::{Builder, Runtime};

/// Size limit of the blocking pool, which runs seals, compactions and file I/O. A stream whose directory hangs occupies
/// up to one thread per task.
const MAX_BLOCKING_THREADS: usize = 16;

/// Blocking threads started up front. Blocking tasks can wait on each other up to three levels deep.
const PRESTARTED_BLOCKING_THREADS: usize = 3;

/// Starts the runtime on `cores` (unpinned if empty). `shares_cores` is true if a shard or the writer also uses one of
/// them.
///
/// Blocking threads never exit. If the OS refuses a new thread, tasks queue for the existing ones; with an empty pool
/// tokio would panic in the caller.
///
/// # Errors
/// Fails if the runtime cannot be built.
pub(crate) fn start_runtime(cores: &[usize], shares_cores: bool) -> io::Result<Runtime> {
    let cores = cores.to_vec();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_keep_alive(Duration::MAX)
        .thread_name("sc-lake")
        .on_thread_start(move || configure_thread(&cores, shares_cores))
        .enable_all()
        .build()?;
    // Prestart the blocking pool: each dummy task blocks until this function returns, which forces tokio to start one
    // thread per task.
    let (_holding, held) = crossbeam_channel::bounded::<()>(0);
    for held in std::iter::repeat_n(held, PRESTARTED_BLOCKING_THREADS) {
        runtime.spawn_blocking(move || held.recv());
    }
    Ok(runtime)
}

fn configure_thread(cores: &[usize], shares_cores: bool) {
    try_pin_current_thread(cores);
    lower_thread_priority(BackgroundNiceLevel::Maintenance);
    if shares_cores {
        enable_throttle();
    }
}
