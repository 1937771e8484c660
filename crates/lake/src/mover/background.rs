//! The threads of background work: on the background cores, and behind everything that somebody waits for.

use std::io;
use std::time::Duration;

use streamcast_sys::cores::{Distance, pin_to, stand_back};
use streamcast_sys::manner::keep_core;
use tokio::runtime::{Builder, Runtime};

/// Threads for work that blocks: sealing, merging, files.
const MAX_BLOCKING_THREADS: usize = 8;

/// Those that are there from the start: such work may wait for other such work, and that for a third.
const FIRST_BLOCKING_THREADS: usize = 3;

/// Starts the runtime on `cores`, anywhere if empty; `shared` says whether rows on their way need one of them, too.
///
/// None of its threads ends. Where the system gives no further one, work waits for those that are there; without any, tokio would
/// panic in whoever asks: the registry, or the stop.
///
/// # Errors
/// When its threads cannot start.
pub(super) fn start(cores: &[usize], shared: bool) -> io::Result<Runtime> {
    let cores = cores.to_vec();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_keep_alive(Duration::MAX)
        .thread_name("sc-lake")
        .on_thread_start(move || settle(&cores, shared))
        .enable_all()
        .build()?;
    // Each keeps its thread until all have one.
    let (_holding, held) = crossbeam_channel::bounded::<()>(0);
    for held in std::iter::repeat_n(held, FIRST_BLOCKING_THREADS) {
        runtime.spawn_blocking(move || held.recv());
    }
    Ok(runtime)
}

fn settle(cores: &[usize], shared: bool) {
    pin_to(cores);
    stand_back(Distance::Near);
    if !shared {
        keep_core();
    }
}
