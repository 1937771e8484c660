//! Fingerprints that distinguish a retry from a different request with the same idempotency key.

use sha2::{Digest as _, Sha256};
use streamcast_journal::{IdempotencyKey, IdempotentRequestKind};

use crate::entries::body::{for_each_member, parse_idempotency_key, syntax_error};
use crate::entries::scan::JsonScanner;

/// The idempotency key and body hash of a request, used to recognize a retry without validating its rows.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestFingerprint {
    /// The idempotency key and the SHA-256 of the body.
    pub keyed: IdempotencyKey,
    /// Whether the response to an insert lists every entry.
    pub return_entry_ids: bool,
}

impl RequestFingerprint {
    /// Returns the fingerprint of `body`, or `None` if it is malformed or has no idempotency key.
    pub(crate) fn of(operation: IdempotentRequestKind, body: &[u8]) -> Option<Self> {
        let (mut key, mut return_entry_ids) = (None, true);
        let read = for_each_member(body, &mut JsonScanner::new(body), |member, scanner| {
            if member == "idempotencyKey" {
                key = parse_idempotency_key(body, scanner)?;
            } else {
                let value = scanner.value().map_err(syntax_error)?;
                if member == "returnEntryIds" {
                    return_entry_ids = &body[value.start..value.end] != b"false";
                }
            }
            Ok(())
        });
        read.ok()?;
        let keyed = IdempotencyKey { operation, key: key?, body_hash: Sha256::digest(body).into() };
        Some(Self { keyed, return_entry_ids })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bodies_with_a_key_have_a_fingerprint() {
        let of = |body: &str| RequestFingerprint::of(IdempotentRequestKind::Insert, body.as_bytes());
        for body in ["", "{", "[]", "{}", r#"{"entries":[]}"#, r#"{"idempotencyKey":7}"#, r#"{"idempotencyKey":null}"#]
        {
            assert_eq!(of(body), None, "{body}");
        }
        let body = r#"{"entries":[{"no":"such column"}],"returnEntryIds":false,"idempotencyKey":"k"}"#;
        let found = of(body).expect("a key");
        assert_eq!((found.keyed.key.as_str(), found.return_entry_ids), ("k", false));
        let other = of(&body.replace("such", "other")).expect("a key");
        assert_ne!(found.keyed.body_hash, other.keyed.body_hash);
        assert!(of(r#"{"idempotencyKey":"k"}"#).expect("a key").return_entry_ids);
    }
}
