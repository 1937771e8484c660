//! Cache of credential verification results, so that a password is not hashed for every connection.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::jwt::issuer::CredentialError;
use crate::jwt::rejection::TokenRejection;
use crate::principal::Principal;
use crate::request::credential::CredentialFingerprint;

/// Capacity of each cache partition (valid and invalid credentials). The oldest entry is evicted first.
const MAX_ENTRIES: usize = 16_384;
/// Time to live of a cached rejection.
const INVALID_TTL: Duration = Duration::from_secs(10);
/// Time to live of a rejection caused by an unknown signing key. Short, because the issuer may publish the key at any
/// moment; the entry only has to last until the waiting requests have read it.
const UNKNOWN_KEY_TTL: Duration = Duration::from_secs(1);

/// Verification results by credential fingerprint. Each loaded policy has its own cache, so a reload clears it.
pub(crate) struct CredentialCache {
    /// Valid and invalid credentials are cached separately, so that a flood of invalid ones cannot evict valid ones.
    partitions: Mutex<[CredentialCachePartition; 2]>,
    valid_ttl: Duration,
}

#[derive(Default)]
struct CredentialCachePartition {
    entries: HashMap<CredentialFingerprint, (Result<Principal, CredentialError>, Instant)>,
    order: VecDeque<CredentialFingerprint>,
}

impl CredentialCache {
    /// Creates a cache that keeps valid credentials for `valid_ttl`.
    pub(crate) fn new(valid_ttl: Duration) -> Self {
        Self { partitions: Mutex::default(), valid_ttl }
    }

    /// Returns the cached verification result, or `None` if it is missing or expired.
    pub(crate) fn get(
        &self,
        fingerprint: &CredentialFingerprint,
        now: Instant,
    ) -> Option<Result<Principal, CredentialError>> {
        let partitions = self.partitions.lock().unwrap_or_else(PoisonError::into_inner);
        let (result, expires_at) = partitions.iter().find_map(|partition| partition.entries.get(fingerprint))?;
        (now < *expires_at).then(|| result.clone())
    }

    /// Caches a verification result, with a time to live that depends on the result.
    pub(crate) fn insert(
        &self,
        fingerprint: CredentialFingerprint,
        result: Result<Principal, CredentialError>,
        now: Instant,
    ) {
        let ttl = match &result {
            Ok(_) => self.valid_ttl,
            Err(
                CredentialError::Token(TokenRejection::UnknownKey)
                | CredentialError::JwksPending
                | CredentialError::JwksUnavailable,
            ) => UNKNOWN_KEY_TTL,
            Err(CredentialError::Invalid | CredentialError::Token(_)) => INVALID_TTL,
        };
        let [valid, invalid] = &mut *self.partitions.lock().unwrap_or_else(PoisonError::into_inner);
        let (partition, other) = if result.is_ok() { (valid, invalid) } else { (invalid, valid) };
        other.entries.remove(&fingerprint);
        if partition.entries.insert(fingerprint, (result, now + ttl)).is_none() {
            partition.order.push_back(fingerprint);
        }
        while partition.order.len() > MAX_ENTRIES {
            if let Some(oldest) = partition.order.pop_front() {
                partition.entries.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_after_their_ttl() {
        let (cache, now) = (CredentialCache::new(Duration::from_secs(300)), Instant::now());
        cache.insert([1; 32], Ok(Principal::public()), now);
        cache.insert([2; 32], Err(CredentialError::Invalid), now);
        cache.insert([4; 32], Err(TokenRejection::UnknownKey.into()), now);
        assert_eq!(cache.get(&[1; 32], now + Duration::from_secs(299)), Some(Ok(Principal::public())));
        assert_eq!(cache.get(&[1; 32], now + Duration::from_secs(300)), None);
        assert_eq!(cache.get(&[2; 32], now), Some(Err(CredentialError::Invalid)));
        assert_eq!(cache.get(&[2; 32], now + INVALID_TTL), None);
        assert_eq!(cache.get(&[3; 32], now), None);
        assert_eq!(cache.get(&[4; 32], now), Some(Err(TokenRejection::UnknownKey.into())));
        assert_eq!(cache.get(&[4; 32], now + UNKNOWN_KEY_TTL), None);
    }

    #[test]
    fn cache_size_is_bounded() {
        let (cache, now) = (CredentialCache::new(Duration::from_secs(300)), Instant::now());
        cache.insert([1; 32], Err(TokenRejection::UnknownKey.into()), now);
        cache.insert([1; 32], Ok(Principal::public()), now);
        for number in 0..MAX_ENTRIES as u64 + 10 {
            let mut fingerprint = [0; 32];
            fingerprint[..8].copy_from_slice(&number.to_le_bytes());
            cache.insert(fingerprint, Err(CredentialError::Invalid), now);
            cache.insert(fingerprint, Err(CredentialError::Invalid), now);
        }
        assert_eq!(cache.get(&[1; 32], now), Some(Ok(Principal::public())));
        let [_, partition] = &*cache.partitions.lock().unwrap();
        assert_eq!((partition.entries.len(), partition.order.len()), (MAX_ENTRIES, MAX_ENTRIES));
    }
}
