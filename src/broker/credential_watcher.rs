//! Reloads the policy, the keys and the TLS files when their contents change, so that a revocation or a renewal needs no
//! signal.
//!
//! The files are polled. inotify would miss a replaced symbolic link in a parent directory, which is how Kubernetes
//! updates a mounted secret.

use std::sync::mpsc;
use std::time::Duration;

use miette::Diagnostic;
use streamcast_auth::Authenticator;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::ReloadableTlsConfig;

const POLICY_POLL_INTERVAL: Duration = Duration::from_secs(1);
const TLS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Handle to the threads that poll the files. Dropping it stops them.
///
/// The policy and the TLS files have a thread each, so that a hung certificate directory cannot delay a revocation.
#[derive(Default)]
pub(crate) struct CredentialWatcher {
    stop: Vec<mpsc::Sender<()>>,
}

impl CredentialWatcher {
    /// Starts watching the policy and key files. The thread first calls `init_thread` and holds its result.
    pub(crate) fn watch_policy<G>(
        &mut self,
        authenticator: Authenticator,
        init_thread: impl FnOnce() -> G + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn("sc-policy", POLICY_POLL_INTERVAL, init_thread, move || {
            log_reload("policy or key files", authenticator.reload_if_changed());
        })
    }

    /// The same for the TLS files.
    pub(crate) fn watch_certificates<G>(
        &mut self,
        certificates: ReloadableTlsConfig,
        init_thread: impl FnOnce() -> G + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn("sc-certificates", TLS_POLL_INTERVAL, init_thread, move || {
            log_reload("TLS files", certificates.reload_if_changed());
        })
    }

    fn spawn<G>(
        &mut self,
        name: &str,
        interval: Duration,
        init_thread: impl FnOnce() -> G + Send + 'static,
        poll: impl Fn() + Send + 'static,
    ) -> std::io::Result<()> {
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _guard = init_thread();
            while stopped.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
                poll();
            }
        })?;
        self.stop.push(stop);
        Ok(())
    }
}

fn log_reload(files: &str, has_changed: Result<bool, impl Diagnostic>) {
    match has_changed {
        Ok(false) => {}
        Ok(true) => tracing::info!(target: "audit", "loaded the changed {files}"),
        Err(error) => {
            tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot load the changed {files}; the previous ones stay in effect");
        }
    }
}
