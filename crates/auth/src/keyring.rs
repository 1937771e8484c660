//! The public keys of an issuer: read from a file or fetched, and looked at again when that can help.

use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use streamcast_proto::schema::json;
use streamcast_sys::runtime::block_on;
use streamcast_sys::telemetry::Reminder;

use super::file::{IssuerText, read};

/// Largest key set that is read, in bytes.
const MAX_SET_BYTES: usize = 512 * 1024;
/// Most keys of a set.
const MAX_KEYS: usize = 64;
/// Between two looks that tokens with unknown keys ask for.
const MIN_PERIOD: Duration = Duration::from_secs(15);
/// The same while there are no keys at all, and every token is refused; three times as long as a look takes, if that is more.
const KEYLESS_PERIOD: Duration = Duration::from_secs(1);
/// How long a fetch may take.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// What tokens may be signed with, by the names that they and their keys use.
pub const ALGORITHMS: [(&str, Algorithm); 3] =
    [("RS256", Algorithm::RS256), ("ES256", Algorithm::ES256), ("EdDSA", Algorithm::EdDSA)];

/// Where keys come from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    File(std::path::PathBuf),
    Url(String),
}

/// The keys of one issuer.
pub struct Keyring {
    source: Source,
    period: Duration,
    state: Mutex<State>,
    /// Held while the keys are looked at, so that one thread does it.
    looking: Mutex<()>,
}

#[derive(Default)]
struct State {
    keys: Arc<Vec<Verifier>>,
    looked: Option<Instant>,
    /// How long that took.
    took: Duration,
    has_failed: bool,
    reminder: Reminder,
}

/// A key that can check signatures.
pub struct Verifier {
    /// Its name.
    pub id: Option<String>,
    /// The one algorithm it is for, if its set says so.
    pub algorithm: Option<String>,
    /// The key.
    pub key: DecodingKey,
}

impl Verifier {
    /// Whether it is for one of [`ALGORITHMS`].
    pub fn is_for(&self, name: &str, algorithm: Algorithm) -> bool {
        self.algorithm.as_deref().is_none_or(|only| only == name) && self.key.family() == algorithm.family()
    }

    fn is_of_use(&self) -> bool {
        ALGORITHMS.into_iter().any(|(name, algorithm)| self.is_for(name, algorithm))
    }
}

impl Keyring {
    /// The keys of an issuer, not looked at yet.
    pub fn new(issuer: &IssuerText) -> Self {
        let source = match (&issuer.jwks_file, &issuer.jwks_url) {
            (Some(path), _) => Source::File(path.clone()),
            (None, url) => Source::Url(url.clone().unwrap_or_default()),
        };
        let period = Duration::from_secs(issuer.refresh_s);
        Self { source, period, state: Mutex::default(), looking: Mutex::new(()) }
    }

    /// The keys there are.
    pub fn keys(&self) -> Arc<Vec<Verifier>> {
        Arc::clone(&self.state.lock().unwrap_or_else(PoisonError::into_inner).keys)
    }

    /// Begins with the keys that another one has, if they are from the same place.
    pub fn take_over(&self, other: &Self) {
        if self.source == other.source {
            self.state.lock().unwrap_or_else(PoisonError::into_inner).keys = other.keys();
        }
    }

    /// Whether the last look has failed.
    pub fn has_failed(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).has_failed
    }

    /// Whether a regular look is due.
    pub fn is_due(&self, now: Instant) -> bool {
        self.older_than(self.period, now)
    }

    /// Looks again because a token names a key that is not there, but not too often. False if another thread does so now: what
    /// it finds counts for that token, too.
    pub fn look_for_unknown(&self, now: Instant) -> bool {
        let Some(_looking) = self.begin() else { return false };
        let took = self.state.lock().unwrap_or_else(PoisonError::into_inner).took;
        let period = if self.keys().is_empty() { KEYLESS_PERIOD.max(3 * took) } else { MIN_PERIOD };
        if self.older_than(period, now) {
            self.read_again(now);
        }
        true
    }

    /// Whether a thread looks at the keys now.
    pub fn is_being_read(&self) -> bool {
        self.begin().is_none()
    }

    /// Looks at the keys again, unless another thread does so now.
    pub fn look(&self, now: Instant) {
        if let Some(_looking) = self.begin() {
            self.read_again(now);
        }
    }

    /// The right to look, unless another thread has it.
    fn begin(&self) -> Option<MutexGuard<'_, ()>> {
        match self.looking.try_lock() {
            Ok(looking) => Some(looking),
            Err(TryLockError::Poisoned(left)) => Some(left.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// What is wrong with the keys goes to the log, and those from before stay.
    fn read_again(&self, now: Instant) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).looked = Some(now);
        let begun = Instant::now();
        let found = match &self.source {
            Source::File(path) => read(path).map_err(|error| error.to_string()),
            Source::Url(url) => fetch(url).map_err(|error| format!("{}: {error}", without_secrets(url))),
        };
        let found = found.and_then(|text| parse(&text));
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        (state.took, state.has_failed) = (begun.elapsed(), found.is_err());
        match found {
            Ok(keys) if keys.iter().any(Verifier::is_of_use) => {
                (state.keys, state.reminder) = (Arc::new(keys), Reminder::default());
            }
            Ok(keys) => {
                // Those from before are withdrawn all the same.
                state.keys = Arc::new(keys);
                if state.reminder.is_due(now) {
                    drop(state);
                    let place = match &self.source {
                        Source::File(path) => path.display().to_string(),
                        Source::Url(url) => without_secrets(url),
                    };
                    tracing::warn!(%place, "a token issuer has no key for RS256, ES256 or EdDSA; its tokens are refused");
                }
            }
            Err(error) if state.reminder.is_due(now) => {
                // The log may keep this thread, and tokens are checked meanwhile.
                drop(state);
                tracing::warn!(%error, "the keys of a token issuer cannot be read; any that it had from there stay")
            }
            Err(_) => {}
        }
    }

    /// Lets the next look come at once.
    #[cfg(test)]
    pub fn grow_old(&self) {
        self.state.lock().unwrap().looked = None;
    }

    fn older_than(&self, age: Duration, now: Instant) -> bool {
        let looked = self.state.lock().unwrap_or_else(PoisonError::into_inner).looked;
        looked.is_none_or(|looked| now.saturating_duration_since(looked) >= age)
    }
}

/// The keys of a set that are for signatures; others are passed over.
fn parse(text: &str) -> Result<Vec<Verifier>, String> {
    let set: serde_json::Value = json::deserialize(text).map_err(|error| format!("not a key set: {error}"))?;
    let listed = set.get("keys").and_then(|keys| keys.as_array()).ok_or("not a key set: no list `keys`")?;
    if listed.len() > MAX_KEYS {
        return Err(format!("the key set has more than {MAX_KEYS} keys"));
    }
    // One by one: a set may hold keys of kinds that are not known here.
    let known = listed.iter().filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
    let set = JwkSet { keys: known.collect() };
    Ok(set.keys.iter().filter_map(verifier).collect())
}

fn verifier(key: &Jwk) -> Option<Verifier> {
    let signs = key.common.public_key_use.as_ref().is_none_or(|purpose| *purpose == PublicKeyUse::Signature);
    let algorithm = key.common.key_algorithm.map(|algorithm| algorithm.to_string());
    let id = key.common.key_id.clone();
    // The library panics at a shorter one, and the keys behind it would not be tried.
    let is_ed = matches!(key.algorithm, AlgorithmParameters::OctetKeyPair(_));
    let is_whole = |key: &DecodingKey| !is_ed || key.try_get_as_bytes().is_ok_and(|bytes| bytes.len() >= 32);
    DecodingKey::from_jwk(key).ok().filter(|key| signs && is_whole(key)).map(|key| Verifier { id, algorithm, key })
}

/// Gets a key set over HTTP. Runs on a thread that may wait.
fn fetch(url: &str) -> Result<String, String> {
    let fetching = async { tokio::time::timeout(FETCH_TIMEOUT, get(url)).await };
    let fetched = block_on(fetching).map_err(|error| error.to_string())?;
    fetched.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}

/// A URL as it may stand in the log: without user, password and query.
fn without_secrets(url: &str) -> String {
    let shown = |url: reqwest::Url| format!("{}{}", url.origin().ascii_serialization(), url.path());
    reqwest::Url::parse(url).map_or_else(|_| "jwks_url".to_owned(), shown)
}

/// What lies at the bottom of a failure: at the top there is only "error sending request", and the URL.
fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

async fn get(url: &str) -> Result<String, String> {
    let client = reqwest::Client::builder()
        .use_preconfigured_tls(streamcast_sys::roots::client_config(None).map_err(|error| error.to_string())?)
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .build()
        .map_err(|error| error.to_string())?;
    let mut response = client.get(url).send().await.map_err(cause)?;
    if !response.status().is_success() {
        return Err(format!("status {}", response.status().as_u16()));
    }
    let mut body = Vec::new();
    while let Some(bytes) = response.chunk().await.map_err(cause)? {
        body.extend_from_slice(&bytes);
        if body.len() > MAX_SET_BYTES {
            return Err(format!("the key set is larger than {MAX_SET_BYTES} bytes"));
        }
    }
    String::from_utf8(body).map_err(|_| "the key set is not UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_that_was_away_at_the_start_is_asked_again_soon() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, now) = (directory.path().join("jwks.json"), Instant::now());
        let source = Source::File(path.clone());
        let keyring = Keyring { source, period: Duration::MAX, state: Mutex::default(), looking: Mutex::new(()) };
        keyring.look(now);
        let key = format!(r#"{{"kty":"OKP","crv":"Ed25519","x":"{}"}}"#, "A".repeat(43));
        for (keys, after_s, expected) in [(1, 0, 0), (1, 14, 1), (2, 28, 1), (2, 29, 2)] {
            std::fs::write(&path, format!(r#"{{"keys":[{}]}}"#, vec![key.as_str(); keys].join(","))).expect("written");
            assert!(keyring.look_for_unknown(now + Duration::from_secs(after_s)));
            assert_eq!(keyring.keys().len(), expected, "{after_s}");
        }
    }

    #[test]
    fn a_url_is_told_without_its_secrets() {
        assert_eq!(super::without_secrets("https://me:pw@id.example:8443/keys?key=k"), "https://id.example:8443/keys");
    }
}
