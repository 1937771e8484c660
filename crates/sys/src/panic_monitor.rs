//! Notices the panics of threads and tasks that are never joined.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Records the first panic among essential threads and tasks that are never joined. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct PanicMonitor(Arc<OnceLock<&'static str>>);

impl PanicMonitor {
    /// Returns a guard that the thread or task named `component` must hold while it runs. If it panics, dropping the
    /// guard records the panic in this monitor.
    pub fn guard(&self, component: &'static str) -> PanicGuard {
        PanicGuard { panic_monitor: self.clone(), component }
    }

    /// Returns the name of the first component that panicked.
    #[must_use]
    pub fn panicked_component(&self) -> Option<&'static str> {
        self.0.get().copied()
    }

    /// Test helper that blocks until a component has panicked and returns its name.
    #[doc(hidden)]
    pub fn wait_for_panic(&self) -> &'static str {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(component) = self.panicked_component() {
                return component;
            }
            assert!(Instant::now() < until, "no panic was reported");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Reports to its [`PanicMonitor`] if it is dropped during a panic. A normal exit or an aborted task is not reported.
#[derive(Debug)]
#[must_use = "a panic is reported only while the guard is held"]
pub struct PanicGuard {
    panic_monitor: PanicMonitor,
    component: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Record only the first component that panicked, since later panics may be consequences of it.
            let _ = self.panic_monitor.0.set(self.component);
        }
    }
}
