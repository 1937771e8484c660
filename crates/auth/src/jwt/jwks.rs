//! Cache of a JWT issuer's public keys (JWKS), loaded from a file or URL and refreshed periodically and on unknown key
//! ids.

use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use sha2::{Digest as _, Sha256};
use streamcast_proto::{DiagnosticDisplayExt as _, is_loopback_authority, json, redact_secrets};
use streamcast_sys::{LogRateLimiter, block_on};

use crate::policy::file::{IssuerConfig, read_limited};

/// Maximum size of a JWKS response, in bytes.
const MAX_JWKS_BYTES: usize = 512 * 1024;
/// Maximum number of keys in a JWKS.
const MAX_KEYS: usize = 64;
/// Minimum interval between JWKS refreshes triggered by tokens with an unknown key.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum JWKS refresh interval while no keys are cached and every token is rejected. Raised to three times the
/// duration of the last refresh, if that is longer.
const EMPTY_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching a JWKS over HTTP.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of redirects followed when fetching a JWKS.
const MAX_REDIRECTS: usize = 5;
/// Minimum size of an RSA modulus (RFC 7518 section 3.3).
const MIN_RSA_BITS: usize = 2048;

/// Supported JWT signature algorithms, with their `alg` names.
pub(crate) const ALGORITHMS: [(&str, Algorithm); 9] = [
    ("RS256", Algorithm::RS256),
    ("RS384", Algorithm::RS384),
    ("RS512", Algorithm::RS512),
    ("PS256", Algorithm::PS256),
    ("PS384", Algorithm::PS384),
    ("PS512", Algorithm::PS512),
    ("ES256", Algorithm::ES256),
    ("ES384", Algorithm::ES384),
    ("EdDSA", Algorithm::EdDSA),
];

/// Location of an issuer's JWKS.
#[derive(Debug, Clone, PartialEq, Eq)]
enum JwksSource {
    File(std::path::PathBuf),
    Url(String),
}

/// Cached public keys of one JWT issuer.
pub(crate) struct JwksCache {
    source: JwksSource,
    refresh_interval: Duration,
    state: Mutex<CachedJwks>,
    /// Mutex that lets only one thread at a time fetch a JWT issuer's key set (JWKS).
    refresh_lock: Mutex<()>,
}

#[derive(Default)]
struct CachedJwks {
    keys: Arc<Vec<JwtVerificationKey>>,
    last_refresh: Option<Instant>,
    /// Duration of the last JWKS refresh.
    last_duration: Duration,
    has_failed: bool,
    /// Number of refreshes that removed a key.
    withdrawals: u32,
    log_limiter: LogRateLimiter,
}

/// A public key from a JWKS that can verify JWT signatures.
pub(crate) struct JwtVerificationKey {
    /// Key id (`kid`).
    pub id: Option<String>,
    /// Algorithm that the JWK restricts the key to (`alg`), if any.
    pub algorithm: Option<String>,
    /// Public key, in the form that `jsonwebtoken` needs to verify JWT signatures.
    pub key: DecodingKey,
    /// SHA-256 hash of the public key. It identifies the key even if the issuer reuses a key id.
    pub fingerprint: [u8; 32],
}

impl JwtVerificationKey {
    /// Returns whether the key may verify signatures made with `algorithm`, whose `alg` name is `name`.
    pub(crate) fn supports(&self, name: &str, algorithm: Algorithm) -> bool {
        self.algorithm.as_deref().is_none_or(|only| only == name) && self.key.family() == algorithm.family()
    }

    fn is_usable(&self) -> bool {
        ALGORITHMS.into_iter().any(|(name, algorithm)| self.supports(name, algorithm))
    }
}

impl JwksCache {
    /// Creates an empty cache for the issuer's keys. Nothing is loaded yet.
    pub(crate) fn new(issuer: &IssuerConfig) -> Self {
        let source = match (&issuer.jwks_file, &issuer.jwks_url) {
            (Some(path), _) => JwksSource::File(path.clone()),
            (None, url) => JwksSource::Url(url.clone().unwrap_or_default()),
        };
        let refresh_interval = Duration::from_secs(issuer.refresh_s);
        Self { source, refresh_interval, state: Mutex::default(), refresh_lock: Mutex::new(()) }
    }

    /// Returns the currently cached keys.
    pub(crate) fn keys(&self) -> Arc<Vec<JwtVerificationKey>> {
        Arc::clone(&self.state.lock().unwrap_or_else(PoisonError::into_inner).keys)
    }

    /// Returns whether the cached JWKS has the key with this fingerprint.
    pub(crate) fn contains(&self, fingerprint: &[u8; 32]) -> bool {
        self.keys().iter().any(|key| key.fingerprint == *fingerprint)
    }

    /// Returns the number of refreshes that removed a key.
    pub(crate) fn withdrawals(&self) -> u32 {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).withdrawals
    }

    /// Copies the JWT signing keys that `other` cached before a policy reload, if both caches use the same JWKS file or
    /// URL.
    pub(crate) fn inherit_keys(&self, other: &Self) {
        if self.source == other.source {
            let other = other.state.lock().unwrap_or_else(PoisonError::into_inner);
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            state.keys = Arc::clone(&other.keys);
            state.last_refresh = other.last_refresh;
            state.has_failed = other.has_failed;
        }
    }

    /// Returns the time at which the last refresh began.
    pub(crate) fn last_refresh(&self) -> Option<Instant> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).last_refresh
    }

    /// Returns whether the last JWKS refresh failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).has_failed
    }

    /// Returns whether the periodic JWKS refresh is due.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.older_than(self.refresh_interval, now)
    }

    /// Refreshes the JWKS, subject to a rate limit, because a token uses an unknown key. Returns false if another
    /// thread is already refreshing; retry the token after that refresh.
    pub(crate) fn refresh_for_unknown_key(&self, now: Instant) -> bool {
        let Some(_guard) = self.try_lock_refresh() else { return false };
        let last_duration = self.state.lock().unwrap_or_else(PoisonError::into_inner).last_duration;
        let refresh_interval =
            if self.keys().is_empty() { EMPTY_REFRESH_INTERVAL.max(3 * last_duration) } else { MIN_REFRESH_INTERVAL };
        if self.older_than(refresh_interval, now) {
            self.reload(now);
        }
        true
    }

    /// Returns whether a thread is currently refreshing the JWKS.
    pub(crate) fn is_refreshing(&self) -> bool {
        self.try_lock_refresh().is_none()
    }

    /// Refreshes the JWKS, unless another thread is already doing so.
    pub(crate) fn refresh(&self, now: Instant) {
        if let Some(_guard) = self.try_lock_refresh() {
            self.reload(now);
        }
    }

    /// Acquires the refresh lock without blocking; `None` if another thread holds it.
    fn try_lock_refresh(&self) -> Option<MutexGuard<'_, ()>> {
        match self.refresh_lock.try_lock() {
            Ok(refresh_lock) => Some(refresh_lock),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Loads the JWKS. On failure, logs the error and keeps the previous keys.
    fn reload(&self, now: Instant) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).last_refresh = Some(now);
        let started = Instant::now();
        let found = match &self.source {
            JwksSource::File(path) => read_limited(path).map_err(|error| error.coded().to_string()),
            JwksSource::Url(url) => fetch(url).map_err(|error| format!("{}: {error}", redact_url(url))),
        };
        let found = found.and_then(|text| parse(&text));
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        (state.last_duration, state.has_failed) = (started.elapsed(), found.is_err());
        if let Ok(keys) = &found
            && state.keys.iter().any(|old| keys.iter().all(|new| new.fingerprint != old.fingerprint))
        {
            state.withdrawals = state.withdrawals.wrapping_add(1);
        }
        match found {
            Ok(keys) if keys.iter().any(JwtVerificationKey::is_usable) => {
                (state.keys, state.log_limiter) = (Arc::new(keys), LogRateLimiter::default());
            }
            Ok(keys) => {
                // Replace the cached JWT signing keys even though the fetched key set has no usable key: the issuer has
                // revoked the old keys by omitting them.
                state.keys = Arc::new(keys);
                if state.log_limiter.is_due(now) {
                    drop(state);
                    let location = match &self.source {
                        JwksSource::File(path) => path.display().to_string(),
                        JwksSource::Url(url) => redact_url(url),
                    };
                    tracing::warn!(%location, "JWKS has no usable signing key; rejecting the issuer's tokens");
                }
            }
            Err(error) if state.log_limiter.is_due(now) => {
                // Logging can block, so first release the JWKS cache's lock, which JWT verification needs.
                drop(state);
                tracing::warn!(%error, "cannot load a token issuer's JWKS; keeping the cached keys")
            }
            Err(_) => {}
        }
    }

    /// Test helper: marks the cached JWT signing keys as stale, so that a refresh is due immediately.
    #[cfg(test)]
    pub(crate) fn expire(&self) {
        self.state.lock().unwrap().last_refresh = None;
    }

    fn older_than(&self, age: Duration, now: Instant) -> bool {
        self.last_refresh().is_none_or(|last_refresh| now.saturating_duration_since(last_refresh) >= age)
    }
}

/// Parses a JWKS and returns its signature keys, skipping all other keys.
fn parse(text: &str) -> Result<Vec<JwtVerificationKey>, String> {
    let set: serde_json::Value = json::deserialize(text).map_err(|error| format!("invalid JWKS: {error}"))?;
    let listed = set.get("keys").and_then(|keys| keys.as_array()).ok_or("invalid JWKS: missing `keys` array")?;
    if listed.len() > MAX_KEYS {
        return Err(format!("JWKS has more than {MAX_KEYS} keys"));
    }
    // Deserialize the keys individually, because the set may contain unsupported key types.
    let known = listed.iter().filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
    let set = JwkSet { keys: known.collect() };
    Ok(set.keys.iter().filter_map(verification_key).collect())
}

fn verification_key(key: &Jwk) -> Option<JwtVerificationKey> {
    let signs = key.common.public_key_use.as_ref().is_none_or(|purpose| *purpose == PublicKeyUse::Signature);
    let algorithm = key.common.key_algorithm.map(|algorithm| algorithm.to_string());
    let id = key.common.key_id.clone();
    // jsonwebtoken panics on an Ed25519 key shorter than 32 bytes, which would prevent trying the remaining keys.
    let is_ed = matches!(key.algorithm, AlgorithmParameters::OctetKeyPair(_));
    let has_valid_length = |key: &DecodingKey| !is_ed || key.try_get_as_bytes().is_ok_and(|bytes| bytes.len() >= 32);
    let key = DecodingKey::from_jwk(key).ok().filter(|key| signs && has_valid_length(key))?;
    let fingerprint = match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, .. } if bit_length(n) < MIN_RSA_BITS => {
            tracing::warn!(kid = id, bits = bit_length(n), "ignoring an RSA key of fewer than {MIN_RSA_BITS} bits");
            return None;
        }
        DecodingKeyKind::RsaModulusExponent { n: public, .. } | DecodingKeyKind::SecretOrDer(public) => {
            Sha256::digest(public).into()
        }
    };
    Some(JwtVerificationKey { id, algorithm, key, fingerprint })
}

/// Returns the number of significant bits of a big-endian integer.
fn bit_length(bytes: &[u8]) -> usize {
    let first = bytes.iter().enumerate().find(|(_, byte)| **byte != 0);
    first.map_or(0, |(at, byte)| (bytes.len() - at) * 8 - byte.leading_zeros() as usize)
}

/// Fetches a JWKS over HTTP, blocking the calling thread.
fn fetch(url: &str) -> Result<String, String> {
    let fetching = async { tokio::time::timeout(FETCH_TIMEOUT, get(url)).await };
    let fetched = block_on(fetching).map_err(|error| error.to_string())?;
    fetched.unwrap_or_else(|_| Err("request timed out".to_owned()))
}

/// Strips the user, password and query from a URL, for logging.
fn redact_url(url: &str) -> String {
    let redacted = redact_secrets(url);
    redacted.split('?').next().unwrap_or_default().to_owned()
}

/// Returns the innermost cause of a reqwest error. The outermost message is only "error sending request" and the URL.
fn root_cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

/// Follows a redirect only to HTTPS or within the configured origin, so that it cannot expose the keys to tampering.
fn follow_redirect(attempt: reqwest::redirect::Attempt<'_>) -> reqwest::redirect::Action {
    let is_same_origin = attempt.previous().first().is_some_and(|first| first.origin() == attempt.url().origin());
    let is_secure = is_same_origin || attempt.url().scheme() == "https";
    if is_secure && attempt.previous().len() <= MAX_REDIRECTS { attempt.follow() } else { attempt.stop() }
}

/// Requests a JWKS, through the proxy that `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY` select. Loopback is never proxied.
async fn get(url: &str) -> Result<String, String> {
    let url = reqwest::Url::parse(url).map_err(|error| error.to_string())?;
    let mut client = reqwest::Client::builder()
        .use_preconfigured_tls(streamcast_sys::tls_client_config(None).map_err(|error| error.to_string())?)
        .user_agent(concat!("streamcast-uring/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::custom(follow_redirect));
    if url.host_str().is_some_and(is_loopback_authority) {
        client = client.no_proxy();
    }
    let request = client.build().map_err(|error| error.to_string())?.get(url);
    let request = request.header(reqwest::header::ACCEPT, "application/jwk-set+json, application/json, */*;q=0.1");
    let mut response = request.send().await.map_err(root_cause)?;
    if !response.status().is_success() {
        return Err(format!("status {}", response.status().as_u16()));
    }
    let mut body = Vec::new();
    while let Some(bytes) = response.chunk().await.map_err(root_cause)? {
        body.extend_from_slice(&bytes);
        if body.len() > MAX_JWKS_BYTES {
            return Err(format!("JWKS exceeds {MAX_JWKS_BYTES} bytes"));
        }
    }
    String::from_utf8(body).map_err(|_| "JWKS is not UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_key_set_is_refreshed_sooner() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, now) = (directory.path().join("jwks.json"), Instant::now());
        let source = JwksSource::File(path.clone());
        let jwks = JwksCache {
            source,
            refresh_interval: Duration::MAX,
            state: Mutex::default(),
            refresh_lock: Mutex::new(()),
        };
        jwks.refresh(now);
        let key = format!(r#"{{"kty":"OKP","crv":"Ed25519","x":"{}"}}"#, "A".repeat(43));
        for (keys, after_s, expected) in [(1, 0, 0), (1, 14, 1), (2, 28, 1), (2, 29, 2)] {
            std::fs::write(&path, format!(r#"{{"keys":[{}]}}"#, vec![key.as_str(); keys].join(","))).expect("written");
            assert!(jwks.refresh_for_unknown_key(now + Duration::from_secs(after_s)));
            assert_eq!(jwks.keys().len(), expected, "{after_s}");
        }
    }

    #[test]
    fn rsa_keys_below_2048_bits_are_skipped() {
        for (first, length, expected) in [(0x80, 256, 1), (0x7f, 256, 0), (0xff, 128, 0), (0, 256, 0), (0, 257, 1)] {
            let modulus = data_encoding::BASE64URL_NOPAD.encode(&[vec![first], vec![0xff; length - 1]].concat());
            let keys = parse(&format!(r#"{{"keys":[{{"kty":"RSA","e":"AQAB","n":"{modulus}"}}]}}"#));
            assert_eq!(keys.unwrap().len(), expected, "{first} {length}");
        }
    }

    #[test]
    fn logged_url_omits_credentials_and_query() {
        assert_eq!(super::redact_url("https://me:pw@id.example:8443/keys?key=k"), "https://…@id.example:8443/keys");
    }
}
