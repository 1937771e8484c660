//! Verification of JSON Web Tokens from trusted issuers (docs/reference/policy-file.md#token-issuers).

use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use super::claims::JwtClaims;
use super::jwks::{ALGORITHMS, JwksCache, JwtVerificationKey};
use super::rejection::TokenRejection;
use super::unverified::UnverifiedJwt;
use crate::policy::file::{GrantError, IssuerConfig};
use crate::policy::grants::GrantSet;
use crate::principal::{AuthMethod, Principal};

/// Maximum length of the claim that names a token's principal, in bytes.
const MAX_NAME_BYTES: usize = 512;

/// Reason why a credential failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CredentialError {
    /// Error: the password is invalid.
    Invalid,
    /// Error: the JWT is rejected for this reason.
    Token(TokenRejection),
    /// The JWT cannot be verified yet: its signing key is unknown and the issuer's key set (JWKS) is being refreshed.
    /// The caller should retry after the refresh.
    JwksPending,
    /// Error: the JWT may be valid but cannot be verified, because its signing key is unknown and the last refresh of
    /// the issuer's key set (JWKS) failed.
    JwksUnavailable,
}

impl From<TokenRejection> for CredentialError {
    fn from(rejection: TokenRejection) -> Self {
        Self::Token(rejection)
    }
}

impl CredentialError {
    /// Returns whether the credential counts towards the client's limit of failed logins.
    pub(crate) fn is_guess(self) -> bool {
        match self {
            Self::Invalid => true,
            Self::Token(rejection) => rejection.is_guess(),
            Self::JwksPending | Self::JwksUnavailable => false,
        }
    }

    /// Returns whether verification was inconclusive because the issuer's keys are not available.
    pub(crate) fn is_undecided(self) -> bool {
        matches!(self, Self::JwksPending | Self::JwksUnavailable)
    }
}

/// A trusted JWT issuer with its public keys and compiled grants.
pub(crate) struct JwtIssuer {
    /// The issuer's entry in the policy file.
    pub config: IssuerConfig,
    /// Cached public keys of the issuer.
    pub jwks: JwksCache,
    grants: GrantSet,
    roles: Vec<(String, String, GrantSet)>,
}

impl JwtIssuer {
    /// Compiles an issuer's configuration. Does not load its keys.
    ///
    /// # Errors
    /// If the grants of the issuer or one of its roles are invalid.
    pub(crate) fn new(config: &IssuerConfig) -> Result<Self, GrantError> {
        let roles =
            config.roles.iter().map(|role| Ok((role.claim.clone(), role.value.clone(), role.grants.compile()?)));
        Ok(Self {
            jwks: JwksCache::new(config),
            grants: config.grants.compile()?,
            roles: roles.collect::<Result<_, GrantError>>()?,
            config: config.clone(),
        })
    }

    /// Returns the issuer's base grants plus those of each role for which `has_claim(claim, value)` is true.
    pub(crate) fn grants(&self, has_claim: impl Fn(&str, &str) -> bool) -> GrantSet {
        let mut grants = self.grants.clone();
        for (_, _, role_grants) in self.roles.iter().filter(|(claim, value, _)| has_claim(claim, value)) {
            grants.merge(role_grants);
        }
        grants
    }

    /// Verifies a token's signature and claims against this issuer, and returns its principal.
    fn verify(&self, jwt: &UnverifiedJwt<'_>, now: Instant) -> Result<Principal, CredentialError> {
        let header = &jwt.header;
        let (name, algorithm) =
            ALGORITHMS.into_iter().find(|(name, _)| *name == header.alg).ok_or(TokenRejection::UnsupportedAlgorithm)?;
        if header.crit.is_some() {
            return Err(TokenRejection::CriticalHeader.into());
        }
        let is_candidate = |key: &JwtVerificationKey| {
            header.kid.as_ref().is_none_or(|id| key.id.as_ref() == Some(id)) && key.supports(name, algorithm)
        };
        let mut keys = self.jwks.keys();
        if !keys.iter().any(is_candidate) {
            if !self.jwks.refresh_for_unknown_key(now) {
                return Err(CredentialError::JwksPending);
            }
            keys = self.jwks.keys();
            if !keys.iter().any(is_candidate) {
                return Err(if self.jwks.has_failed() {
                    CredentialError::JwksUnavailable
                } else {
                    TokenRejection::UnknownKey.into()
                });
            }
        }
        let has_signed = |key: &&JwtVerificationKey| {
            jsonwebtoken::crypto::verify(jwt.signature, jwt.signing_input.as_bytes(), &key.key, algorithm)
                .unwrap_or(false)
        };
        let key = keys.iter().filter(|key| is_candidate(key)).find(has_signed);
        Ok(self.principal(&jwt.claims, key.ok_or(TokenRejection::InvalidSignature)?)?)
    }

    /// Checks the claims of a token that `key` has signed.
    fn principal(&self, claims: &JwtClaims, key: &JwtVerificationKey) -> Result<Principal, TokenRejection> {
        let expires = claims.check_lifetime(SystemTime::now(), Duration::from_secs(self.config.leeway_s))?;
        let is_named = |audience: &&String| claims.contains(claims.audience_claim(), audience);
        let audiences: Vec<String> = self.config.audience.as_slice().iter().filter(is_named).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenRejection::WrongAudience);
        }
        let is_valid_name =
            |name: &&str| (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.chars().any(char::is_control);
        let subject = claims.get(&self.config.principal_claim).and_then(Value::as_str).filter(is_valid_name);
        let name = format!("{}:{}", self.config.issuer, subject.ok_or(TokenRejection::InvalidPrincipal)?);
        let grants = self.grants(|claim, value| claims.contains(claim, value));
        let roles = self.roles.iter().filter(|(claim, value, _)| claims.contains(claim, value));
        let roles = roles.map(|(claim, value, _)| (claim.clone(), value.clone())).collect();
        let method =
            AuthMethod::Token { issuer: self.config.issuer.clone(), audiences, roles, signing_key: key.fingerprint };
        Ok(Principal::new(name, grants, Some(expires)).with_method(method))
    }
}

/// Verifies a JWT against the issuer named in its `iss` claim, and returns its principal.
pub(crate) fn verify(issuers: &[JwtIssuer], token: &str, now: Instant) -> Result<Principal, CredentialError> {
    // Reading the JWT's `iss` claim before checking the signature is safe, because it only selects the issuer whose
    // keys verify the token.
    let jwt = UnverifiedJwt::parse(token).ok_or(TokenRejection::Malformed)?;
    let name = jwt.claims.get("iss").and_then(Value::as_str);
    let issuer = issuers.iter().find(|issuer| name == Some(&issuer.config.issuer));
    issuer.ok_or(TokenRejection::UnknownIssuer)?.verify(&jwt, now)
}

#[cfg(test)]
pub(crate) mod tests;
