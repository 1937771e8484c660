//! Ends a request that a relay forwards when its client loses access under the relay's policy, and keeps the
//! ticket of a forwarded event stream valid.

use streamcast_auth::AuthAction;

use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::auth::revalidation::REVALIDATION_INTERVAL;

/// The access on which a forwarded request depends. The upstream server knows nothing of the relay's policy.
#[derive(Clone)]
pub(super) struct EdgeAuthorization {
    pub(super) caller: AuthenticatedHttpCaller,
    pub(super) actions: &'static [AuthAction],
    /// `None` if the actions are needed on all streams.
    pub(super) stream: Option<String>,
}

impl EdgeAuthorization {
    /// Resolves once the caller's credentials have expired or no longer grant the actions.
    pub(super) async fn revoked(self) {
        if self.caller.policy_principal().is_none() {
            return std::future::pending().await;
        }
        loop {
            self.caller.renew_ticket();
            tokio::time::sleep(REVALIDATION_INTERVAL).await;
            // Of the patterns that name real streams, only `*` matches the empty name.
            let stream = self.stream.as_deref().unwrap_or_default();
            if !self.actions.iter().all(|action| self.caller.still_allows(*action, stream)) {
                return;
            }
        }
    }
}
