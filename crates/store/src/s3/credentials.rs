//! Refreshes the credentials of a role in the background.
//!
//! `object_store`'s providers fetch new credentials five minutes before the old ones expire. They do so within a request,
//! which all others wait for, and which fails with the fetch although the old credentials are still valid.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use tokio::time::{Instant, timeout_at};

/// Minimum time between two checks of the source. A check sends no request unless the credentials expire soon.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// After a pause of this length between requests the credentials may have expired, so requests wait for the check.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Maximum time for which they wait, before they try the old credentials.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Returns the latest credentials of a source at once, while a task asks the source for newer ones.
#[derive(Debug)]
pub(super) struct BackgroundCredentials {
    source: AwsCredentialProvider,
    state: Arc<Mutex<RefreshState>>,
    /// Held by the task that checks the source.
    checking: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct RefreshState {
    latest: Option<Arc<AwsCredential>>,
    used_at: Instant,
    next_check: Instant,
    /// Time until which requests wait for the running check.
    wait_until: Instant,
    is_failing: bool,
}

fn lock(state: &Mutex<RefreshState>) -> MutexGuard<'_, RefreshState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BackgroundCredentials {
    pub(super) fn new(source: AwsCredentialProvider) -> Self {
        let now = Instant::now();
        let state = RefreshState { latest: None, used_at: now, next_check: now, wait_until: now, is_failing: false };
        Self { source, state: Arc::new(Mutex::new(state)), checking: Arc::default() }
    }

    /// Starts a check if one is due. Returns the time until which the caller should wait for it, if any.
    fn start_check(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let was_idle = now >= state.used_at + IDLE_AFTER;
        state.used_at = now;
        if state.latest.is_some()
            && now >= state.next_check
            && let Ok(guard) = Arc::clone(&self.checking).try_lock_owned()
        {
            state.wait_until = if was_idle { now + MAX_WAIT } else { now };
            let check = check_source(Arc::clone(&self.source), Arc::clone(&self.state));
            tokio::spawn(async move {
                check.await;
                drop(guard);
            });
        }
        (now < state.wait_until).then_some(state.wait_until)
    }
}

async fn check_source(source: AwsCredentialProvider, state: Arc<Mutex<RefreshState>>) {
    let outcome = source.get_credential().await;
    let mut state = lock(&state);
    if let Err(error) = &outcome
        && !state.is_failing
    {
        tracing::warn!(%error, "cannot refresh the S3 credentials; using the previous ones");
    }
    state.is_failing = outcome.is_err();
    state.wait_until = Instant::now();
    state.next_check = Instant::now() + CHECK_INTERVAL;
    if let Ok(credential) = outcome {
        state.latest = Some(credential);
    }
}

impl CredentialProvider for BackgroundCredentials {
    type Credential = AwsCredential;

    fn get_credential<'s: 'f, 'f>(&'s self) -> BoxFuture<'f, object_store::Result<Arc<AwsCredential>>> {
        Box::pin(async move {
            if let Some(deadline) = self.start_check() {
                drop(timeout_at(deadline, self.checking.lock()).await);
            }
            let latest = lock(&self.state).latest.clone();
            if let Some(latest) = latest {
                return Ok(latest);
            }
            let first = self.source.get_credential().await?;
            Ok(Arc::clone(lock(&self.state).latest.get_or_insert(first)))
        })
    }
}
