//! The signals between requests and the task of a view.

use std::sync::Arc;

use streamcast_proto::RowBatch;
use tokio::sync::{Notify, watch};

/// The signals of one served view.
#[derive(Debug, Default)]
pub struct ViewSignals {
    /// Counts the changes of the view's definition, after each of which its task starts again.
    pub restarts: watch::Sender<u64>,
    /// The rows of the open windows. The task updates them only while there are receivers.
    pub forming: watch::Sender<Option<Arc<RowBatch>>>,
    /// Notified when `forming` gets a receiver.
    pub forming_wanted: Notify,
}

impl ViewSignals {
    /// Makes the task start again. `announce` runs atomically with that, so that the task cannot overwrite its effect.
    pub(crate) fn restart(&self, announce: impl FnOnce()) {
        self.restarts.send_modify(|count| {
            announce();
            *count += 1;
        });
    }

    /// Returns a receiver whose first change is the current rows of the open windows.
    #[must_use]
    pub fn watch_forming(&self) -> watch::Receiver<Option<Arc<RowBatch>>> {
        let mut receiver = self.forming.subscribe();
        if receiver.borrow().is_some() {
            receiver.mark_changed();
        }
        self.forming_wanted.notify_one();
        receiver
    }
}
