//! What was found out about credentials lately, so that a password is hashed once and not for every connection.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::credential::Fingerprint;
use super::principal::Principal;
use super::token::Unfit;

/// Right credentials that are remembered, and as many others; the oldest go.
const MAX_REMEMBERED: usize = 16_384;
/// How long a wrong credential is remembered.
const WRONG_FOR: Duration = Duration::from_secs(10);
/// The same for a token whose key is unknown: the issuer may show it any moment. It is only for whoever waits for the check
/// to be told.
const UNKNOWN_FOR: Duration = Duration::from_secs(1);

/// What is known of credentials, by fingerprint. It belongs to one policy and goes with it.
pub struct Cache {
    /// The right ones and the others, apart: anybody can show any number of those.
    known: Mutex<[Known; 2]>,
    right_for: Duration,
}

#[derive(Default)]
struct Known {
    entries: HashMap<Fingerprint, (Result<Principal, Unfit>, Instant)>,
    order: VecDeque<Fingerprint>,
}

impl Cache {
    /// Remembers right credentials for this long.
    pub fn new(right_for: Duration) -> Self {
        Self { known: Mutex::default(), right_for }
    }

    /// The principal of a credential, or why it has none; `None` for one that must be checked.
    pub fn get(&self, fingerprint: &Fingerprint, now: Instant) -> Option<Result<Principal, Unfit>> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (found, until) = known.iter().find_map(|known| known.entries.get(fingerprint))?;
        (now < *until).then(|| found.clone())
    }

    /// Remembers what was found out.
    pub fn put(&self, fingerprint: Fingerprint, found: Result<Principal, Unfit>, now: Instant) {
        let keep = match &found {
            Ok(_) => self.right_for,
            Err(Unfit::Wrong | Unfit::Stale) => WRONG_FOR,
            Err(Unfit::KeyUnknown | Unfit::KeysAwaited | Unfit::KeysAway) => UNKNOWN_FOR,
        };
        let [right, wrong] = &mut *self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (known, other) = if found.is_ok() { (right, wrong) } else { (wrong, right) };
        other.entries.remove(&fingerprint);
        if known.entries.insert(fingerprint, (found, now + keep)).is_none() {
            known.order.push_back(fingerprint);
        }
        while known.order.len() > MAX_REMEMBERED {
            if let Some(oldest) = known.order.pop_front() {
                known.entries.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn right_and_wrong_are_remembered_for_their_time() {
        let (cache, now) = (Cache::new(Duration::from_secs(300)), Instant::now());
        cache.put([1; 32], Ok(Principal::public()), now);
        cache.put([2; 32], Err(Unfit::Wrong), now);
        cache.put([4; 32], Err(Unfit::KeyUnknown), now);
        assert_eq!(cache.get(&[1; 32], now + Duration::from_secs(299)), Some(Ok(Principal::public())));
        assert_eq!(cache.get(&[1; 32], now + Duration::from_secs(300)), None);
        assert_eq!(cache.get(&[2; 32], now), Some(Err(Unfit::Wrong)));
        assert_eq!(cache.get(&[2; 32], now + WRONG_FOR), None);
        assert_eq!(cache.get(&[3; 32], now), None);
        assert_eq!(cache.get(&[4; 32], now), Some(Err(Unfit::KeyUnknown)));
        assert_eq!(cache.get(&[4; 32], now + UNKNOWN_FOR), None);
    }

    #[test]
    fn it_does_not_grow_without_end() {
        let (cache, now) = (Cache::new(Duration::from_secs(300)), Instant::now());
        cache.put([1; 32], Err(Unfit::KeyUnknown), now);
        cache.put([1; 32], Ok(Principal::public()), now);
        for number in 0..MAX_REMEMBERED as u64 + 10 {
            let mut fingerprint = [0; 32];
            fingerprint[..8].copy_from_slice(&number.to_le_bytes());
            cache.put(fingerprint, Err(Unfit::Wrong), now);
            cache.put(fingerprint, Err(Unfit::Wrong), now);
        }
        assert_eq!(cache.get(&[1; 32], now), Some(Ok(Principal::public())));
        let [_, known] = &*cache.known.lock().unwrap();
        assert_eq!((known.entries.len(), known.order.len()), (MAX_REMEMBERED, MAX_REMEMBERED));
    }
}
