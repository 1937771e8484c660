//! Periodically re-checks the credentials of long-running requests.

use std::pin::pin;
use std::time::{Duration, Instant};

use streamcast_auth::AuthAction;
use streamcast_streams::{ErrorKind, RequestError};

use super::caller::AuthenticatedHttpCaller;

/// Interval between authorization checks of a long-running request.
pub(crate) const REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the checks of a read that waits for rows.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Re-checks that the caller of a long poll, event stream or slow upload is still authorized, as is done for
/// WebSockets.
pub(crate) struct CredentialRevalidator {
    caller: AuthenticatedHttpCaller,
    action: AuthAction,
    checked_at: Instant,
}

impl CredentialRevalidator {
    /// Starts the periodic credential re-check for a long-running request whose `caller` has just been authorized for
    /// `action`.
    pub(crate) fn new(caller: &AuthenticatedHttpCaller, action: AuthAction) -> Self {
        Self { caller: caller.clone(), action, checked_at: Instant::now() }
    }

    /// Returns true if the caller may still perform the action on `stream`. Checks at most once per second and returns
    /// true in between.
    pub(crate) fn is_still_allowed(&mut self, stream: &str) -> bool {
        let now = Instant::now();
        if now.saturating_duration_since(self.checked_at) < REVALIDATION_INTERVAL {
            return true;
        }
        self.checked_at = now;
        self.caller.renew_ticket();
        self.caller.still_allows(self.action, stream)
    }

    /// Re-checks authorization. Call this before returning rows after a wait, and before acting on a body that may have
    /// arrived slowly.
    ///
    /// # Errors
    /// 401 if the caller has lost access.
    pub(crate) fn check(&mut self, stream: &str) -> Result<(), RequestError> {
        if self.is_still_allowed(stream) {
            return Ok(());
        }
        let message = "the request's credentials have expired or no longer grant access";
        Err(RequestError::new(ErrorKind::Unauthenticated, "authentication_required", message))
    }

    /// Waits for `read`, unless the caller loses access meanwhile. Checks again before it returns the result.
    pub(crate) async fn guard<T>(
        &mut self,
        stream: &str,
        read: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let mut read = pin!(read);
        loop {
            let result = match self.caller.is_revocable() {
                true => tokio::time::timeout(IDLE_CHECK_INTERVAL, &mut read).await.ok(),
                false => Some((&mut read).await),
            };
            self.check(stream)?;
            if let Some(result) = result {
                return result;
            }
        }
    }
}
