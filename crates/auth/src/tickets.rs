//! Tickets: credentials in a WebSocket URL, for browsers, which cannot set headers on the upgrade request
//! (docs/reference/policy-file.md#tickets). Tickets are single-use and short-lived, so a logged URL is harmless.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use argon2::password_hash::rand_core::{OsRng, RngCore};
use data_encoding::BASE64URL_NOPAD;
use sha2::{Digest, Sha256};

use super::principal::Principal;

/// Time for which an unused ticket stays valid.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of tickets issued within one [`TICKET_LIFETIME`].
const MAX_TICKETS: usize = 4_096;
/// Maximum number of single-use WebSocket tickets issued to one principal within one [`TICKET_LIFETIME`].
const MAX_TICKETS_PER_PRINCIPAL: usize = 256;

/// In-memory store of unexpired tickets.
#[derive(Default)]
pub(crate) struct TicketStore(Mutex<IssuedTickets>);

type TicketHash = [u8; 32];

#[derive(Default)]
struct IssuedTickets {
    tickets: HashMap<TicketHash, Principal>,
    /// Expiry queue of tickets, in issue order. Redeemed tickets stay until they expire, so they still count towards
    /// the limits.
    order: VecDeque<(Instant, TicketHash, String)>,
    /// Number of unexpired WebSocket tickets issued to each principal, including redeemed ones.
    per_principal: HashMap<String, usize>,
}

impl IssuedTickets {
    fn remove_expired(&mut self, now: Instant) {
        while self.order.front().is_some_and(|(expires_at, ..)| *expires_at <= now) {
            let Some((_, hash, name)) = self.order.pop_front() else { return };
            self.tickets.remove(&hash);
            if let Some(count) = self.per_principal.get_mut(&name) {
                *count -= 1;
                if *count == 0 {
                    self.per_principal.remove(&name);
                }
            }
        }
    }
}

impl TicketStore {
    /// Issues a ticket for `principal`. Returns `None` if the total or per-principal limit is reached.
    pub(crate) fn issue(&self, principal: &Principal, now: Instant) -> Option<String> {
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        issued.remove_expired(now);
        let count = issued.per_principal.get(principal.name()).copied().unwrap_or(0);
        if issued.order.len() >= MAX_TICKETS || count >= MAX_TICKETS_PER_PRINCIPAL {
            return None;
        }
        let mut random = [0; 32];
        OsRng.fill_bytes(&mut random);
        let ticket = BASE64URL_NOPAD.encode(&random);
        let hash = TicketHash::from(Sha256::digest(&ticket));
        issued.tickets.insert(hash, principal.clone());
        issued.order.push_back((now + TICKET_LIFETIME, hash, principal.name().to_owned()));
        issued.per_principal.insert(principal.name().to_owned(), count + 1);
        Some(ticket)
    }

    /// Consumes a ticket and returns its principal; `None` if the ticket is unknown, used or expired.
    pub(crate) fn redeem(&self, ticket: &str, now: Instant) -> Option<Principal> {
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        issued.remove_expired(now);
        issued.tickets.remove(&TicketHash::from(Sha256::digest(ticket)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::grants::GrantSet;

    #[test]
    fn ticket_is_single_use_and_expires() {
        let (tickets, now) = (TicketStore::default(), Instant::now());
        let me = Principal::new("me", GrantSet::all(), None);
        let ticket = tickets.issue(&me, now).unwrap();
        assert_eq!(tickets.redeem("x", now), None);
        assert_eq!(tickets.redeem(&ticket, now), Some(me.clone()));
        assert_eq!(tickets.redeem(&ticket, now), None);
        let late = tickets.issue(&me, now).unwrap();
        assert_eq!(tickets.redeem(&late, now + TICKET_LIFETIME), None);
    }

    #[test]
    fn ticket_limits_apply_per_principal_and_in_total() {
        let (tickets, now) = (TicketStore::default(), Instant::now());
        let named = |name: &str| Principal::new(name, GrantSet::all(), None);
        for _ in 0..MAX_TICKETS_PER_PRINCIPAL {
            assert!(tickets.issue(&named("a"), now).is_some());
        }
        assert!(tickets.issue(&named("a"), now).is_none() && tickets.issue(&named("b"), now).is_some());
        assert!(tickets.issue(&named("a"), now + TICKET_LIFETIME).is_some());
        {
            let issued = tickets.0.lock().unwrap();
            assert_eq!((issued.tickets.len(), issued.per_principal.len(), issued.order.len()), (1, 1, 1));
        }
        for number in 0..MAX_TICKETS {
            tickets.issue(&named(&(number / 200).to_string()), now + TICKET_LIFETIME);
        }
        assert!(tickets.issue(&named("c"), now + TICKET_LIFETIME).is_none());
    }
}
