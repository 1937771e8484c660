//! The serialized identity of a principal, for another node or for the program that replaces this one.

use std::time::SystemTime;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::policy::grants::GrantSet;
use crate::principal::{AuthMethod, Principal};

/// A principal without its grants, which the reader takes from its own policy. It may contain a password hash, and it
/// is trusted without a credential, so it must be kept from clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalIdentity {
    name: String,
    expires: Option<SystemTime>,
    method: SerializedAuthMethod,
}

/// Serialized form of [`AuthMethod`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum SerializedAuthMethod {
    Unauthenticated,
    Password(String),
    ApiKey(String),
    Token(String, Vec<String>, Vec<(String, String)>, [u8; 32]),
}

impl PrincipalIdentity {
    /// Returns the identity of `principal`.
    #[must_use]
    pub fn of(principal: &Principal) -> Self {
        let method = match principal.method().clone() {
            AuthMethod::Unauthenticated => SerializedAuthMethod::Unauthenticated,
            AuthMethod::Password(hash) => SerializedAuthMethod::Password(hash.to_string()),
            AuthMethod::ApiKey(id) => SerializedAuthMethod::ApiKey(id),
            AuthMethod::Token { issuer, audiences, roles, signing_key } => {
                SerializedAuthMethod::Token(issuer, audiences, roles, signing_key)
            }
        };
        Self { name: principal.name().to_owned(), expires: principal.expires(), method }
    }

    /// Replaces a password hash with its [digest](password_hash_digest), so that the client may see the identity.
    pub(crate) fn without_password_hash(mut self) -> Self {
        if let SerializedAuthMethod::Password(hash) = &mut self.method {
            *hash = password_hash_digest(hash);
        }
        self
    }

    /// Returns the identity of every client of a broker without a policy.
    #[must_use]
    pub fn public() -> Self {
        Self::of(&Principal::public())
    }

    /// Returns the principal without grants. [`Authenticator::revalidate`](crate::Authenticator::revalidate) adds them.
    #[must_use]
    pub fn into_principal(self) -> Principal {
        let method = match self.method {
            SerializedAuthMethod::Unauthenticated => AuthMethod::Unauthenticated,
            SerializedAuthMethod::Password(hash) => AuthMethod::Password(hash.into()),
            SerializedAuthMethod::ApiKey(id) => AuthMethod::ApiKey(id),
            SerializedAuthMethod::Token(issuer, audiences, roles, signing_key) => {
                AuthMethod::Token { issuer, audiences, roles, signing_key }
            }
        };
        Principal::new(self.name, GrantSet::default(), self.expires).with_method(method)
    }
}

/// Returns a name for a password hash. It does not help to guess the password, because it hides the salt.
pub(crate) fn password_hash_digest(hash: &str) -> String {
    BASE64URL_NOPAD.encode(&Sha256::digest(hash))
}
