//! Leaky-bucket rate limiting of failed authentication attempts, per client address
//! (docs/reference/policy-file.md#limits).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_proto::format_peer;

/// Maximum number of tracked addresses. Addresses whose failures have fully decayed are evicted first.
const MAX_ADDRESSES: usize = 65_536;

/// Leaky-bucket counter of authentication failures per client address.
pub(crate) struct FailedLoginRateLimiter {
    table: Mutex<HashMap<IpAddr, (f64, Instant)>>,
}

/// Leaky-bucket parameters for authentication failures.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AuthFailureRateLimit {
    /// Number of failed logins that a client IP address may make in a burst before it is blocked.
    pub burst: u32,
    /// Time after which one failure is no longer counted.
    pub decay_interval: Duration,
}

impl FailedLoginRateLimiter {
    /// Creates a limiter with no recorded failures.
    pub(crate) fn new() -> Self {
        Self { table: Mutex::default() }
    }

    /// Returns whether `address` is currently blocked for too many failures.
    pub(crate) fn is_blocked(&self, address: IpAddr, rate: AuthFailureRateLimit, now: Instant) -> bool {
        self.would_block(address, 0.0, rate, now)
    }

    /// Returns whether `address` would be blocked after `additional` more failures.
    pub(crate) fn would_block(
        &self,
        address: IpAddr,
        additional: f64,
        rate: AuthFailureRateLimit,
        now: Instant,
    ) -> bool {
        // The failed-login count decays continuously, so block the IP address until one more whole failure fits under
        // the burst limit.
        self.failure_count(address, rate, now) + additional + 1.0 > f64::from(rate.burst)
    }

    /// Returns the current, decayed failure count of `address`.
    pub(crate) fn failure_count(&self, address: IpAddr, rate: AuthFailureRateLimit, now: Instant) -> f64 {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        table.get(&rate_limit_key(address)).map_or(0.0, |(failures, at)| decayed(*failures, *at, rate, now))
    }

    /// Records a failed attempt by `peer` and writes an audit log line.
    pub(crate) fn record_and_log(&self, peer: IpAddr, rate: AuthFailureRateLimit, now: Instant) {
        if self.record_failure(peer, rate, now) {
            tracing::warn!(target: "audit", peer = %format_peer(peer), "address blocked after too many invalid credentials");
        } else {
            tracing::debug!(target: "audit", peer = %format_peer(peer), "invalid credentials");
        }
    }

    /// Records a failed attempt. Returns true if this failure newly blocks the address.
    pub(crate) fn record_failure(&self, address: IpAddr, rate: AuthFailureRateLimit, now: Instant) -> bool {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let address = rate_limit_key(address);
        if table.len() >= MAX_ADDRESSES && !table.contains_key(&address) {
            table.retain(|_, (failures, at)| decayed(*failures, *at, rate, now) > 0.0);
            if table.len() >= MAX_ADDRESSES
                && let Some(any) = table.keys().next().copied()
            {
                table.remove(&any);
            }
        }
        let (failures, at) = table.entry(address).or_insert((0.0, now));
        let before = decayed(*failures, *at, rate, now);
        let limit = f64::from(rate.burst);
        (*failures, *at) = ((before + 1.0).min(limit), now);
        before + 1.0 <= limit && before + 2.0 > limit
    }
}

fn decayed(failures: f64, at: Instant, rate: AuthFailureRateLimit, now: Instant) -> f64 {
    let leaked = now.saturating_duration_since(at).as_secs_f64() / rate.decay_interval.as_secs_f64().max(1e-3);
    (failures - leaked).max(0.0)
}

/// Maps a client address to the key by which it is rate-limited: an IPv4 address itself, or the /64 prefix of an IPv6
/// address, since one host may own a whole /64.
///
/// Addresses in the NAT64 prefix `64:ff9b::/96` (RFC 6052) are kept whole, because all translated IPv4 clients share
/// that prefix. So are the [addresses of local users](streamcast_proto::unix_peer_ip).
#[must_use]
pub fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => match address.segments() {
            [0x64, 0xff9b, 0, 0, 0, 0, ..] | [0x100, 0, 0, 0, 0, 0, ..] => IpAddr::V6(address),
            [a, b, c, d, ..] => IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0)),
        },
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: AuthFailureRateLimit = AuthFailureRateLimit { burst: 3, decay_interval: Duration::from_secs(10) };

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn address_is_blocked_until_a_failure_decays() {
        let (limiter, now) = (FailedLoginRateLimiter::new(), Instant::now());
        let me = ip("10.0.0.1");
        assert_eq!([(); 3].map(|()| limiter.record_failure(me, RATE, now)), [false, false, true]);
        assert!(limiter.is_blocked(me, RATE, now) && limiter.is_blocked(me, RATE, now + Duration::from_secs(9)));
        assert!(!limiter.is_blocked(me, RATE, now + Duration::from_secs(10)));
        assert!(limiter.record_failure(me, RATE, now + Duration::from_secs(10)));
        assert!(limiter.is_blocked(me, RATE, now + Duration::from_secs(19)));
        assert!(!limiter.is_blocked(me, RATE, now + Duration::from_secs(60)));
        assert!(!limiter.is_blocked(ip("10.0.0.2"), RATE, now));
    }

    #[test]
    fn ipv4_mapped_addresses_and_ipv6_subnets_share_a_bucket() {
        let (limiter, now) = (FailedLoginRateLimiter::new(), Instant::now());
        for address in ["10.0.0.1", "::ffff:10.0.0.1", "10.0.0.1"] {
            limiter.record_failure(ip(address), RATE, now);
        }
        assert!(limiter.is_blocked(ip("::ffff:10.0.0.1"), RATE, now));
        for address in ["2001:db8::1", "2001:db8::2", "2001:db8::ffff:0:0:3"] {
            limiter.record_failure(ip(address), RATE, now);
        }
        assert!(
            limiter.is_blocked(ip("2001:db8::4"), RATE, now) && !limiter.is_blocked(ip("2001:db8:0:1::1"), RATE, now)
        );
    }

    #[test]
    fn nat64_clients_have_separate_buckets() {
        assert_ne!(rate_limit_key(ip("64:ff9b::1.2.3.4")), rate_limit_key(ip("64:ff9b::1.2.3.5")));
    }

    #[test]
    fn table_size_is_bounded() {
        let (limiter, now) = (FailedLoginRateLimiter::new(), Instant::now());
        for number in 0..MAX_ADDRESSES as u32 + 100 {
            limiter.record_failure(IpAddr::from(number.to_be_bytes()), RATE, now);
        }
        assert!(limiter.table.lock().unwrap().len() <= MAX_ADDRESSES);
    }
}
