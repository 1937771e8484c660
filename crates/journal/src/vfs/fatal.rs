//! Faults after which SQLite must not continue: the process exits, or the data root is frozen.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

/// The watched data roots, oldest first.
static WATCHES: Mutex<Vec<Weak<WatchedRoot>>> = Mutex::new(Vec::new());

/// Whether any data root has been frozen. Keeps the lock off the commit path.
static HAS_FROZEN_ROOT: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
struct WatchedRoot {
    directory: PathBuf,
    fault: OnceLock<String>,
}

/// Reports the fatal storage faults of one data root, which would otherwise end the process.
///
/// The thread that detects a fault blocks forever, and so does every thread that syncs a WAL of the data root
/// afterwards. No further commit or checkpoint completes, so the files stay as a crash would leave them.
#[derive(Debug, Clone)]
pub struct StorageFaultWatch(Arc<WatchedRoot>);

impl StorageFaultWatch {
    /// Watches the databases in the existing directory `root` until the last clone is dropped.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        // SQLite resolves symbolic links in the names of its files.
        let directory = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        let watched = Arc::new(WatchedRoot { directory, fault: OnceLock::new() });
        let mut watches = watches();
        watches.retain(|watch| watch.strong_count() > 0);
        watches.push(Arc::downgrade(&watched));
        Self(watched)
    }

    /// Description of the first fault, if there was one.
    #[must_use]
    pub fn fault(&self) -> Option<&str> {
        self.0.fault.get().map(String::as_str)
    }
}

fn watches() -> MutexGuard<'static, Vec<Weak<WatchedRoot>>> {
    WATCHES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn watch_of(file: &str) -> Option<Arc<WatchedRoot>> {
    let directory = Path::new(file).parent()?;
    watches().iter().rev().filter_map(Weak::upgrade).find(|watched| watched.directory == directory)
}

/// Handles a fatal `fault` of the database file at the path `file`. Unless its data root is watched, logs the fault and
/// `advice` and exits with status 1. There is no clean shutdown, because its checkpoints would corrupt data.
pub(crate) fn abort(file: &str, fault: &str, advice: &str) -> ! {
    let Some(watched) = watch_of(file) else {
        tracing::error!("{fault}; {advice}");
        // SAFETY: `_exit` has no preconditions and does not return.
        unsafe { libc::_exit(1) }
    };
    watched.fault.get_or_init(|| fault.to_owned());
    HAS_FROZEN_ROOT.store(true, SeqCst);
    tracing::error!("{fault}");
    block_forever()
}

/// Never returns if the data root of the file at the path `file` has had a fatal fault.
pub(crate) fn block_if_frozen(file: impl FnOnce() -> String) {
    if HAS_FROZEN_ROOT.load(SeqCst) && watch_of(&file()).is_some_and(|watched| watched.fault.get().is_some()) {
        block_forever();
    }
}

fn block_forever() -> ! {
    loop {
        std::thread::park();
    }
}
