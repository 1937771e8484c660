//! API keys: random secrets that are displayed once and stored as hashes in the key file
//! (docs/reference/policy-file.md#keys).

use std::collections::HashSet;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use streamcast_proto::json;
use subtle::ConstantTimeEq;

use super::error::{AuthConfigFileError, AuthError};
use crate::policy::file::{GrantsConfig, MAX_FILE_BYTES, read_limited};

/// Prefix of every API key, so that people and secret scanners can recognize a leaked key.
pub(crate) const API_KEY_PREFIX: &str = "sck_";

/// Length of an API key's id, in hex digits.
const ID_DIGITS: usize = 12;
/// Number of random bytes in an API key's secret.
const SECRET_BYTES: usize = 32;

/// Stored record of an API key. It holds only a hash, from which the key cannot be recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKeyRecord {
    /// Public identifier of the key, which is also embedded in the key itself.
    pub id: String,
    /// Name of the principal that the key authenticates as.
    pub name: String,
    /// SHA-256 of the complete key, in lower-case hex.
    pub sha256: String,
    /// Creation time, in seconds since the Unix epoch.
    pub created: u64,
    /// Expiry time, in seconds since the Unix epoch; `None` if the key never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// The key's own grants. If `None`, the key has the grants of the policy's principal with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<GrantsConfig>,
}

/// Contents of the JSON file that stores API key records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKeyFile {
    /// API key records in creation order.
    pub keys: Vec<ApiKeyRecord>,
}

/// Returns whether `text` has the API key format, `sck_ID_SECRET`.
#[must_use]
pub(crate) fn is_api_key(text: &str) -> bool {
    api_key_id(text).is_some()
}

/// Extracts the id from an API key; `None` if `key` is not of the form `sck_ID_SECRET`.
#[must_use]
pub fn api_key_id(key: &str) -> Option<&str> {
    let (id, secret) = key.strip_prefix(API_KEY_PREFIX)?.split_once('_')?;
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (!id.is_empty() && id.len() <= 32 && digits(id) && digits(secret)).then_some(id)
}

impl ApiKeyRecord {
    /// Generates an API key. Returns the record to store and the plaintext key to display once.
    #[must_use]
    pub fn generate(name: &str, lifetime: Option<Duration>, grants: Option<GrantsConfig>) -> (Self, String) {
        let mut id = [0; ID_DIGITS / 2];
        crate::random::fill_random(&mut id);
        let id = HEXLOWER.encode(&id);
        let mut secret = [0; SECRET_BYTES];
        crate::random::fill_random(&mut secret);
        let key = format!("{API_KEY_PREFIX}{id}_{}", BASE64URL_NOPAD.encode(&secret));
        let created = unix_seconds(SystemTime::now());
        let expires = lifetime.map(|lifetime| created.saturating_add(lifetime.as_secs()));
        (Self { id, name: name.to_owned(), sha256: hash(&key), created, expires, grants }, key)
    }

    /// Returns whether `key` matches this record and has not expired. The hashes are compared in constant time.
    #[must_use]
    pub(crate) fn matches(&self, key: &str, now: SystemTime) -> bool {
        let same: bool = self.sha256.as_bytes().ct_eq(hash(key).as_bytes()).into();
        same && self.expires.is_none_or(|expires| unix_seconds(now) < expires)
    }

    /// Returns the key's expiry time, if it has one.
    #[must_use]
    pub(crate) fn expires_at(&self) -> Option<SystemTime> {
        self.expires.and_then(|expires| UNIX_EPOCH.checked_add(Duration::from_secs(expires)))
    }
}

fn hash(key: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(key.as_bytes()))
}

/// Converts `time` to whole seconds since the Unix epoch; 0 for earlier times.
#[must_use]
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl ApiKeyFile {
    /// Reads and validates a key file.
    ///
    /// # Errors
    /// [`AuthError`] if the file is missing, unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, AuthError> {
        if matches!(path.try_exists(), Ok(false)) {
            return Err(AuthError::io(path, std::io::Error::other("key file does not exist")));
        }
        Self::from_text(path, &read_limited(path)?)
    }

    /// Like [`Self::load`], for `text` that was read from `path`.
    pub(crate) fn from_text(path: &Path, text: &str) -> Result<Self, AuthError> {
        let file: Self = json::deserialize(text).map_err(|error| AuthError::invalid_file(path, error.to_string()))?;
        let mut ids = HashSet::new();
        for key in &file.keys {
            if !ids.insert(&key.id) {
                return Err(AuthError::invalid_file(path, format!("duplicate key id {}", key.id)));
            }
            if key.sha256.len() != 64 || HEXLOWER.decode(key.sha256.as_bytes()).is_err() {
                return Err(AuthError::invalid_file(path, format!("key {} has an invalid SHA-256 hash", key.id)));
            }
        }
        Ok(file)
    }

    /// Takes an exclusive lock on `PATH.lock` to serialize changes to the key file. Dropping the returned file releases
    /// the lock. The directory is not locked, because it may be the data root, which the broker locks.
    ///
    /// # Errors
    /// [`AuthError`] if the lock file cannot be created, or `path` is a symlink. Replacing a symlink would leave
    /// revoked keys in its target, and following it could make root overwrite an arbitrary file.
    pub fn lock(path: &Path) -> Result<std::fs::File, AuthError> {
        if let Ok(target) = path.read_link() {
            let target = path.parent().unwrap_or(path).join(target);
            return Err(AuthError::unusable_file(path, AuthConfigFileError::Symlink { target }));
        }
        let lock = path.with_added_extension("lock");
        // Read access suffices for `flock`. Make the empty lock file world-readable, since root may create it under any
        // umask.
        let opened = std::fs::File::open(&lock).or_else(|_| {
            let file =
                std::fs::OpenOptions::new().append(true).create(true).custom_flags(libc::O_NOFOLLOW).open(&lock)?;
            file.set_permissions(std::fs::Permissions::from_mode(0o644)).map(|()| file)
        });
        opened.and_then(|file| file.lock().map(|()| file)).map_err(|error| AuthError::io(&lock, error))
    }

    /// Reads a key file, or returns an empty one if the file does not exist.
    ///
    /// # Errors
    /// [`AuthError`] if the file is unreadable or invalid.
    pub fn load_or_new(path: &Path) -> Result<Self, AuthError> {
        if matches!(path.try_exists(), Ok(false)) { Ok(Self::default()) } else { Self::load(path) }
    }

    /// Replaces the key file atomically. An existing file keeps its owner and mode; a new file gets mode 0600.
    ///
    /// # Errors
    /// [`AuthError`] if writing fails, or the file would exceed the size limit for loading.
    pub fn save(&self, path: &Path) -> Result<(), AuthError> {
        let failed = |error| AuthError::io(path, error);
        let mut text =
            serde_json::to_string_pretty(self).map_err(|error| AuthError::invalid_file(path, error.to_string()))?;
        text.push('\n');
        if text.len() as u64 > MAX_FILE_BYTES {
            return Err(AuthError::unusable_file(path, AuthConfigFileError::Full { limit_bytes: MAX_FILE_BYTES }));
        }
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{}.new", std::process::id()));
        let temporary = std::path::PathBuf::from(temporary);
        let directory = directory_of(path);
        let before = std::fs::metadata(path);
        let mode = before.as_ref().map_or(0o600, |found| found.permissions().mode() & 0o777);
        let written = (|| {
            // Give the rewritten API key file its previous owner, so that the broker can still read it. A first key
            // file gets the owner of its directory.
            let owner = before.or_else(|_| std::fs::metadata(directory))?;
            // Remove any file already at the temporary path. It is left over from a crash, or is a symlink that an
            // attacker planted to redirect a write made as root.
            let _ = std::fs::remove_file(&temporary);
            let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
            let created = file.metadata()?;
            if (created.uid(), created.gid()) != (owner.uid(), owner.gid()) && (path.exists() || created.uid() == 0) {
                std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            }
            file.set_permissions(std::fs::Permissions::from_mode(mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&temporary, path)
        })();
        if written.is_err() {
            let _ = std::fs::remove_file(&temporary);
        }
        written.map_err(failed)?;
        let synced = std::fs::File::open(directory).and_then(|directory| directory.sync_all());
        synced.map_err(|source| AuthError::Unsynced { path: path.to_owned(), source })
    }
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use streamcast_proto::DiagnosticDisplayExt as _;

    use super::*;

    #[test]
    fn record_matches_only_its_own_key() {
        let now = SystemTime::now();
        let (record, key) = ApiKeyRecord::generate("etl", None, None);
        assert_eq!(api_key_id(&key), Some(record.id.as_str()));
        assert!(record.matches(&key, now));
        let (_, other) = ApiKeyRecord::generate("etl", None, None);
        assert!(
            !record.matches(&other, now) && !record.matches(&key[..key.len() - 1], now) && !record.matches("", now)
        );
        assert!(!serde_json::to_string(&record).unwrap().contains(&key[API_KEY_PREFIX.len() + ID_DIGITS + 1..]));
        for text in ["", "sck_", "sck_a", "sk_a_b", "sck__b", "sck_a b_c"] {
            assert!(!is_api_key(text), "{text}");
        }
    }

    #[test]
    fn an_expired_key_is_not_accepted() {
        let (record, key) = ApiKeyRecord::generate("etl", Some(Duration::from_secs(60)), None);
        let created = UNIX_EPOCH + Duration::from_secs(record.created);
        assert!(record.matches(&key, created + Duration::from_secs(59)));
        assert!(!record.matches(&key, created + Duration::from_secs(60)));
    }

    #[test]
    fn key_file_round_trips_with_private_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys.json");
        assert_eq!(ApiKeyFile::load_or_new(&path).unwrap(), ApiKeyFile::default());
        assert!(ApiKeyFile::load(&path).unwrap_err().with_help().to_string().contains("keys add NAME --file"));
        let file = ApiKeyFile {
            keys: vec![ApiKeyRecord::generate("a", None, None).0, ApiKeyRecord::generate("b", None, None).0],
        };
        file.save(&path).unwrap();
        assert_eq!(ApiKeyFile::load(&path).unwrap(), file);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        let many = ApiKeyFile { keys: vec![ApiKeyRecord::generate(&"a".repeat(1_000), None, None).0; 4_000] };
        assert!(many.save(&path).unwrap_err().coded().to_string().contains("[key_file_full]"));
        assert_eq!(ApiKeyFile::load(&path).unwrap(), file);
        let twice = ApiKeyFile { keys: vec![file.keys[0].clone(), file.keys[0].clone()] };
        twice.save(&path).unwrap();
        assert!(ApiKeyFile::load(&path).unwrap_err().to_string().contains("duplicate key id"));
        std::fs::write(&path, "{").unwrap();
        assert!(ApiKeyFile::load(&path).is_err());
    }
}
