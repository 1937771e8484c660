//! Reloads the TLS files when their contents change, because Kubernetes and most ACME clients send no signal.
//!
//! The files are polled. inotify would miss a replaced symbolic link in a parent directory, which is how Kubernetes
//! updates a mounted secret.

use std::sync::mpsc;
use std::time::Duration;

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::ReloadableTlsConfig;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Handle to the thread that polls the TLS files. Dropping it stops the thread.
pub(crate) struct CertificateWatcher {
    _stop: mpsc::Sender<()>,
}

impl CertificateWatcher {
    /// Starts the thread, which first calls `init_thread` and holds its result.
    pub(crate) fn start<G>(
        certificates: ReloadableTlsConfig,
        init_thread: impl FnOnce() -> G + Send + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new().name("sc-certificates".to_owned()).spawn(move || {
            let _guard = init_thread();
            while stopped.recv_timeout(POLL_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                match certificates.reload_if_changed() {
                    Ok(false) => {}
                    Ok(true) => tracing::info!(target: "audit", "loaded the changed TLS files"),
                    Err(error) => {
                        tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot load the changed TLS files; the previous ones stay in effect");
                    }
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}
