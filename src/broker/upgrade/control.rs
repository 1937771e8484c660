//! The requests of the `upgrade` command, and the state that the admin socket shares with the main loop.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamcast_proto::{DiagnosticDisplayExt as _, json};

use super::binary::{Executable, is_trusted_user};
use super::error::UpgradeError;

/// Longest time over which connections may be closed.
const MAX_SPREAD: Duration = Duration::from_secs(60);

/// A request to `/v1/admin/upgrade`. The command is usually newer than the broker, so unknown members are ignored.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum UpgradeRequest {
    /// Checks `binary`, and answers before the broker stops to execute it. The caller chooses `id`.
    Start { id: String, binary: PathBuf, spread_ms: Option<u64> },
    /// Changes nothing.
    Status {},
}

/// The answer to an [`UpgradeRequest`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct UpgradeStatus {
    /// Id of the upgrade in progress.
    pub running: Option<String>,
    /// The most recent upgrade that passed its check and has ended.
    pub last: Option<UpgradeOutcome>,
}

/// The result of an upgrade that passed its check.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UpgradeOutcome {
    pub id: String,
    /// Version of the program that serves now.
    pub version: String,
    /// Connections that continue.
    pub resumed: usize,
    /// Connections that get a close frame.
    pub closed: usize,
    /// Connections that were ended without one.
    pub dropped: usize,
    /// Time during which publishers were not read.
    pub pause_ms: u64,
    /// The failure because of which the previous program still serves.
    pub error: Option<String>,
    /// Whether the node serves nothing, because it has not rejoined its replication group. Implies an error.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rejoining: bool,
}

/// An upgrade whose program is open.
pub(crate) struct AcceptedUpgrade {
    pub id: String,
    pub binary: Executable,
    pub spread_ms: Option<u64>,
}

#[derive(Default)]
struct UpgradeState {
    status: UpgradeStatus,
    unchecked: Option<(AcceptedUpgrade, mpsc::Sender<Result<(), UpgradeError>>)>,
    checked: Option<AcceptedUpgrade>,
}

/// Passes one upgrade at a time from the admin socket to the main loop.
pub(crate) struct UpgradeControl {
    state: Mutex<UpgradeState>,
    wake_main_loop: Box<dyn Fn() + Send + Sync>,
}

impl UpgradeControl {
    pub(crate) fn new(wake_main_loop: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), wake_main_loop: Box::new(wake_main_loop) })
    }

    fn state(&self) -> MutexGuard<'_, UpgradeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers an [`UpgradeRequest`] of the local user `uid`. Blocks during the check.
    ///
    /// # Errors
    /// Fails if the upgrade is refused. The broker is then unchanged.
    pub(crate) fn respond(&self, body: &[u8], uid: u32) -> Result<UpgradeStatus, UpgradeError> {
        let request: UpgradeRequest =
            json::deserialize(body).map_err(|error| UpgradeError::InvalidRequest(error.to_string()))?;
        if let UpgradeRequest::Start { id, binary, spread_ms } = request {
            let path = binary.display().to_string();
            let started = self.start(id, binary, spread_ms, uid);
            let (principal, error) = (format!("uid:{uid}"), started.as_ref().err().map(|it| it.coded().to_string()));
            tracing::info!(target: "audit", principal, operation = "upgrade", path, error, "admin operation");
            started?;
        }
        Ok(self.state().status.clone())
    }

    fn start(&self, id: String, binary: PathBuf, spread_ms: Option<u64>, uid: u32) -> Result<(), UpgradeError> {
        // The socket belongs to the data root's owner, who is another user if the broker runs as root.
        if !is_trusted_user(uid) {
            return Err(UpgradeError::Forbidden(uid));
        }
        if !binary.is_absolute() {
            return Err(UpgradeError::InvalidRequest("the binary's path must be absolute".to_owned()));
        }
        if spread_ms.is_some_and(|ms| Duration::from_millis(ms) > MAX_SPREAD) {
            return Err(UpgradeError::InvalidRequest(format!("the spread exceeds {} s", MAX_SPREAD.as_secs())));
        }
        let upgrade = AcceptedUpgrade { id, binary: Executable::open(binary)?, spread_ms };
        let (reply, checked) = mpsc::channel();
        let mut state = self.state();
        if state.status.running.is_some() {
            return Err(UpgradeError::Busy("another upgrade"));
        }
        state.status.running = Some(upgrade.id.clone());
        state.unchecked = Some((upgrade, reply));
        drop(state);
        (self.wake_main_loop)();
        let checked = checked.recv().unwrap_or_else(|_| Err(UpgradeError::Failed("the check did not run".to_owned())));
        checked.inspect_err(|_| self.state().status.running = None)
    }

    /// Starts the check of a requested upgrade, if there is one. `check_config` runs before and after the program's
    /// check, and `commit` last. The main thread calls this, so that the check has the process's CPU mask and priority.
    pub(crate) fn spawn_check(
        self: &Arc<Self>,
        check_config: impl Fn() -> Result<(), UpgradeError> + Send + 'static,
        commit: impl FnOnce() -> Result<(), UpgradeError> + Send + 'static,
    ) {
        let Some((upgrade, reply)) = self.state().unchecked.take() else { return };
        let control = Arc::clone(self);
        // If the thread cannot be spawned, the dropped sender fails the request.
        let _ = std::thread::Builder::new().name("upgrade-check".to_owned()).spawn(move || {
            let checked = check_config().and_then(|()| upgrade.binary.check()).and_then(|()| check_config());
            let checked = checked.and_then(|()| commit());
            control.state().checked = checked.is_ok().then_some(upgrade);
            let _ = reply.send(checked);
            (control.wake_main_loop)();
        });
    }

    /// Takes the upgrade that has passed its check, if any.
    pub(crate) fn take_checked(&self) -> Option<AcceptedUpgrade> {
        self.state().checked.take()
    }

    /// Records that this program continues the upgrade `id`.
    pub(crate) fn set_running(&self, id: String) {
        self.state().status.running = Some(id);
    }

    /// Records the end of the running upgrade.
    pub(crate) fn finish(&self, outcome: UpgradeOutcome) {
        self.state().status = UpgradeStatus { running: None, last: Some(outcome) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_and_relative_paths_are_refused() {
        let control = UpgradeControl::new(|| panic!("the request was accepted"));
        let (own, start) = (rustix::process::geteuid().as_raw(), br#"{"start":{"id":"a","binary":"/bin/sh"}}"#);
        assert!(matches!(control.respond(start, own + 1), Err(UpgradeError::Forbidden(_))));
        let relative = control.respond(br#"{"start":{"id":"a","binary":"sh"}}"#, own);
        assert!(matches!(relative, Err(UpgradeError::InvalidRequest(_))));
    }
}
