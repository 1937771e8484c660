//! Access records of the audit log, which has the log target `audit`, and the limits on its lines.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_proto::format_peer;

use crate::principal::{AuthMethod, Principal};

/// Time during which repeats of a logged access are not logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of remembered accesses. A full table is cleared, so that a flood cannot hide an access.
const MAX_RECENT_ACCESSES: usize = 16_384;

/// Maximum length of a field that a client chooses, in bytes.
const MAX_FIELD_BYTES: usize = 512;

/// Maximum audit lines per second for unauthenticated requests, so that they cannot flood the log.
const UNAUTHENTICATED_LINES_PER_S: u32 = 20;

/// Rate limiter for audit lines of unauthenticated requests. Process-wide, because the audit log is.
static UNAUTHENTICATED_LIMITER: Mutex<AuditRateLimiter> =
    Mutex::new(AuditRateLimiter { since: None, logged: 0, suppressed: 0 });

/// Fixed-window rate limiter for audit lines of unauthenticated requests.
#[derive(Default)]
struct AuditRateLimiter {
    since: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl AuditRateLimiter {
    /// Applies the rate limit to one audit log line. Returns `None` if the line must be dropped, otherwise the number
    /// of lines dropped since the last one logged.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + Duration::from_secs(1)) {
            (self.since, self.logged) = (Some(now), 0);
        }
        if self.logged == UNAUTHENTICATED_LINES_PER_S {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// A read, a publish or a refusal.
#[derive(Debug, Clone, Copy)]
pub struct AccessEvent<'a> {
    /// The client's principal; `None` if authentication failed.
    pub principal: Option<&'a Principal>,
    /// The API key id or user name that a client presented without success.
    pub presented: Option<&'a str>,
    /// The client's address.
    pub peer: Option<IpAddr>,
    /// `subscribe`, `publish`, `read`, `query`, `claim_publisher` or `request`.
    pub operation: &'static str,
    /// A stream name, or an HTTP path without its query.
    pub resource: &'a str,
    /// HTTP status of the response.
    pub status: u16,
}

/// Writes [`AccessEvent`]s to the audit log, each distinct one at most once per minute.
#[derive(Default)]
pub(crate) struct AccessLog {
    hasher: RandomState,
    /// Time of the last line, by hash of the event.
    recent: Mutex<HashMap<u64, Instant>>,
}

impl AccessLog {
    pub(crate) fn record(&self, event: &AccessEvent<'_>) {
        if !tracing::enabled!(target: "audit", tracing::Level::INFO) {
            return;
        }
        let AccessEvent { principal, presented, peer, operation, resource, status } = *event;
        let key = principal.and_then(|principal| match principal.method() {
            AuthMethod::ApiKey(id) => Some(id.as_str()),
            _ => None,
        });
        let name = principal.map(Principal::name);
        let hash = self.hasher.hash_one((name, key, presented, peer, operation, resource, status));
        let is_authenticated = principal.is_some_and(|principal| !principal.is_anonymous());
        let admit = || if is_authenticated { Some(0) } else { admit_unauthenticated_line() };
        let Some(left_out) = self.admit_unless_repeated(hash, Instant::now(), admit) else { return };
        tracing::info!(
            target: "audit",
            principal = name.unwrap_or("-"),
            key,
            presented,
            peer = peer.map(format_peer).map(tracing::field::display),
            operation,
            resource = truncate_field(resource),
            status,
            left_out = (left_out > 0).then_some(left_out),
            "access"
        );
    }

    /// Returns `None` for a recently logged event, otherwise the result of the rate limiter `admit`.
    fn admit_unless_repeated(&self, hash: u64, now: Instant, admit: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.get(&hash).is_some_and(|logged| now < *logged + REPEAT_INTERVAL) {
            return None;
        }
        let left_out = admit()?;
        if recent.len() >= MAX_RECENT_ACCESSES {
            recent.clear();
        }
        recent.insert(hash, now);
        Some(left_out)
    }
}

/// Applies the rate limit to an audit line about an unauthenticated client. Returns `None` if the line must be dropped,
/// otherwise the number of lines dropped since the last one logged.
#[must_use]
pub fn admit_unauthenticated_line() -> Option<u64> {
    UNAUTHENTICATED_LIMITER.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now())
}

/// Truncates text from a client to 512 bytes for the audit log.
#[must_use]
pub fn truncate_field(text: &str) -> &str {
    text.get(..text.floor_char_boundary(MAX_FIELD_BYTES)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_logged_once_per_interval_and_a_flood_hides_nothing() {
        let (log, now) = (AccessLog::default(), Instant::now());
        let is_logged = |hash, at| log.admit_unless_repeated(hash, at, || Some(0)).is_some();
        assert_eq!(log.admit_unless_repeated(0, now, || None), None);
        assert_eq!(
            [now, now + REPEAT_INTERVAL / 2, now + REPEAT_INTERVAL].map(|at| is_logged(0, at)),
            [true, false, true]
        );
        assert!((1..3 * MAX_RECENT_ACCESSES as u64).all(|hash| is_logged(hash, now)));
        assert!(log.recent.lock().unwrap().len() <= MAX_RECENT_ACCESSES);
    }

    #[test]
    fn unauthenticated_lines_are_rate_limited_and_counted() {
        let (mut limiter, now) = (AuditRateLimiter::default(), Instant::now());
        assert_eq!((0..1000).filter_map(|_| limiter.admit(now)).collect::<Vec<_>>(), [0; 20]);
        assert_eq!([(); 2].map(|()| limiter.admit(now + Duration::from_secs(1))), [Some(980), Some(0)]);
    }
}
