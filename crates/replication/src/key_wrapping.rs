//! Encrypts the log's keys in the bucket with a key from elsewhere: from etcd, or from a file on each node.

use std::path::Path;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::envelope::sha256;
use crate::error::{ReplicationError, Result};

/// Length of a wrapped key: the nonce, the key and the tag.
pub(crate) const WRAPPED_KEY_BYTES: usize = NONCE_LEN + 32 + 16;

/// Minimum length of the text in a key file.
const MIN_SECRET_BYTES: usize = 32;

/// An AES-256-GCM key that encrypts other keys.
pub(crate) struct WrappingKey(LessSafeKey);

impl WrappingKey {
    pub(crate) fn derive(secret: &[u8]) -> Self {
        // panics: a SHA-256 digest has the length of an AES-256 key.
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &sha256(secret)).expect("32-byte key")))
    }

    /// Derives the key from a file's content, without surrounding white space.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let invalid = |problem: &str| ReplicationError::InvalidBackend {
            reason: format!("`log_key_file` {}: {problem}", path.display()),
        };
        let text = std::fs::read(path).map_err(|error| invalid(&error.to_string()))?;
        let secret = text.trim_ascii();
        if secret.len() < MIN_SECRET_BYTES {
            return Err(invalid(&format!("has {} bytes, expected at least {MIN_SECRET_BYTES}", secret.len())));
        }
        Ok(Self::derive(secret))
    }

    /// Returns the content of the object `name` that holds `key`: the nonce, the encrypted key and the tag.
    pub(crate) fn wrap(&self, name: &str, key: &[u8; 32], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        let mut sealed = key.to_vec();
        let outcome =
            self.0.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed);
        // panics: sealing fails only for an input of many GiB.
        outcome.expect("a short input");
        [&nonce[..], &sealed].concat()
    }

    /// Reverses [`Self::wrap`]; `None` if another key was used or the object is damaged.
    pub(crate) fn open(&self, name: &str, stored: &[u8]) -> Option<[u8; 32]> {
        let (nonce, sealed) = stored.split_first_chunk()?;
        let mut buffer = sealed.to_vec();
        let key = self.0.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), &mut buffer).ok()?;
        (&*key).try_into().ok()
    }
}
