//! Verification of JSON Web Tokens from trusted issuers (docs/reference/policy-file.md#token-issuers).

use std::time::{Duration, Instant, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Validation, decode};
use serde_json::{Map, Value};

use super::jwks::{ALGORITHMS, JwksCache, JwtVerificationKey};
use super::unverified::{self, JwtHeader};
use crate::policy::file::{GrantError, IssuerConfig};
use crate::policy::grants::GrantSet;
use crate::principal::{AuthMethod, Principal};

/// Maximum length of the claim that names a token's principal, in bytes.
const MAX_NAME_BYTES: usize = 512;

/// Reason why a credential failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CredentialError {
    /// Error: the password or JWT is invalid. It counts towards the client's limit of failed logins.
    Invalid,
    /// Error: the JWT is correctly signed, but has expired or has the wrong audience. It does not count towards the
    /// client's limit of failed logins.
    Expired,
    /// Error: the JWT's signing key is not in its issuer's key set (JWKS).
    UnknownKey,
    /// The JWT cannot be verified yet: its signing key is unknown and the issuer's key set (JWKS) is being refreshed.
    /// The caller should retry after the refresh.
    JwksPending,
    /// Error: the JWT may be valid but cannot be verified, because its signing key is unknown and the last refresh of
    /// the issuer's key set (JWKS) failed.
    JwksUnavailable,
}

impl CredentialError {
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
    fn verify(&self, token: &str, header: &JwtHeader, now: Instant) -> Result<Principal, CredentialError> {
        let (name, algorithm) =
            ALGORITHMS.into_iter().find(|(name, _)| *name == header.alg).ok_or(CredentialError::Invalid)?;
        if header.crit.is_some() {
            return Err(CredentialError::Invalid);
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
                    CredentialError::UnknownKey
                });
            }
        }
        let mut validation = Validation::new(algorithm);
        validation.set_issuer(&[&self.config.issuer]);
        validation.set_audience(self.config.audience.as_slice());
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.validate_nbf = true;
        validation.leeway = self.config.leeway_s;
        for key in keys.iter().filter(|key| is_candidate(key)) {
            match decode::<Map<String, Value>>(token, &key.key, &validation) {
                Ok(found) => return self.principal(&found.claims).ok_or(CredentialError::Invalid),
                // jsonwebtoken checks expiry and audience only after the signature, so a JWT with one of these errors
                // is authentic.
                Err(error) if matches!(error.kind(), ErrorKind::ExpiredSignature | ErrorKind::InvalidAudience) => {
                    return Err(CredentialError::Expired);
                }
                Err(_) => {}
            }
        }
        Err(CredentialError::Invalid)
    }

    fn principal(&self, claims: &Map<String, Value>) -> Option<Principal> {
        let subject = claims.get(&self.config.principal_claim)?.as_str()?;
        let is_valid_name =
            !subject.is_empty() && subject.len() <= MAX_NAME_BYTES && !subject.chars().any(char::is_control);
        let expires_s = claims.get("exp")?.as_f64().filter(|expires| (0.0..1e12).contains(expires))?;
        let expires = UNIX_EPOCH + Duration::from_secs_f64(expires_s) + Duration::from_secs(self.config.leeway_s);
        let has_claim =
            |claim: &str, value: &str| claims.get(claim).is_some_and(|found| claim_contains(claim, found, value));
        let grants = self.grants(has_claim);
        let roles = self.roles.iter().filter(|(claim, value, _)| has_claim(claim, value));
        let roles = roles.map(|(claim, value, _)| (claim.clone(), value.clone())).collect();
        let name = format!("{}:{subject}", self.config.issuer);
        let audiences =
            self.config.audience.as_slice().iter().filter(|audience| has_claim("aud", audience)).cloned().collect();
        let method = AuthMethod::Token { issuer: self.config.issuer.clone(), audiences, roles };
        is_valid_name.then(|| Principal::new(name, grants, Some(expires)).with_method(method))
    }
}

/// Returns whether a claim equals `value` or is a list containing it. Only `scope` and `scp` are split at spaces (RFC
/// 8693 section 4.2); otherwise the group "former traders" would match "traders".
fn claim_contains(name: &str, claim: &Value, value: &str) -> bool {
    match claim {
        Value::String(text) if matches!(name, "scope" | "scp") => {
            text == value || text.split(' ').any(|word| word == value)
        }
        Value::String(text) => text == value,
        Value::Array(items) => items.iter().any(|item| item.as_str() == Some(value)),
        _ => false,
    }
}

/// Verifies a JWT against the issuer named in its `iss` claim, and returns its principal.
pub(crate) fn verify(issuers: &[JwtIssuer], token: &str, now: Instant) -> Result<Principal, CredentialError> {
    // Reading the JWT's `iss` claim before checking the signature is safe, because it only selects the issuer whose
    // keys verify the token.
    let (header, issuer_name) = unverified::parse_unverified(token).ok_or(CredentialError::Invalid)?;
    let issuer = issuers.iter().find(|issuer| issuer.config.issuer == issuer_name).ok_or(CredentialError::Invalid)?;
    issuer.verify(token, &header, now)
}

#[cfg(test)]
pub(crate) mod tests;
