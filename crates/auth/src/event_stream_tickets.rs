//! Tickets of server-sent event streams (docs/reference/policy-file.md#tickets).
//!
//! An `EventSource` reconnects with the URL that it was created with. So a ticket that opened an event stream stays valid
//! for that path while the stream is open, and for a short time afterwards.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

use crate::principal::Principal;
use crate::request::credential::{Credential, PresentedCredential, presented_credential};
use crate::request::head::AuthRequestHead;

/// Time after its last renewal for which a ticket can reopen its event stream.
const RECONNECT_WINDOW: Duration = Duration::from_secs(120);

/// Maximum number of renewable tickets. A ticket beyond the limit stays single-use.
const MAX_TICKETS: usize = 1 << 17;

/// Minimum time between two scans for expired tickets.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Hash of a ticket and the path of the event stream that it was presented for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EventStreamTicket([u8; 32]);

impl EventStreamTicket {
    /// Returns `None` unless the request is for an event stream and its credential is a ticket.
    #[must_use]
    pub fn of(head: &AuthRequestHead<'_>) -> Option<Self> {
        let credential = head.for_event_stream.then(|| presented_credential(head))?;
        let PresentedCredential::Credential(Credential::Ticket(ticket)) = credential else { return None };
        let path = head.target.split(|byte| *byte == b'?').next()?;
        Some(Self(Sha256::new().chain_update(path).chain_update("?").chain_update(ticket).finalize().into()))
    }
}

/// The tickets of open and recently closed event streams.
#[derive(Default)]
pub(crate) struct EventStreamTicketStore(Mutex<RenewedTickets>);

#[derive(Default)]
struct RenewedTickets {
    /// Each ticket's principal and expiry time.
    tickets: HashMap<EventStreamTicket, (Principal, Instant)>,
    /// Sum of the weights of the tickets, per principal and in all.
    per_principal: HashMap<String, usize>,
    weight: usize,
    next_sweep: Option<Instant>,
}

impl EventStreamTicketStore {
    /// Keeps `ticket` valid for another [`RECONNECT_WINDOW`]. A principal gets a new entry only while it has fewer than
    /// remain free, so it cannot take more than half.
    pub(crate) fn renew(&self, ticket: EventStreamTicket, principal: &Principal, now: Instant) {
        let RenewedTickets { tickets, per_principal, weight, .. } = &mut *self.swept(now);
        if !tickets.contains_key(&ticket) {
            if per_principal.get(principal.name()).copied().unwrap_or(0) + *weight >= MAX_TICKETS {
                return;
            }
            *per_principal.entry(principal.name().to_owned()).or_default() += principal.ticket_weight();
            *weight += principal.ticket_weight();
        }
        tickets.insert(ticket, (principal.clone(), now + RECONNECT_WINDOW));
    }

    /// Returns the principal of an unexpired ticket.
    pub(crate) fn get(&self, ticket: EventStreamTicket, now: Instant) -> Option<Principal> {
        let renewed = self.swept(now);
        renewed.tickets.get(&ticket).filter(|(_, expires_at)| now < *expires_at).map(|(principal, _)| principal.clone())
    }

    pub(crate) fn count(&self, now: Instant) -> usize {
        self.swept(now).tickets.len()
    }

    fn swept(&self, now: Instant) -> MutexGuard<'_, RenewedTickets> {
        let mut renewed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let RenewedTickets { tickets, per_principal, weight, next_sweep } = &mut *renewed;
        if next_sweep.is_none_or(|at| at <= now) {
            *next_sweep = Some(now + SWEEP_INTERVAL);
            for (_, (principal, _)) in tickets.extract_if(|_, (_, expires_at)| *expires_at <= now) {
                *weight -= principal.ticket_weight();
                if let Some(count) = per_principal.get_mut(principal.name()) {
                    *count -= principal.ticket_weight();
                }
            }
            per_principal.retain(|_, count| *count > 0);
        }
        renewed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::grants::GrantSet;

    fn ticket(target: &str) -> EventStreamTicket {
        let head = AuthRequestHead { target: target.as_bytes(), for_event_stream: true, ..AuthRequestHead::default() };
        EventStreamTicket::of(&head).unwrap()
    }

    #[test]
    fn ticket_is_valid_for_its_path_until_renewals_stop() {
        let (store, now) = (EventStreamTicketStore::default(), Instant::now());
        let ann = Principal::new("ann", GrantSet::all(), None);
        store.renew(ticket("/a?ticket=x"), &ann, now);
        store.renew(ticket("/a?ticket=x"), &ann, now + RECONNECT_WINDOW / 2);
        let later = now + RECONNECT_WINDOW;
        assert_eq!(store.get(ticket("/a?ticket=x&lastEventId=1"), later), Some(ann));
        assert_eq!((store.get(ticket("/b?ticket=x"), later), store.get(ticket("/a?ticket=y"), later)), (None, None));
        assert_eq!(store.get(ticket("/a?ticket=x"), later + RECONNECT_WINDOW / 2), None);
        assert!(store.0.lock().unwrap().per_principal.is_empty());
    }

    #[test]
    fn one_principal_gets_at_most_half_of_the_free_entries() {
        let (store, now) = (EventStreamTicketStore::default(), Instant::now());
        let counts = ["a", "b"].map(|name| {
            let principal = Principal::new(name, GrantSet::all(), None);
            (0..MAX_TICKETS)
                .for_each(|number| store.renew(ticket(&format!("/{name}?ticket={number}")), &principal, now));
            store.count(now)
        });
        assert_eq!(counts, [MAX_TICKETS / 2, MAX_TICKETS / 4 * 3]);
        assert_eq!(store.count(now + RECONNECT_WINDOW), 0);
    }
}
