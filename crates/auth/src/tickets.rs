//! Tickets: credentials in a WebSocket URL, for browsers, which cannot set headers on the upgrade request
//! (docs/reference/policy-file.md#tickets). Tickets are single-use and short-lived, so a logged URL is harmless.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use data_encoding::BASE64URL_NOPAD;
use sha2::{Digest, Sha256};

use super::principal::Principal;

/// Time for which an unused ticket stays valid.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of unused tickets.
const MAX_TICKETS: usize = 1 << 16;

/// In-memory store of the tickets that are neither used nor expired.
#[derive(Default)]
pub(crate) struct TicketStore(Mutex<IssuedTickets>);

type TicketHash = [u8; 32];

#[derive(Default)]
struct IssuedTickets {
    /// Each ticket's principal and expiry time.
    tickets: HashMap<TicketHash, (Principal, Instant)>,
    by_expiry: BTreeSet<(Instant, TicketHash)>,
    /// Sum of the weights of the tickets, per principal and in all.
    per_principal: HashMap<String, usize>,
    weight: usize,
}

impl IssuedTickets {
    fn remove(&mut self, hash: TicketHash) -> Option<Principal> {
        let (principal, expires_at) = self.tickets.remove(&hash)?;
        self.by_expiry.remove(&(expires_at, hash));
        self.weight -= principal.ticket_weight();
        if let Some(count) = self.per_principal.get_mut(principal.name()) {
            *count -= principal.ticket_weight();
            if *count == 0 {
                self.per_principal.remove(principal.name());
            }
        }
        Some(principal)
    }

    fn remove_expired(&mut self, now: Instant) {
        while self.by_expiry.first().is_some_and(|(expires_at, _)| *expires_at <= now)
            && let Some((_, hash)) = self.by_expiry.pop_first()
        {
            self.remove(hash);
        }
    }
}

impl TicketStore {
    /// Issues a ticket for `principal`. Returns `None` if it has as many unused ones as remain free, so that it cannot take
    /// more than half.
    pub(crate) fn issue(&self, principal: &Principal, now: Instant) -> Option<String> {
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        issued.remove_expired(now);
        let count = issued.per_principal.get(principal.name()).copied().unwrap_or(0);
        if count + issued.weight >= MAX_TICKETS {
            return None;
        }
        let mut random = [0; 32];
        crate::random::fill_random(&mut random);
        let ticket = BASE64URL_NOPAD.encode(&random);
        let hash = TicketHash::from(Sha256::digest(&ticket));
        issued.tickets.insert(hash, (principal.clone(), now + TICKET_LIFETIME));
        issued.by_expiry.insert((now + TICKET_LIFETIME, hash));
        issued.per_principal.insert(principal.name().to_owned(), count + principal.ticket_weight());
        issued.weight += principal.ticket_weight();
        Some(ticket)
    }

    /// Consumes a ticket and returns its principal; `None` if the ticket is unknown, used or expired.
    pub(crate) fn redeem(&self, ticket: &str, now: Instant) -> Option<Principal> {
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        issued.remove_expired(now);
        issued.remove(Sha256::digest(ticket).into())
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
    fn large_authorization_header_counts_as_several_tickets() {
        let (tickets, now) = (TicketStore::default(), Instant::now());
        let me = Principal::new("me", GrantSet::all(), None).with_authorization(Some(&[b'x'; 15 << 10]));
        assert_eq!(std::iter::from_fn(|| tickets.issue(&me, now)).count(), MAX_TICKETS / 16);
        assert!(tickets.issue(&me, now + TICKET_LIFETIME).is_some());
    }

    #[test]
    fn only_unused_tickets_count_and_one_principal_gets_half_of_the_free_ones() {
        let (tickets, now) = (TicketStore::default(), Instant::now());
        let named = |name: &str| Principal::new(name, GrantSet::all(), None);
        let [first, second] =
            ["a", "b"].map(|name| std::iter::from_fn(|| tickets.issue(&named(name), now)).collect::<Vec<_>>());
        assert_eq!((first.len(), second.len()), (MAX_TICKETS / 2, MAX_TICKETS / 4));
        assert!(tickets.redeem(&second[0], now).is_some());
        assert!(tickets.issue(&named("b"), now).is_some());
        assert!(tickets.issue(&named("a"), now + TICKET_LIFETIME).is_some());
        let issued = tickets.0.lock().unwrap();
        assert_eq!((issued.tickets.len(), issued.per_principal.len(), issued.by_expiry.len()), (1, 1, 1));
    }
}
