//! Principals: authenticated identities with their grants.

use std::sync::Arc;
use std::time::SystemTime;

use super::action::{AuthAction, AuthResource};
use crate::policy::grants::GrantSet;

/// Name of the principal for requests without credentials, if the policy allows them.
pub const ANONYMOUS_PRINCIPAL: &str = "anonymous";

/// An authenticated identity and its grants. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal(Arc<PrincipalInner>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct PrincipalInner {
    name: String,
    grants: GrantSet,
    expires: Option<SystemTime>,
    method: AuthMethod,
    rule: Option<AccessRule>,
    authorization: Option<AuthorizationHeader>,
}

/// The value of an `Authorization` header, which is never printed.
#[derive(Clone, PartialEq, Eq)]
struct AuthorizationHeader(Arc<[u8]>);

impl std::fmt::Debug for AuthorizationHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorizationHeader")
    }
}

/// Size of a kept `Authorization` header that counts as one further ticket.
const AUTHORIZATION_BYTES_PER_TICKET: usize = 2 << 10;

type AccessCheck = dyn Fn(AuthAction, AuthResource<'_>) -> bool + Send + Sync;

/// A function that takes the place of a principal's grants. Rules are compared by identity.
#[derive(Clone)]
struct AccessRule(Arc<AccessCheck>);

impl std::fmt::Debug for AccessRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AccessRule")
    }
}

impl PartialEq for AccessRule {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for AccessRule {}

/// The credential with which a principal authenticated, kept for revalidation after a policy reload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthMethod {
    /// The client presented no credential: it has anonymous access, or no access policy is configured.
    Unauthenticated,
    /// The client authenticated with a password that matched this Argon2 hash.
    Password(Arc<str>),
    /// The client authenticated with the API key that has this id.
    ApiKey(String),
    /// The client authenticated with a JSON Web Token.
    Token {
        /// The token's `iss` claim.
        issuer: String,
        /// Configured audiences that the token's `aud` claim contained.
        audiences: Vec<String>,
        /// `(claim, value)` pairs of the roles that the token matched.
        roles: Vec<(String, String)>,
        /// SHA-256 hash of the public key that verified the token.
        signing_key: [u8; 32],
    },
}

impl Principal {
    /// Creates a principal with `grants`, valid until `expires` if given.
    #[must_use]
    pub fn new(name: impl Into<String>, grants: GrantSet, expires: Option<SystemTime>) -> Self {
        Self(Arc::new(PrincipalInner {
            name: name.into(),
            grants,
            expires,
            method: AuthMethod::Unauthenticated,
            rule: None,
            authorization: None,
        }))
    }

    /// Creates a principal whose access `rule` decides. Its [grants](Self::grants) list the actions that the rule allows
    /// on [`AuthResource::Collection`], which count as granted for operations that cover all streams.
    #[must_use]
    pub fn with_rule(
        name: impl Into<String>,
        rule: impl Fn(AuthAction, AuthResource<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        let actions = AuthAction::ALL.into_iter().filter(|action| rule(*action, AuthResource::Collection));
        let mut principal = Self::new(name, GrantSet::for_actions(&actions.collect::<Vec<_>>()), None);
        Arc::make_mut(&mut principal.0).rule = Some(AccessRule(Arc::new(rule)));
        principal
    }

    /// Returns false if the principal is known to be allowed `action` on no resource.
    #[must_use]
    pub fn may_allow(&self, action: AuthAction) -> bool {
        self.0.rule.is_some() || !self.0.grants.patterns(action).is_empty()
    }

    /// Keeps the `Authorization` header that the principal presented, so that a relay can send it upstream in place of a
    /// ticket.
    #[must_use]
    pub fn with_authorization(mut self, header: Option<&[u8]>) -> Self {
        if let Some(header) = header {
            Arc::make_mut(&mut self.0).authorization = Some(AuthorizationHeader(header.into()));
        }
        self
    }

    /// Returns the header that [`Self::with_authorization`] has kept.
    #[must_use]
    pub fn authorization(&self) -> Option<&[u8]> {
        self.0.authorization.as_ref().map(|header| &*header.0)
    }

    /// Returns the number of tickets that one for this principal counts as, which bounds the memory of kept headers.
    pub(crate) fn ticket_weight(&self) -> usize {
        1 + self.authorization().map_or(0, <[u8]>::len) / AUTHORIZATION_BYTES_PER_TICKET
    }

    /// Sets the method with which the principal authenticated.
    #[must_use]
    pub(crate) fn with_method(mut self, method: AuthMethod) -> Self {
        Arc::make_mut(&mut self.0).method = method;
        self
    }

    /// Returns the method with which the principal authenticated.
    #[must_use]
    pub(crate) fn method(&self) -> &AuthMethod {
        &self.0.method
    }

    /// Returns whether this is the policy's anonymous principal, whose denied requests might succeed with credentials.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.0.method == AuthMethod::Unauthenticated && self.0.name == ANONYMOUS_PRINCIPAL
    }

    /// Returns the principal used when no policy is configured: data and statistics access to all streams, but no
    /// control access.
    #[must_use]
    pub(crate) fn public() -> Self {
        Self::new(
            "public",
            GrantSet::for_actions(&[AuthAction::DataRead, AuthAction::DataPublish, AuthAction::StatsRead]),
            None,
        )
    }

    /// Returns the principal's name, which scopes idempotency receipts and appears in the audit log. It is never a
    /// secret, and clients that share a credential share the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the expiry time of the principal's token or API key, if any.
    #[must_use]
    pub fn expires(&self) -> Option<SystemTime> {
        self.0.expires
    }

    /// Returns the principal's grants.
    #[must_use]
    pub fn grants(&self) -> &GrantSet {
        &self.0.grants
    }

    /// Returns whether the principal may perform `action` on `resource`.
    #[must_use]
    pub fn allows(&self, action: AuthAction, resource: AuthResource<'_>) -> bool {
        match &self.0.rule {
            Some(AccessRule(rule)) => rule(action, resource),
            None => self.0.grants.allows(action, resource),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_principal_has_data_but_no_control_access() {
        let public = Principal::public();
        assert_eq!(public.name(), "public");
        for action in AuthAction::ALL {
            let control =
                matches!(action, AuthAction::ControlRead | AuthAction::ControlMutate | AuthAction::ControlMigrate);
            assert_eq!(public.allows(action, AuthResource::Collection), !control, "{action}");
            assert_eq!(public.allows(action, AuthResource::Stream("r")), !control, "{action}");
        }
    }
}
