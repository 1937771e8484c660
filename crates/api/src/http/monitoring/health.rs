//! Readiness of the broker, as reported by `/readyz`.

use tokio::sync::watch;

/// Lifecycle phase of the broker: starting, ready or draining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerReadiness {
    /// The broker is not ready yet, because it is still opening its streams.
    Starting,
    /// The broker accepts and serves connections.
    Ready,
    /// The broker is shutting down: it finishes current work and accepts no more.
    Draining,
}

impl BrokerReadiness {
    /// The value of `status` in the `/readyz` response.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining => "draining",
        }
    }
}

/// The current readiness, set by the broker and read by request handlers.
pub(crate) struct BrokerReadinessChannel(watch::Sender<BrokerReadiness>);

impl Default for BrokerReadinessChannel {
    fn default() -> Self {
        Self(watch::channel(BrokerReadiness::Starting).0)
    }
}

impl BrokerReadinessChannel {
    /// Returns the current readiness, initially `Starting`.
    pub(crate) fn readiness(&self) -> BrokerReadiness {
        *self.0.borrow()
    }

    /// Updates the readiness and wakes tasks waiting for it.
    pub(crate) fn set(&self, readiness: BrokerReadiness) {
        self.0.send_replace(readiness);
    }

    /// Resolves once the broker is draining.
    pub(crate) fn draining(&self) -> impl Future<Output = ()> + use<> {
        let mut receiver = self.0.subscribe();
        async move {
            // Waiting fails only after the server has stopped.
            let _ = receiver.wait_for(|readiness| *readiness == BrokerReadiness::Draining).await;
        }
    }
}
