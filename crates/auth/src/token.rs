//! Tokens of others: JSON Web Tokens with a signature of a known issuer.

use std::time::{Duration, Instant, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Validation, decode};
use serde_json::{Map, Value};

use super::file::IssuerText;
use super::grants::Grants;
use super::keyring::{ALGORITHMS, Keyring, Verifier};
use super::principal::{Origin, Principal};
use super::unverified::{self, Header};

/// The longest name a token may give its principal, in bytes.
const MAX_NAME_BYTES: usize = 512;

/// Why a credential lets nobody in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfit {
    /// It is wrong.
    Wrong,
    /// It is its issuer's, and its time is over, or that of its audience. That is no guess.
    Stale,
    /// It is signed with a key that its issuer does not show, or not yet.
    KeyUnknown,
    /// The same, but the issuer's keys are being fetched: it is to be checked again when they are there.
    KeysAwaited,
    /// The same, but the issuer's keys could not be read: it may be as good as any.
    KeysAway,
}

impl Unfit {
    /// Whether it says nothing about the credential, only that it cannot be judged now.
    pub fn is_undecided(self) -> bool {
        matches!(self, Self::KeysAwaited | Self::KeysAway)
    }
}

/// An issuer whose tokens are accepted.
pub struct Issuer {
    /// As declared.
    pub text: IssuerText,
    /// Its keys.
    pub keyring: Keyring,
    grants: Grants,
    roles: Vec<(String, String, Grants)>,
}

impl Issuer {
    /// An issuer as declared.
    ///
    /// # Errors
    /// What is wrong with its grants.
    pub fn new(text: &IssuerText) -> Result<Self, String> {
        let roles = text.roles.iter().map(|role| Ok((role.claim.clone(), role.value.clone(), role.grants.grants()?)));
        Ok(Self {
            keyring: Keyring::new(text),
            grants: text.grants.grants()?,
            roles: roles.collect::<Result<_, String>>()?,
            text: text.clone(),
        })
    }

    /// What a token of this issuer may do that has these roles.
    pub fn grants(&self, has: impl Fn(&str, &str) -> bool) -> Grants {
        let mut grants = self.grants.clone();
        for (_, _, more) in self.roles.iter().filter(|(claim, value, _)| has(claim, value)) {
            grants.merge(more);
        }
        grants
    }

    /// The principal of a token of this issuer, if it is one.
    fn verify(&self, token: &str, header: &Header, now: Instant) -> Result<Principal, Unfit> {
        let (name, algorithm) = ALGORITHMS.into_iter().find(|(name, _)| *name == header.alg).ok_or(Unfit::Wrong)?;
        if header.crit.is_some() {
            return Err(Unfit::Wrong);
        }
        let fits = |key: &Verifier| {
            header.kid.as_ref().is_none_or(|id| key.id.as_ref() == Some(id)) && key.is_for(name, algorithm)
        };
        let mut keys = self.keyring.keys();
        if !keys.iter().any(fits) {
            if !self.keyring.look_for_unknown(now) {
                return Err(Unfit::KeysAwaited);
            }
            keys = self.keyring.keys();
            if !keys.iter().any(fits) {
                return Err(if self.keyring.has_failed() { Unfit::KeysAway } else { Unfit::KeyUnknown });
            }
        }
        let mut validation = Validation::new(algorithm);
        validation.set_issuer(&[&self.text.issuer]);
        validation.set_audience(self.text.audience.texts());
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.validate_nbf = true;
        validation.leeway = self.text.leeway_s;
        for key in keys.iter().filter(|key| fits(key)) {
            match decode::<Map<String, Value>>(token, &key.key, &validation) {
                Ok(found) => return self.principal(&found.claims).ok_or(Unfit::Wrong),
                // Claims are looked at after the signature.
                Err(error) if matches!(error.kind(), ErrorKind::ExpiredSignature | ErrorKind::InvalidAudience) => {
                    return Err(Unfit::Stale);
                }
                Err(_) => {}
            }
        }
        Err(Unfit::Wrong)
    }

    fn principal(&self, claims: &Map<String, Value>) -> Option<Principal> {
        let subject = claims.get(&self.text.principal_claim)?.as_str()?;
        let sound = !subject.is_empty() && subject.len() <= MAX_NAME_BYTES && !subject.chars().any(char::is_control);
        let expires_s = claims.get("exp")?.as_f64().filter(|expires| (0.0..1e12).contains(expires))?;
        let expires = UNIX_EPOCH + Duration::from_secs_f64(expires_s) + Duration::from_secs(self.text.leeway_s);
        let has = |claim: &str, value: &str| claims.get(claim).is_some_and(|found| holds(claim, found, value));
        let grants = self.grants(has);
        let roles = self.roles.iter().filter(|(claim, value, _)| has(claim, value));
        let roles = roles.map(|(claim, value, _)| (claim.clone(), value.clone())).collect();
        let name = format!("{}:{subject}", self.text.issuer);
        let audiences = self.text.audience.texts().iter().filter(|audience| has("aud", audience)).cloned().collect();
        let origin = Origin::Token { issuer: self.text.issuer.clone(), audiences, roles };
        sound.then(|| Principal::new(name, grants, Some(expires)).from(origin))
    }
}

/// Whether a claim is the text `value` or a list with it. Scopes are words in one text (RFC 8693 section 4.2); other texts are not
/// taken apart, or a group "former traders" would be among the "traders".
fn holds(name: &str, claim: &Value, value: &str) -> bool {
    match claim {
        Value::String(text) if matches!(name, "scope" | "scp") => {
            text == value || text.split(' ').any(|word| word == value)
        }
        Value::String(text) => text == value,
        Value::Array(items) => items.iter().any(|item| item.as_str() == Some(value)),
        _ => false,
    }
}

/// The principal of a token, if one of the issuers has signed it and it is valid now.
pub fn verify(issuers: &[Issuer], token: &str, now: Instant) -> Result<Principal, Unfit> {
    // Whose token it says it is decides whose keys are tried; nothing of it is believed before that.
    let (header, named) = unverified::read(token).ok_or(Unfit::Wrong)?;
    let issuer = issuers.iter().find(|issuer| issuer.text.issuer == named).ok_or(Unfit::Wrong)?;
    issuer.verify(token, &header, now)
}

#[cfg(test)]
pub(super) mod tests;
