//! The authenticated caller of an HTTP request, and authorization checks on it.

use std::convert::Infallible;
use std::net::IpAddr;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};
use streamcast_auth::{
    AccessEvent, AuthAction, AuthOutcome, AuthRejection, AuthRequestHead, AuthResource, Authenticator,
    EventStreamTicket, GrantSet, Principal, QuotaAccount, ResourcePattern, WebSocketAuthorization,
};
use streamcast_streams::StreamService;

use super::operator::OperatorRequestMarker;
use crate::http::batches::is_event_stream_request;
use crate::http::connection::upgrade::is_websocket_upgrade;
use crate::http::response::{authentication_required, error_envelope, error_envelope_with_message, forbidden};
use crate::http::settings::HttpSettings;

/// The authenticated principal behind an HTTP request, available to handlers as an extractor. Authentication runs
/// before routing, so invalid credentials have already been answered with 401.
#[derive(Debug, Clone)]
pub(crate) struct AuthenticatedHttpCaller {
    principal: Principal,
    /// See [`OperatorRequestMarker`].
    is_operator: bool,
    /// The authenticator that admitted the caller, for re-checking its credentials later.
    authenticator: Option<Authenticator>,
    /// The ticket with which the caller requested an event stream.
    ticket: Option<EventStreamTicket>,
    /// Client address, for the audit log and for quotas.
    peer: Option<IpAddr>,
}

/// Request extension that holds the IP address of the connection's peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerAddress(pub IpAddr);

/// Extracts the parts of a request that authentication needs.
pub(crate) fn request_head<B>(request: &Request<B>) -> AuthRequestHead<'_> {
    let peer = request.extensions().get::<PeerAddress>().map(|peer| peer.0);
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let fields = request.headers().iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    let head = AuthRequestHead::new(request.method().as_str(), target.as_bytes(), fields, peer);
    let for_websocket = is_websocket_upgrade(request);
    let for_event_stream = !for_websocket && is_event_stream_request(request);
    let is_operator = request.extensions().get::<OperatorRequestMarker>().is_some();
    AuthRequestHead { for_websocket, for_event_stream, is_operator, ..head }
}

impl AuthenticatedHttpCaller {
    /// Authenticates a request, or returns the response that rejects it.
    pub(crate) async fn authenticate<B>(settings: &HttpSettings, request: &Request<B>) -> Result<Self, Response<Body>> {
        let (authenticator, head) = (&settings.authenticator, request_head(request));
        let peer = authenticator.client_address(&head);
        match authenticator.authenticate(&head).await {
            AuthOutcome::Principal(principal) => {
                let ticket = EventStreamTicket::of(&head).filter(|_| authenticator.has_policy());
                Ok(Self {
                    principal,
                    is_operator: head.is_operator,
                    authenticator: Some(authenticator.clone()),
                    ticket,
                    peer,
                })
            }
            AuthOutcome::Anonymous => {
                let Some(authorization) = &settings.host.authorization else { return Err(authentication_required()) };
                let principal = authorization.authenticate(request).await.ok_or_else(authentication_required)?;
                Ok(Self {
                    principal,
                    is_operator: false,
                    authenticator: Some(authenticator.clone()),
                    ticket: None,
                    peer,
                })
            }
            AuthOutcome::Refused(rejection) => Err(rejection_response(rejection)),
        }
    }

    /// Returns the identity of an unauthenticated HTTP client, which has no name and no permissions.
    pub(crate) fn unauthenticated() -> Self {
        Self {
            principal: Principal::new("", GrantSet::default(), None),
            is_operator: false,
            authenticator: None,
            ticket: None,
            peer: None,
        }
    }

    /// Returns the identity of the user `name` on an admin socket, who has every permission.
    pub(crate) fn operator(name: &str) -> Self {
        Self { principal: Principal::new(name, GrantSet::all(), None), ..Self::unauthenticated() }
    }

    /// Returns a caller with the given name and grants, without authenticating a request.
    #[cfg(test)]
    pub(crate) fn for_test(name: &str, grants: GrantSet) -> Self {
        Self {
            principal: Principal::new(name, grants, None),
            is_operator: false,
            authenticator: None,
            ticket: None,
            peer: None,
        }
    }

    /// The caller's principal, with its grants.
    #[must_use]
    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Name of the caller's principal. The control API scopes idempotency keys by this name.
    #[must_use]
    pub(crate) fn name(&self) -> &str {
        self.principal.name()
    }

    /// Name of the caller's principal, or `None` if the broker has no policy.
    #[must_use]
    pub(crate) fn policy_principal(&self) -> Option<&str> {
        self.authenticator.as_ref().filter(|authenticator| authenticator.has_policy()).map(|_| self.name())
    }

    /// Address of the client, after trusted proxies.
    #[must_use]
    pub(crate) fn client_address(&self) -> Option<IpAddr> {
        self.peer
    }

    /// The caller's quota account, or `None` if no quota applies.
    #[must_use]
    pub(crate) fn quota_account(&self) -> Option<QuotaAccount> {
        self.authenticator.as_ref()?.quota_account(&self.principal, self.peer)
    }

    /// The name and account of the principal that owns the streams that the caller creates; `None` without a policy.
    #[must_use]
    pub(crate) fn stream_owner(&self) -> Option<(&str, QuotaAccount)> {
        Some((self.policy_principal()?, self.authenticator.as_ref()?.quota_account(&self.principal, None)?))
    }

    /// Returns true if the caller may manage streams without credentials: the broker has no policy and listens on
    /// loopback, and the request comes directly from the broker's own user or root.
    #[must_use]
    pub(crate) fn is_local_admin(&self, service: &StreamService) -> bool {
        self.is_operator && self.policy_principal().is_none() && service.allows_local_admin()
    }

    /// Explains a 403 if the broker has no policy, where there is no grant to ask for.
    #[must_use]
    pub(crate) fn denial_reason(&self) -> Option<&'static str> {
        let has_policy = self.authenticator.as_ref().is_none_or(Authenticator::has_policy);
        (!has_policy).then_some(
            "without a policy, only the broker's own user or root may manage it, \
             directly and on a broker that listens on loopback",
        )
    }

    fn forbidden(&self) -> Response<Body> {
        match self.denial_reason() {
            Some(reason) => error_envelope_with_message(StatusCode::FORBIDDEN, "forbidden", reason),
            None => forbidden(),
        }
    }

    /// Returns true if the caller's grants allow `action` on `resource`.
    #[must_use]
    pub(crate) fn allows(&self, action: AuthAction, resource: AuthResource<'_>) -> bool {
        self.principal.allows(action, resource)
    }

    /// Whether the caller's access can end during a request.
    pub(crate) fn is_revocable(&self) -> bool {
        self.authenticator.as_ref().is_some_and(|authenticator| authenticator.has_policy())
    }

    /// Re-checks an action that was allowed when the request started, in case the credentials have expired or the
    /// policy has changed.
    #[must_use]
    pub(crate) fn still_allows(&self, action: AuthAction, stream: &str) -> bool {
        let Some(authenticator) = self.authenticator.as_ref().filter(|authenticator| authenticator.has_policy()) else {
            return true;
        };
        authenticator
            .revalidate(&WebSocketAuthorization {
                principal: self.principal.clone(),
                action,
                stream: Some(stream.to_owned()),
            })
            .is_some()
    }

    /// If the caller opened an event stream with a ticket, keeps that ticket valid for reconnects.
    pub(crate) fn renew_ticket(&self) {
        if let Some((authenticator, ticket)) = self.authenticator.as_ref().zip(self.ticket) {
            authenticator.renew_ticket(ticket, &self.principal);
        }
    }

    /// Records in the audit log that a query of this caller was allowed to read `stream`, or was refused.
    pub(crate) fn log_query(&self, stream: &str, is_allowed: bool) {
        if let Some(authenticator) = self.authenticator.as_ref().filter(|authenticator| authenticator.has_policy()) {
            authenticator.log_access(&AccessEvent {
                principal: Some(&self.principal),
                presented: None,
                peer: self.peer,
                operation: "query",
                resource: stream,
                status: if is_allowed { 200 } else { 403 },
            });
        }
    }

    /// Requires a grant of `action` on all present and future streams, for responses that cover every stream.
    ///
    /// # Errors
    /// The 403 response, or 401 for an anonymous caller.
    pub(crate) fn require_all(&self, action: AuthAction) -> Result<(), Response<Body>> {
        match self.principal.grants().patterns(action).contains(&ResourcePattern::Everything) {
            true => Ok(()),
            false if self.principal.is_anonymous() => Err(authentication_required()),
            false => Err(self.forbidden()),
        }
    }

    /// Requires a grant of `action` on at least one stream.
    ///
    /// # Errors
    /// The 403 response, or 401 for an anonymous caller.
    pub(crate) fn require_any(&self, action: AuthAction) -> Result<(), Response<Body>> {
        if self.principal.may_allow(action) { Ok(()) } else { self.require_all(action) }
    }

    /// Requires a grant of `action` on `resource`.
    ///
    /// # Errors
    /// The 403 response, or 401 for an anonymous caller.
    pub(crate) fn require(&self, action: AuthAction, resource: AuthResource<'_>) -> Result<(), Response<Body>> {
        match self.allows(action, resource) {
            true => Ok(()),
            // Respond with 401 rather than 403, because an anonymous caller might succeed with credentials.
            false if self.principal.is_anonymous() => Err(authentication_required()),
            false => Err(self.forbidden()),
        }
    }
}

fn rejection_response(rejection: AuthRejection) -> Response<Body> {
    match rejection {
        AuthRejection::Credentials => authentication_required(),
        AuthRejection::Origin => {
            let reason = "the Origin header matches neither the Host header nor an allowed origin; list it with \
                 --allow-origin or in the policy, and let a proxy forward Host";
            error_envelope_with_message(StatusCode::FORBIDDEN, "forbidden", reason)
        }
        AuthRejection::Host => {
            let reason = "without a policy, the Host header must be local or belong to an origin of --allow-origin";
            error_envelope_with_message(StatusCode::FORBIDDEN, "forbidden", reason)
        }
        AuthRejection::TooManyFailures => error_envelope(StatusCode::TOO_MANY_REQUESTS, "too_many_failures"),
        AuthRejection::Busy => error_envelope(StatusCode::SERVICE_UNAVAILABLE, "broker_unavailable"),
    }
}

impl<S: Sync> FromRequestParts<S> for AuthenticatedHttpCaller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        // Fail closed: a request that somehow skipped authentication has no grants.
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_else(Self::unauthenticated))
    }
}
