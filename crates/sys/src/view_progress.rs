//! The progress of a view, as its task reports it to operators.

use std::sync::atomic::Ordering::Acquire;
use std::sync::{Arc, Mutex, PoisonError};

use crate::stream_state::SharedStreamState;

/// The current activity of a view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ViewActivity {
    /// The view is loading its state, or waits for a source that is out of service.
    #[default]
    Starting,
    /// The view is reading stored rows, and has not reached the end of its sources yet.
    Backfilling,
    /// The view follows its sources.
    Running,
    /// Late rows or an erasure have changed results, which the view has yet to replace.
    Revising,
    /// The view is paused.
    Paused,
    /// The view has stopped because of an error.
    Failed,
}

impl ViewActivity {
    /// The name under which the APIs report the activity.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Backfilling => "backfilling",
            Self::Running => "running",
            Self::Revising => "revising",
            Self::Paused => "paused",
            Self::Failed => "failed",
        }
    }
}

/// The state of a view at one moment.
#[derive(Clone, Default)]
pub struct ViewStatus {
    /// The view's current state, such as backfilling or paused.
    pub activity: ViewActivity,
    /// The cause of a failure or of the last retry. It may quote a source row.
    pub error: Option<String>,
    /// Each source, and the offset below which the view has processed it. Empty until the view has started.
    pub sources: Vec<(Arc<SharedStreamState>, i64)>,
    /// Number of rows that arrived after their window had closed.
    pub late_rows: u64,
    /// Number of those rows that were ignored, because the other rows of their window had expired.
    pub ignored_rows: u64,
    /// Whether a window has rows and has not closed yet.
    pub has_open_windows: bool,
    /// Size of the state in memory, in bytes.
    pub state_bytes: u64,
}

impl ViewStatus {
    /// Number of source offsets that the view has not processed.
    #[must_use]
    pub fn lag_rows(&self) -> u64 {
        self.sources.iter().map(|(source, position)| (source.end_offset.load(Acquire) - position).max(0) as u64).sum()
    }
}

/// The latest [`ViewStatus`] of a stream. Shards never access it.
#[derive(Default)]
pub struct ViewProgress(Mutex<Option<ViewStatus>>);

impl ViewProgress {
    /// Returns `None` unless this process runs the stream as a view.
    #[must_use]
    pub fn get(&self) -> Option<ViewStatus> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the status, which is the default before the first change.
    pub fn update(&self, change: impl FnOnce(&mut ViewStatus)) {
        change(self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_default());
    }
}
