//! The loaded policy, which maps credentials to principals and revalidates principals after a reload.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use argon2::password_hash::phc::Output;
use argon2::{Argon2, Block, PasswordHash, PasswordHasher};

use super::file::{AuthLimitsConfig, GrantError, IpRange, PolicyFile, StringOrList, hasher_for};
use super::grants::GrantSet;
use super::lints;
use super::overview::{ApiKeySummary, AuthPolicySummary, JwtIssuerSummary, PrincipalSummary, grants_view};
use crate::api_key::{self, ApiKeyFile, ApiKeyRecord};
use crate::error::AuthError;
use crate::identity::password_hash_digest;
use crate::jwt::issuer::{self, CredentialError, JwtIssuer};
use crate::jwt::rejection::TokenRejection;
use crate::principal::{ANONYMOUS_PRINCIPAL, AuthMethod, Principal};
use crate::quota::limits::Tenancy;
use crate::request::credential::{Credential, CredentialFingerprint, PasswordError};
use crate::verify::cache::CredentialCache;
use crate::verify::limiter::AuthFailureRateLimit;

/// Paths of the files that make up the policy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthPolicyPaths {
    /// Path of the TOML policy file.
    pub policy: Option<PathBuf>,
    /// Path of the JSON file of API keys.
    pub keys: Option<PathBuf>,
}

impl AuthPolicyPaths {
    /// Returns whether a policy file or a key file is configured.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        self.policy.is_some() || self.keys.is_some()
    }

    /// Returns the configured files. The key file is first, because it holds most revocations.
    pub(crate) fn files(&self) -> impl Iterator<Item = (AuthFile, &Path)> {
        let files = [(AuthFile::Keys, &self.keys), (AuthFile::Policy, &self.policy)];
        files.into_iter().filter_map(|(file, path)| Some((file, path.as_deref()?)))
    }
}

/// One of the [`AuthPolicyPaths`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthFile {
    Policy,
    Keys,
}

/// Parsed contents of the policy file and the key file.
#[derive(Clone, PartialEq)]
pub(crate) struct ParsedAuthFiles {
    policy: PolicyFile,
    keys: ApiKeyFile,
}

impl ParsedAuthFiles {
    /// Replaces one file's contents with `text`, which was read from `path`. Invalid text changes nothing.
    pub(crate) fn replace(&mut self, file: AuthFile, path: &Path, text: &str) -> Result<(), AuthError> {
        match file {
            AuthFile::Policy => self.policy = PolicyFile::from_text(path, text)?,
            AuthFile::Keys => {
                let keys = ApiKeyFile::from_text(path, text)?;
                index_keys(path, &keys, &HashMap::new())?;
                self.keys = keys;
            }
        }
        Ok(())
    }

    /// Revokes all API keys.
    pub(crate) fn clear_keys(&mut self) {
        self.keys = ApiKeyFile::default();
    }
}

/// A policy compiled for authentication, with its credential cache and issuer keys.
pub(crate) struct CompiledAuthPolicy {
    pub(crate) files: ParsedAuthFiles,
    /// Cached verification results for this policy.
    pub cache: CredentialCache,
    /// Rate limits and verification settings.
    pub limits: AuthLimitsConfig,
    /// Browser origins allowed to make cross-origin requests.
    pub origins: Vec<String>,
    /// Proxy addresses whose `X-Forwarded-For` and PROXY protocol headers are trusted.
    pub trusted_proxies: Vec<IpRange>,
    /// Trusted JWT issuers.
    pub issuers: Vec<JwtIssuer>,
    /// Whether the policy admits more than one principal.
    pub tenancy: Tenancy,
    anonymous: Option<Principal>,
    users: HashMap<String, UserPasswordsAndGrants>,
    keys: HashMap<String, (ApiKeyRecord, Principal)>,
    /// Hash that the password of an unknown user is verified against, so that timing does not reveal which users exist.
    dummy_hash: String,
}

struct UserPasswordsAndGrants {
    hashes: Vec<Arc<str>>,
    grants: GrantSet,
}

impl CompiledAuthPolicy {
    /// Loads the policy file, the key file and each issuer's JWKS.
    ///
    /// # Errors
    /// [`AuthError`] if the policy or key file is unreadable or invalid. JWKS failures are only logged.
    pub(crate) fn load(sources: &AuthPolicyPaths) -> Result<Self, AuthError> {
        let policy = sources.policy.as_deref().map(PolicyFile::load).transpose()?.unwrap_or_default();
        let keys = sources.keys.as_deref().map(ApiKeyFile::load).transpose()?.unwrap_or_default();
        Self::from_files(ParsedAuthFiles { policy, keys }, sources, None)
    }

    /// Compiles parsed files into a policy. An issuer keeps its keys from `previous` if their source is unchanged, so
    /// that a slow issuer cannot delay a revocation. The keys of other issuers are loaded now.
    pub(crate) fn from_files(
        files: ParsedAuthFiles,
        sources: &AuthPolicyPaths,
        previous: Option<&Self>,
    ) -> Result<Self, AuthError> {
        let file = &files.policy;
        let default_path = PathBuf::from("policy");
        let policy_path = sources.policy.as_ref().unwrap_or(&default_path);
        let invalid = |error: GrantError| AuthError::invalid_file(policy_path, error.to_string());
        let mut users = HashMap::new();
        for config in &file.principals {
            let hashes =
                config.password.iter().flat_map(StringOrList::as_slice).map(|hash| Arc::from(hash.as_str())).collect();
            users.insert(
                config.name.clone(),
                UserPasswordsAndGrants { hashes, grants: config.grants.compile().map_err(invalid)? },
            );
        }
        let keys = match &sources.keys {
            Some(path) => index_keys(path, &files.keys, &users)?,
            None => HashMap::new(),
        };
        lints::log_warnings(file, &files.keys);
        let issuers = file.issuers.iter().map(JwtIssuer::new).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        for issuer in &issuers {
            let existing = previous.and_then(|previous| {
                previous.issuers.iter().find(|existing| existing.config.issuer == issuer.config.issuer)
            });
            if let Some(existing) = existing {
                issuer.jwks.inherit_keys(&existing.jwks);
            }
            if issuer.jwks.last_refresh().is_none() {
                issuer.jwks.refresh(Instant::now());
            }
        }
        let anonymous = match &file.anonymous {
            Some(anonymous) => {
                Some(Principal::new(ANONYMOUS_PRINCIPAL, anonymous.grants.compile().map_err(invalid)?, None))
            }
            None => None,
        };
        let first = users.values().find_map(|entry: &UserPasswordsAndGrants| entry.hashes.first());
        let dummy_hash = match first {
            Some(hash) => hash.to_string(),
            None => hash_password("").map_err(|error| AuthError::invalid_file(policy_path, error.to_string()))?,
        };
        let mut names = users.keys().map(String::as_str).chain(keys.values().map(|(_, principal)| principal.name()));
        let has_several_names = names.next().is_some_and(|first| names.any(|name| name != first));
        let is_shared = has_several_names || anonymous.is_some() || !issuers.is_empty();
        Ok(Self {
            tenancy: if is_shared { Tenancy::Shared } else { Tenancy::SinglePrincipal },
            cache: CredentialCache::new(Duration::from_secs(u64::from(file.limits.remember_s))),
            limits: file.limits,
            origins: file.origins.clone(),
            trusted_proxies: file.trusted_proxies.clone(),
            issuers,
            anonymous,
            users,
            keys,
            dummy_hash,
            files,
        })
    }

    /// Returns the principal for requests without credentials, if the policy allows anonymous access.
    #[must_use]
    pub(crate) fn anonymous(&self) -> Option<&Principal> {
        self.anonymous.as_ref()
    }

    /// Returns whether the policy file defines a principal with this name.
    pub(crate) fn has_user(&self, name: &str) -> bool {
        self.users.contains_key(name)
    }

    /// Returns a summary of the policy without secrets.
    #[must_use]
    pub(crate) fn overview(&self, now: SystemTime) -> AuthPolicySummary {
        let now_s = api_key::unix_seconds(now);
        let mut key_counts: HashMap<&str, usize> = HashMap::new();
        for (key, _) in self.keys.values() {
            *key_counts.entry(&key.name).or_default() += 1;
        }
        let mut principals: Vec<PrincipalSummary> = self
            .users
            .iter()
            .map(|(name, entry)| PrincipalSummary {
                name: name.clone(),
                passwords: entry.hashes.len(),
                keys: key_counts.get(name.as_str()).copied().unwrap_or(0),
                grants: grants_view(&entry.grants),
            })
            .collect();
        principals.sort_by(|one, other| one.name.cmp(&other.name));
        let mut keys: Vec<ApiKeySummary> = self
            .keys
            .values()
            .map(|(key, principal)| ApiKeySummary {
                id: key.id.clone(),
                name: key.name.clone(),
                created: key.created,
                expires: key.expires,
                expired: key.expires.is_some_and(|expires| expires <= now_s),
                own_grants: key.grants.is_some(),
                grants: grants_view(principal.grants()),
            })
            .collect();
        keys.sort_by(|one, other| one.id.cmp(&other.id));
        let issuers = self.issuers.iter().map(|issuer| JwtIssuerSummary {
            issuer: issuer.config.issuer.clone(),
            grants: issuer.config.grants.compile().map(|grants| grants_view(&grants)).unwrap_or_default(),
        });
        AuthPolicySummary {
            anonymous: self.anonymous.as_ref().map(|anonymous| grants_view(anonymous.grants())),
            issuers: issuers.collect(),
            principals,
            keys,
        }
    }

    /// Returns the allowed rate of failed attempts per client address.
    #[must_use]
    pub(crate) fn failure_rate(&self) -> AuthFailureRateLimit {
        AuthFailureRateLimit {
            burst: self.limits.failures,
            decay_interval: Duration::from_secs(u64::from(self.limits.failure_s)),
        }
    }

    /// Returns the principal of a valid API key. Takes microseconds, so it can run on any thread.
    #[must_use]
    pub(crate) fn verify_api_key(&self, key: &str, now: SystemTime) -> Option<Principal> {
        let (record, principal) = self.keys.get(api_key::api_key_id(key)?)?;
        record.matches(key, now).then(|| principal.clone())
    }

    /// Verifies a credential and returns its principal. Takes milliseconds of CPU time and may fetch a JWKS, so call it
    /// only on a verification thread.
    ///
    /// # Errors
    /// [`CredentialError`] if the credential is invalid or cannot be verified now.
    pub(crate) fn verify(&self, credential: &Credential, now: Instant) -> Result<Principal, CredentialError> {
        let found = match credential {
            Credential::Password { user, password } => self.verify_password(user, password),
            Credential::Key(key) => self.verify_api_key(key, SystemTime::now()),
            Credential::Token(token) => return issuer::verify(&self.issuers, token, now),
            Credential::Ticket(_) => None,
        };
        found.ok_or(CredentialError::Invalid)
    }

    /// Refreshes the JWKS of each issuer whose refresh is due. Blocks while fetching.
    pub(crate) fn refresh_keys(&self, now: Instant) {
        self.issuers.iter().filter(|issuer| issuer.jwks.is_due(now)).for_each(|issuer| issuer.jwks.refresh(now));
    }

    /// Refreshes the JWKS of each issuer that has not been refreshed since `time`. Blocks while fetching.
    pub(crate) fn refresh_keys_older_than(&self, time: Instant) {
        for issuer in self.issuers.iter().filter(|issuer| issuer.jwks.last_refresh() < Some(time)) {
            issuer.jwks.refresh(Instant::now());
        }
    }

    /// Returns the cached verification result of a credential. A token whose signing key has since been withdrawn is
    /// rejected.
    pub(crate) fn cached(
        &self,
        fingerprint: &CredentialFingerprint,
        now: Instant,
    ) -> Option<Result<Principal, CredentialError>> {
        match self.cache.get(fingerprint, now)? {
            Ok(principal) if self.is_signing_key_withdrawn(&principal) => Some(Err(TokenRejection::UnknownKey.into())),
            result => Some(result),
        }
    }

    fn is_signing_key_withdrawn(&self, principal: &Principal) -> bool {
        let AuthMethod::Token { issuer, signing_key, .. } = principal.method() else { return false };
        !self.issuers.iter().any(|known| known.config.issuer == *issuer && known.jwks.contains(signing_key))
    }

    /// Returns the number of JWKS refreshes that removed a signing key.
    pub(crate) fn key_withdrawals(&self) -> u32 {
        self.issuers.iter().map(|issuer| issuer.jwks.withdrawals()).fold(0, u32::wrapping_add)
    }

    /// Returns the number of issuers whose last JWKS refresh failed.
    #[must_use]
    pub(crate) fn failing_issuers(&self) -> usize {
        self.issuers.iter().filter(|issuer| issuer.jwks.has_failed()).count()
    }

    /// Returns whether any issuer's JWKS is currently being refreshed.
    #[must_use]
    pub(crate) fn is_refreshing_keys(&self) -> bool {
        self.issuers.iter().any(|issuer| issuer.jwks.is_refreshing())
    }

    fn verify_password(&self, user: &str, password: &str) -> Option<Principal> {
        let entry = self.users.get(user).filter(|entry| !entry.hashes.is_empty());
        let Some(entry) = entry else {
            let _ = password_matches(&self.dummy_hash, password);
            return None;
        };
        let hash = entry.hashes.iter().find(|hash| password_matches(hash, password))?;
        Some(Principal::new(user, entry.grants.clone(), None).with_method(AuthMethod::Password(Arc::clone(hash))))
    }

    /// Recomputes the grants of a principal that authenticated under an earlier policy. Returns `None` if its
    /// credential is no longer valid.
    #[must_use]
    pub(crate) fn revalidate(&self, principal: &Principal, now: SystemTime) -> Option<Principal> {
        let updated = match principal.method() {
            AuthMethod::Unauthenticated => self.anonymous.clone().filter(|_| principal.is_anonymous()),
            AuthMethod::Password(used) => {
                let entry = self.users.get(principal.name())?;
                // A group's ticket has only the digest.
                let hash = entry.hashes.iter().find(|hash| *hash == used || password_hash_digest(hash) == **used)?;
                let updated = Principal::new(principal.name(), entry.grants.clone(), None);
                Some(updated.with_method(AuthMethod::Password(Arc::clone(hash))))
            }
            AuthMethod::ApiKey(id) => self.keys.get(id).map(|(_, updated)| updated.clone()),
            AuthMethod::Token { .. } if self.is_signing_key_withdrawn(principal) => None,
            AuthMethod::Token { issuer, audiences, roles, .. } => {
                let issuer = self.issuers.iter().find(|existing| existing.config.issuer == *issuer)?;
                issuer.config.audience.as_slice().iter().find(|audience| audiences.contains(audience))?;
                let has = |claim: &str, value: &str| {
                    roles.iter().any(|role| (role.0.as_str(), role.1.as_str()) == (claim, value))
                };
                let updated = Principal::new(principal.name(), issuer.grants(has), principal.expires());
                Some(updated.with_method(principal.method().clone()))
            }
        };
        // Check the principal's expiry time again, because reloading the API key file may have shortened a key's
        // lifetime.
        updated.filter(|updated| updated.expires().is_none_or(|expires| now < expires))
    }
}

fn index_keys(
    path: &Path,
    file: &ApiKeyFile,
    users: &HashMap<String, UserPasswordsAndGrants>,
) -> Result<HashMap<String, (ApiKeyRecord, Principal)>, AuthError> {
    let mut keys = HashMap::new();
    for key in &file.keys {
        let grants = match &key.grants {
            Some(own) => {
                own.compile().map_err(|error| AuthError::invalid_file(path, format!("key {}: {error}", key.id)))?
            }
            None => users.get(&key.name).map(|entry| entry.grants.clone()).unwrap_or_default(),
        };
        let principal =
            Principal::new(&key.name, grants, key.expires_at()).with_method(AuthMethod::ApiKey(key.id.clone()));
        keys.insert(key.id.clone(), (key.clone(), principal));
    }
    Ok(keys)
}

fn password_matches(hash: &str, password: &str) -> bool {
    let Ok(hash) = PasswordHash::new(hash) else { return false };
    // The `password_hash` crate compares hashes (`Output`) in constant time, so timing reveals nothing.
    hash.hash.is_some_and(|expected| hash_with_parameters_of(&hash, password) == Some(expected))
}

/// Hashes `password` with the salt and parameters of `other`. Supplies its own working memory, because with the argon2
/// crate's allocation the allocator retains about twenty times as much.
fn hash_with_parameters_of(other: &PasswordHash, password: &str) -> Option<Output> {
    /// Capacity of the Argon2 working memory, in blocks. It exceeds 32 MiB so that glibc uses `mmap` and returns the
    /// memory to the OS on free. Untouched pages use no memory.
    const MAPPED_BLOCKS: usize = (33 << 20) / Block::SIZE;
    let (salt, expected) = other.salt.zip(other.hash)?;
    let argon = hasher_for(other).ok()?;
    let mut memory = Vec::with_capacity(MAPPED_BLOCKS);
    memory.resize(argon.params().block_count(), Block::new());
    let mut output = vec![0; expected.len()];
    argon.hash_password_into_with_memory(password.as_bytes(), &salt, &mut output, memory).ok()?;
    Output::new(&output).ok()
}

/// Hashes a password with Argon2id and a random salt, in the PHC format that the policy file uses.
///
/// # Errors
/// [`PasswordError::Hash`] if Argon2 rejects the input, which happens only for passwords of 4 GiB or more.
pub fn hash_password(password: &str) -> Result<String, PasswordError> {
    Argon2::default()
        .hash_password(password.as_bytes())
        .map(|hash| hash.to_string())
        .map_err(|error| PasswordError::Hash(error.to_string()))
}
