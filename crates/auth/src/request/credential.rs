//! Extraction of credentials from a request: a password, an API key, a JWT or a ticket.

use data_encoding::BASE64;
use sha2::{Digest, Sha256};

use super::head::AuthRequestHead;
use crate::api_key;

/// Maximum accepted length of the `Authorization` header, in bytes.
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// Maximum password length in bytes, which bounds the hashing time.
const MAX_PASSWORD_BYTES: usize = 1024;
/// Maximum bearer token length in bytes. An Entra ID token with 200 groups has about 12 KiB.
const MAX_TOKEN_BYTES: usize = 15 * 1024;

/// An unverified credential. Implements neither `Debug` nor `Display`, because it holds secrets.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Credential {
    /// User name and password from HTTP Basic authentication (RFC 7617).
    Password {
        /// User name from HTTP Basic authentication, which is looked up in the access policy.
        user: String,
        /// Plaintext password.
        password: String,
    },
    /// An API key issued by the broker, sent as a bearer token or as the Basic password.
    Key(String),
    /// A JSON Web Token from an external issuer (RFC 7519).
    Token(String),
    /// A single-use ticket from the `ticket=` query parameter.
    Ticket(String),
}

/// Result of extracting the credential from a request.
#[derive(PartialEq, Eq)]
pub(crate) enum PresentedCredential {
    /// The HTTP request carries no password, API key, JWT or ticket.
    Missing,
    /// No credential can be extracted from the request: its `Authorization` header cannot be parsed, or a header that
    /// must be unique is repeated.
    Malformed,
    /// The HTTP request carries a well-formed credential, which has not been verified yet.
    Credential(Credential),
}

/// Extracts a request's credential. The `Authorization` header takes precedence over a ticket, because browsers may
/// send both.
pub(crate) fn presented_credential(head: &AuthRequestHead<'_>) -> PresentedCredential {
    if head.has_duplicate_header {
        return PresentedCredential::Malformed;
    }
    match head.authorization {
        Some(header) => parse(header).map_or(PresentedCredential::Malformed, PresentedCredential::Credential),
        None => match ticket(head.target) {
            Some(ticket) => PresentedCredential::Credential(Credential::Ticket(ticket)),
            None => PresentedCredential::Missing,
        },
    }
}

fn parse(header: &[u8]) -> Option<Credential> {
    if header.len() > MAX_HEADER_BYTES {
        return None;
    }
    let header = std::str::from_utf8(header).ok()?;
    let (scheme, rest) = header.split_once(' ')?;
    let value = rest.trim_start_matches(' ');
    if scheme.eq_ignore_ascii_case("bearer") {
        let is_token_char = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte);
        return match value {
            "" => None,
            _ if value.len() > MAX_TOKEN_BYTES || !value.bytes().all(is_token_char) => None,
            _ if api_key::is_api_key(value) => Some(Credential::Key(value.to_owned())),
            _ => Some(Credential::Token(value.to_owned())),
        };
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64.decode(value.as_bytes()).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    if check_password_characters(password).is_err() || user.chars().any(char::is_control) {
        return None;
    }
    if api_key::is_api_key(password) {
        return Some(Credential::Key(password.to_owned()));
    }
    Some(Credential::Password { user: user.to_owned(), password: password.to_owned() })
}

/// Error returned when a new password is unusable or cannot be hashed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum PasswordError {
    /// Error: the new password looks like an API key, so at login it would be checked as a key and not as a password.
    #[error("password has the form of an API key (sck_ID_SECRET)")]
    #[diagnostic(code(password_looks_like_key), help("Choose a password that does not start with `sck_`."))]
    LooksLikeApiKey,
    /// Error: the new password is longer than 1,024 bytes.
    #[error("password exceeds {MAX_PASSWORD_BYTES} bytes")]
    #[diagnostic(code(password_too_long))]
    TooLong,
    /// Error: the new password contains a control character.
    #[error("password contains a control character")]
    #[diagnostic(code(password_control_character), help("Enter the password without tabs or arrow keys."))]
    ControlCharacter,
    /// Error: Argon2 could not hash the new password. Holds Argon2's error message.
    #[error("cannot hash the password: {0}")]
    #[diagnostic(code(password_hash_failed))]
    Hash(String),
}

/// Checks that a new password can be used with HTTP Basic authentication.
///
/// # Errors
/// [`PasswordError`] if the password is too long, contains control characters or looks like an API key.
pub fn check_password(password: &str) -> Result<(), PasswordError> {
    if api_key::is_api_key(password) {
        return Err(PasswordError::LooksLikeApiKey);
    }
    check_password_characters(password)
}

fn check_password_characters(password: &str) -> Result<(), PasswordError> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(PasswordError::TooLong);
    }
    if password.chars().any(char::is_control) {
        return Err(PasswordError::ControlCharacter);
    }
    Ok(())
}

/// Name of the query parameter that carries a ticket.
const TICKET_PARAMETER: &[u8] = b"ticket";

/// Returns the ticket in a request target, provided there is exactly one and it is well-formed.
fn ticket(target: &[u8]) -> Option<String> {
    let query = target.splitn(2, |byte| *byte == b'?').nth(1)?;
    let mut found = query.split(|byte| *byte == b'&').filter_map(|segment| ticket_value(segment));
    let ticket = found.next()?;
    let is_well_formed = ticket.len() <= MAX_TOKEN_BYTES
        && ticket.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    (is_well_formed && found.next().is_none()).then(|| String::from_utf8_lossy(ticket).into_owned())
}

fn ticket_value(segment: &[u8]) -> Option<&[u8]> {
    segment.strip_prefix(TICKET_PARAMETER)?.strip_prefix(b"=")
}

/// Removes all `ticket=` parameters from a request target, so that later parsing and logging never see them.
#[must_use]
pub fn without_ticket(target: &[u8]) -> Vec<u8> {
    let mut parts = target.splitn(2, |byte| *byte == b'?');
    let path = parts.next().unwrap_or_default();
    let Some(query) = parts.next() else { return target.to_vec() };
    let kept: Vec<&[u8]> =
        query.split(|byte| *byte == b'&').filter(|segment| ticket_value(segment).is_none()).collect();
    if kept.is_empty() { path.to_vec() } else { [path, &kept.join(&b'&')].join(&b'?') }
}

/// Salted SHA-256 of a credential, used as a cache key in place of the secret. The salt is random per process.
pub(crate) type CredentialFingerprint = [u8; 32];

impl Credential {
    /// Computes the credential's salted fingerprint.
    #[must_use]
    pub(crate) fn fingerprint(&self, salt: &[u8; 32]) -> CredentialFingerprint {
        let (kind, first, second) = match self {
            Self::Password { user, password } => (0u8, user.as_str(), password.as_str()),
            Self::Key(key) => (1, key.as_str(), ""),
            Self::Token(token) => (2, token.as_str(), ""),
            Self::Ticket(ticket) => (3, ticket.as_str(), ""),
        };
        let mut hash = Sha256::new();
        hash.update(salt);
        hash.update([kind]);
        hash.update((first.len() as u64).to_le_bytes());
        hash.update(first);
        hash.update(second);
        hash.finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn presented(header: &str, target: &str) -> PresentedCredential {
        let fields = [("authorization", header.as_bytes())];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        presented_credential(&AuthRequestHead::new("GET", target.as_bytes(), fields, None))
    }

    fn basic(text: &str) -> String {
        format!("Basic {}", BASE64.encode(text.as_bytes()))
    }

    #[test]
    fn classifies_passwords_tokens_keys_and_tickets() {
        let password = |user: &str, password: &str| {
            PresentedCredential::Credential(Credential::Password {
                user: user.to_owned(),
                password: password.to_owned(),
            })
        };
        let key = format!("{}abcd_{}", api_key::API_KEY_PREFIX, "x".repeat(43));
        assert!(presented(&basic("u:p:q"), "/") == password("u", "p:q"));
        assert!(presented(&basic("é:ü"), "/") == password("é", "ü"));
        assert!(presented("bAsIc  dTpw", "/") == password("u", "p"));
        assert!(
            presented(&basic(&format!("any:{key}")), "/")
                == PresentedCredential::Credential(Credential::Key(key.clone()))
        );
        assert!(
            presented(&format!("Bearer {key}"), "/") == PresentedCredential::Credential(Credential::Key(key.clone()))
        );
        assert!(
            presented("bearer a.b.c", "/") == PresentedCredential::Credential(Credential::Token("a.b.c".to_owned()))
        );
        assert!(
            presented("", "/r?publish&ticket=abc")
                == PresentedCredential::Credential(Credential::Ticket("abc".to_owned()))
        );
        assert!(presented(&basic("u:p"), "/r?ticket=abc") == password("u", "p"));
        assert!(
            presented("", "/r") == PresentedCredential::Missing
                && presented("", "/r?tickets=1") == PresentedCredential::Missing
        );
    }

    #[test]
    fn malformed_credentials_are_not_treated_as_missing() {
        for header in ["Basic", "Basic !", "Basic dTpw=", "Basic dQ==", "Digest x", "Bearer ", "Bearer a b", "x"] {
            assert!(presented(header, "/") == PresentedCredential::Malformed, "{header}");
        }
        let long = "p".repeat(MAX_PASSWORD_BYTES + 1);
        for header in
            [basic(&format!("u:{long}")), basic("u:\np"), format!("Bearer {}", "t".repeat(MAX_TOKEN_BYTES + 1))]
        {
            assert!(presented(&header, "/") == PresentedCredential::Malformed);
        }
    }

    #[test]
    fn without_ticket_strips_only_ticket_parameters() {
        for (target, expected) in [
            ("/r", "/r"),
            ("/r?", "/r?"),
            ("/r?ticket=a", "/r"),
            ("/r?offset=1&ticket=a&where=%7B%7D", "/r?offset=1&where=%7B%7D"),
            ("/r?ticket=a&ticket=b&x?ticket=c", "/r?x?ticket=c"),
            ("/ticket=a", "/ticket=a"),
        ] {
            assert_eq!(String::from_utf8_lossy(&without_ticket(target.as_bytes())), expected, "{target}");
        }
        assert!(presented("", "/r?ticket=a&ticket=b") == PresentedCredential::Missing);
    }

    #[test]
    fn fingerprints_are_distinct_and_salted() {
        let password =
            |user: &str, password: &str| Credential::Password { user: user.to_owned(), password: password.to_owned() };
        let salt = [7; 32];
        let some = [
            password("ab", "c"),
            password("a", "bc"),
            password("abc", ""),
            Credential::Key("abc".to_owned()),
            Credential::Token("abc".to_owned()),
        ];
        for (at, one) in some.iter().enumerate() {
            for other in &some[at + 1..] {
                assert_ne!(one.fingerprint(&salt), other.fingerprint(&salt));
            }
            assert_eq!(one.fingerprint(&salt), one.clone().fingerprint(&salt));
            assert_ne!(one.fingerprint(&salt), one.fingerprint(&[8; 32]));
        }
    }
}
