//! A policy that was loaded: credentials to principals, and what has changed between two policies.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use argon2::password_hash::rand_core::OsRng;
use argon2::password_hash::{self, Output, Salt, SaltString};
use argon2::{Argon2, Block, PasswordHash, PasswordHasher};

use super::cache::Cache;
use super::credential::Credential;
use super::doubts;
use super::error::AuthError;
use super::file::{Limits, OneOrMore, PolicyFile, hasher_of};
use super::grants::Grants;
use super::keys::{self, Key, KeyFile};
use super::limiter::Pace;
use super::overview::{IssuerView, KeyView, Overview, PrincipalView, grants_view};
use super::principal::{ANONYMOUS, Origin, Principal};
use super::token::{self, Issuer, Unfit};

/// Where a policy is read from.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicySources {
    /// The policy file.
    pub policy: Option<PathBuf>,
    /// The file of keys.
    pub keys: Option<PathBuf>,
}

impl PolicySources {
    /// Whether there is any.
    #[must_use]
    pub fn any(&self) -> bool {
        self.policy.is_some() || self.keys.is_some()
    }
}

/// What the files of a policy say.
#[derive(Clone, PartialEq)]
pub(super) struct Files {
    policy: PolicyFile,
    keys: KeyFile,
}

impl Files {
    /// Reads them again. One that cannot be read counts as it was, so that it holds up no change of the other; its error is given too.
    pub(super) fn again(&self, sources: &PolicySources) -> (Self, Result<(), AuthError>) {
        let mut now = self.clone();
        let policy = read_again(sources.policy.as_deref(), PolicyFile::load, &mut now.policy);
        let checked =
            |path: &Path| KeyFile::load(path).and_then(|file| keys(path, &file, &HashMap::new()).and(Ok(file)));
        let outcome = policy.and(read_again(sources.keys.as_deref(), checked, &mut now.keys));
        (now, outcome)
    }
}

fn read_again<T>(path: Option<&Path>, load: fn(&Path) -> Result<T, AuthError>, into: &mut T) -> Result<(), AuthError> {
    let Some(path) = path else { return Ok(()) };
    // A pipe would be waited for, or be taken for an empty file.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(AuthError::content(path, "it is not a regular file, and is read only at the start"));
    }
    *into = load(path)?;
    Ok(())
}

/// A policy in force.
pub struct Policy {
    pub(super) files: Files,
    /// What was found out about credentials under this policy.
    pub cache: Cache,
    /// Bounds on attempts.
    pub limits: Limits,
    /// Origins of other sites that may call.
    pub origins: Vec<String>,
    /// Addresses whose word about others is believed.
    pub trusted_proxies: Vec<super::file::Network>,
    /// Whose tokens are accepted.
    pub issuers: Vec<Issuer>,
    anonymous: Option<Principal>,
    people: HashMap<String, Person>,
    keys: HashMap<String, (Key, Principal)>,
    /// What the password of somebody who does not exist is compared with, so that it takes as long.
    decoy: String,
}

struct Person {
    hashes: Vec<Arc<str>>,
    grants: Grants,
}

impl Policy {
    /// Reads a policy and the keys of issuers.
    ///
    /// # Errors
    /// The first thing wrong with a file. Keys of issuers that cannot be read are only reported.
    pub fn load(sources: &PolicySources) -> Result<Self, AuthError> {
        let policy = sources.policy.as_deref().map(PolicyFile::load).transpose()?.unwrap_or_default();
        let keys = sources.keys.as_deref().map(KeyFile::load).transpose()?.unwrap_or_default();
        Self::of(Files { policy, keys }, sources, None)
    }

    /// The same of files that were read. An issuer whose keys cannot be read keeps those that it had from there `before`.
    pub(super) fn of(files: Files, sources: &PolicySources, before: Option<&Self>) -> Result<Self, AuthError> {
        let file = &files.policy;
        let nameless = PathBuf::from("policy");
        let policy_path = sources.policy.as_ref().unwrap_or(&nameless);
        let wrong = |detail: String| AuthError::content(policy_path, detail);
        let mut people = HashMap::new();
        for text in &file.principals {
            let hashes = text.password.iter().flat_map(OneOrMore::texts).map(|hash| Arc::from(hash.as_str())).collect();
            people.insert(text.name.clone(), Person { hashes, grants: text.grants.grants().map_err(wrong)? });
        }
        let keys = match &sources.keys {
            Some(path) => keys(path, &files.keys, &people)?,
            None => HashMap::new(),
        };
        doubts::report(file, &files.keys);
        let issuers = file.issuers.iter().map(Issuer::new).collect::<Result<Vec<_>, _>>().map_err(wrong)?;
        for issuer in &issuers {
            let known =
                before.and_then(|before| before.issuers.iter().find(|known| known.text.issuer == issuer.text.issuer));
            if let Some(known) = known {
                issuer.keyring.take_over(&known.keyring);
            }
            issuer.keyring.look(Instant::now());
        }
        let anonymous = match &file.anonymous {
            Some(anonymous) => Some(Principal::new(ANONYMOUS, anonymous.grants.grants().map_err(wrong)?, None)),
            None => None,
        };
        let first = people.values().find_map(|person: &Person| person.hashes.first());
        let decoy = match first {
            Some(hash) => hash.to_string(),
            None => hash_password("").map_err(wrong)?,
        };
        Ok(Self {
            cache: Cache::new(Duration::from_secs(u64::from(file.limits.remember_s))),
            limits: file.limits,
            origins: file.origins.clone(),
            trusted_proxies: file.trusted_proxies.clone(),
            issuers,
            anonymous,
            people,
            keys,
            decoy,
            files,
        })
    }

    /// Who callers are that show nothing, if they may do anything.
    #[must_use]
    pub fn anonymous(&self) -> Option<&Principal> {
        self.anonymous.as_ref()
    }

    /// What it says, without anything that lets anybody in.
    #[must_use]
    pub fn overview(&self, now: SystemTime) -> Overview {
        let now_s = keys::unix_s(now);
        let mut keys_of: HashMap<&str, usize> = HashMap::new();
        for (key, _) in self.keys.values() {
            *keys_of.entry(&key.name).or_default() += 1;
        }
        let mut principals: Vec<PrincipalView> = self
            .people
            .iter()
            .map(|(name, person)| PrincipalView {
                name: name.clone(),
                passwords: person.hashes.len(),
                keys: keys_of.get(name.as_str()).copied().unwrap_or(0),
                grants: grants_view(&person.grants),
            })
            .collect();
        principals.sort_by(|one, other| one.name.cmp(&other.name));
        let mut listed: Vec<KeyView> = self
            .keys
            .values()
            .map(|(key, principal)| KeyView {
                id: key.id.clone(),
                name: key.name.clone(),
                created: key.created,
                expires: key.expires,
                expired: key.expires.is_some_and(|expires| expires <= now_s),
                own_grants: key.grants.is_some(),
                grants: grants_view(principal.grants()),
            })
            .collect();
        listed.sort_by(|one, other| one.id.cmp(&other.id));
        let issuers = self.issuers.iter().map(|known| IssuerView {
            issuer: known.text.issuer.clone(),
            grants: known.text.grants.grants().map(|grants| grants_view(&grants)).unwrap_or_default(),
        });
        Overview {
            anonymous: self.anonymous.as_ref().map(|anonymous| grants_view(anonymous.grants())),
            issuers: issuers.collect(),
            principals,
            keys: listed,
        }
    }

    /// How fast an address may fail.
    #[must_use]
    pub fn pace(&self) -> Pace {
        Pace { failures: self.limits.failures, each: Duration::from_secs(u64::from(self.limits.failure_s)) }
    }

    /// The principal of a key, in microseconds.
    #[must_use]
    pub fn key(&self, key: &str, now: SystemTime) -> Option<Principal> {
        let (kept, principal) = self.keys.get(keys::id_of(key)?)?;
        kept.matches(key, now).then(|| principal.clone())
    }

    /// The principal of a password or token. It takes milliseconds and more of a processor, and sometimes a request to
    /// an issuer: not for a thread that others wait for.
    ///
    /// # Errors
    /// Why it is nobody's.
    pub fn check(&self, credential: &Credential, now: Instant) -> Result<Principal, Unfit> {
        let found = match credential {
            Credential::Password { user, password } => self.password(user, password),
            Credential::Key(key) => self.key(key, SystemTime::now()),
            Credential::Token(token) => return token::verify(&self.issuers, token, now),
            Credential::Ticket(_) => None,
        };
        found.ok_or(Unfit::Wrong)
    }

    /// Looks again at the keys of issuers where that is due. It may take as long as an issuer takes to answer.
    pub fn refresh_keys(&self, now: Instant) {
        self.issuers.iter().filter(|issuer| issuer.keyring.is_due(now)).for_each(|issuer| issuer.keyring.look(now));
    }

    /// Of how many issuers the keys could not be read when that was last tried.
    #[must_use]
    pub fn failing_issuers(&self) -> usize {
        self.issuers.iter().filter(|issuer| issuer.keyring.has_failed()).count()
    }

    /// Whether a thread looks at the keys of an issuer now.
    #[must_use]
    pub fn awaits_keys(&self) -> bool {
        self.issuers.iter().any(|issuer| issuer.keyring.is_being_read())
    }

    fn password(&self, user: &str, password: &str) -> Option<Principal> {
        let person = self.people.get(user).filter(|person| !person.hashes.is_empty());
        let Some(person) = person else {
            let _ = verifies(&self.decoy, password);
            return None;
        };
        let hash = person.hashes.iter().find(|hash| verifies(hash, password))?;
        Some(Principal::new(user, person.grants.clone(), None).from(Origin::Password(Arc::clone(hash))))
    }

    /// What a principal of an earlier policy is under this one; `None` if it has to show its credentials again.
    #[must_use]
    pub fn renewed(&self, principal: &Principal, now: SystemTime) -> Option<Principal> {
        let renewed = match principal.origin() {
            Origin::Everybody => self.anonymous.clone().filter(|_| principal.is_anonymous()),
            Origin::Password(hash) => {
                let person = self.people.get(principal.name()).filter(|person| person.hashes.contains(hash))?;
                let renewed = Principal::new(principal.name(), person.grants.clone(), None);
                Some(renewed.from(Origin::Password(Arc::clone(hash))))
            }
            Origin::Key(id) => self.keys.get(id).map(|(_, renewed)| renewed.clone()),
            Origin::Token { issuer, audiences, roles } => {
                let issuer = self.issuers.iter().find(|known| known.text.issuer == *issuer)?;
                issuer.text.audience.texts().iter().find(|audience| audiences.contains(audience))?;
                let has = |claim: &str, value: &str| {
                    roles.iter().any(|role| (role.0.as_str(), role.1.as_str()) == (claim, value))
                };
                let renewed = Principal::new(principal.name(), issuer.grants(has), principal.expires());
                Some(renewed.from(principal.origin().clone()))
            }
        };
        // A key may end at another time now.
        renewed.filter(|renewed| renewed.expires().is_none_or(|expires| now < expires))
    }
}

fn keys(
    path: &Path,
    file: &KeyFile,
    people: &HashMap<String, Person>,
) -> Result<HashMap<String, (Key, Principal)>, AuthError> {
    let mut keys = HashMap::new();
    for key in &file.keys {
        let grants = match &key.grants {
            Some(own) => {
                own.grants().map_err(|detail| AuthError::content(path, format!("key {}: {detail}", key.id)))?
            }
            None => people.get(&key.name).map(|person| person.grants.clone()).unwrap_or_default(),
        };
        let principal = Principal::new(&key.name, grants, key.expires_at()).from(Origin::Key(key.id.clone()));
        keys.insert(key.id.clone(), (key.clone(), principal));
    }
    Ok(keys)
}

fn verifies(hash: &str, password: &str) -> bool {
    let Ok(hash) = PasswordHash::new(hash) else { return false };
    // Outputs are compared in constant time.
    hash.hash.is_some_and(|known| hashed_like(&hash, password) == Ok(known))
}

/// The hash of a password with the salt and the costs of another. The library's own way leaves its memory to the allocator, which
/// keeps some twenty times as much.
fn hashed_like(other: &PasswordHash<'_>, password: &str) -> Result<Output, password_hash::Error> {
    /// Above 32 MiB glibc always maps an allocation, and gives it back. What is not touched takes no memory.
    const MAPPED_BLOCKS: usize = (33 << 20) / Block::SIZE;
    let (salt, known) = other.salt.zip(other.hash).ok_or(password_hash::Error::Password)?;
    let mut decoded = [0; Salt::MAX_LENGTH];
    let salt = salt.decode_b64(&mut decoded)?;
    let argon = hasher_of(other)?;
    let mut memory = Vec::with_capacity(MAPPED_BLOCKS);
    memory.resize(argon.params().block_count(), Block::new());
    Output::init_with(known.len(), |out| {
        Ok(argon.hash_password_into_with_memory(password.as_bytes(), salt, out, memory)?)
    })
}

/// Hashes a password as policies keep it.
///
/// # Errors
/// The library's words; not for any password that is not absurdly long.
pub fn hash_password(password: &str) -> Result<String, String> {
    let salt = SaltString::generate(&mut OsRng);
    Argon2::default()
        .hash_password(password.as_bytes(), &salt)
        .map(|hash| hash.to_string())
        .map_err(|error| error.to_string())
}
