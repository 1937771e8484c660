//! Whether the broker takes work: starting, ready, or draining.

use tokio::sync::watch;

/// Where the broker is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// Streams are being opened.
    Starting,
    /// Connections are served.
    Ready,
    /// No new work is taken; what there is, is finished.
    Draining,
}

impl Readiness {
    /// The word in answers.
    pub fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining => "draining",
        }
    }
}

/// The readiness, told by the broker and read by requests.
pub struct Health(watch::Sender<Readiness>);

impl Default for Health {
    fn default() -> Self {
        Self(watch::channel(Readiness::Starting).0)
    }
}

impl Health {
    /// What was told last; starting before that.
    pub fn readiness(&self) -> Readiness {
        *self.0.borrow()
    }

    /// Tells it.
    pub fn set(&self, readiness: Readiness) {
        self.0.send_replace(readiness);
    }

    /// Ends when the broker is draining.
    pub async fn draining(&self) {
        let mut told = self.0.subscribe();
        // The sender is here, so it does not fail.
        let _ = told.wait_for(|readiness| *readiness == Readiness::Draining).await;
    }
}
