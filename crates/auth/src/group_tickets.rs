//! Tickets that every node of a replicated broker accepts, once each.
//!
//! A ticket holds its principal's identity but no grants, which the redeeming node takes from its own policy. It is
//! signed, but not encrypted.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};

use crate::group_secret::{GroupSecret, TAG_BYTES};
use crate::identity::PrincipalIdentity;
use crate::principal::{AuthMethod, Principal};
use crate::tickets::TICKET_LIFETIME;

/// Time by which the issuing node's clock may be ahead of the redeeming node's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Keeps the signature of a ticket from standing for another kind of message.
const SIGNED_PREFIX: &[u8] = b"ticket\n";

#[derive(Serialize, Deserialize)]
struct TicketContents {
    nonce: u64,
    issued: SystemTime,
    #[serde(flatten)]
    identity: PrincipalIdentity,
}

/// Issues a ticket. Returns `None` if the principal presented no credential of the policy.
pub(crate) fn issue(secret: &GroupSecret, principal: &Principal, now: SystemTime) -> Option<String> {
    if *principal.method() == AuthMethod::Unauthenticated {
        return None;
    }
    let mut nonce = [0; 8];
    crate::random::fill_random(&mut nonce);
    let identity = PrincipalIdentity::of(principal).without_password_hash();
    let contents =
        serde_json::to_vec(&TicketContents { nonce: u64::from_le_bytes(nonce), issued: now, identity }).ok()?;
    let tag = secret.sign(&[SIGNED_PREFIX, &contents].concat());
    Some(BASE64URL_NOPAD.encode(&[tag, contents].concat()))
}

/// Waits until the key of the ticket's issuer is known, if it is that of a node.
pub(crate) async fn learn_issuer(secret: &GroupSecret, ticket: &str) {
    let bytes = BASE64URL_NOPAD.decode(ticket.as_bytes()).unwrap_or_default();
    secret.learn_signer(bytes.get(..TAG_BYTES).unwrap_or_default()).await;
}

/// Returns the principal of a ticket, without grants, and without checking that it is unused and has not expired.
pub(crate) fn principal_of(secret: &GroupSecret, ticket: &str) -> Option<Principal> {
    verify(secret, ticket).map(|contents| contents.identity.into_principal())
}

fn verify(secret: &GroupSecret, ticket: &str) -> Option<TicketContents> {
    let bytes = BASE64URL_NOPAD.decode(ticket.as_bytes()).ok()?;
    let (tag, contents) = bytes.split_at_checked(TAG_BYTES)?;
    secret
        .verify(&[SIGNED_PREFIX, contents].concat(), tag)
        .then(|| streamcast_proto::json::deserialize(contents).ok())?
}

/// The unexpired tickets that this node has redeemed, by issue time and nonce. The limit on issuing bounds their number.
#[derive(Default)]
pub(crate) struct RedeemedTickets(Mutex<BTreeSet<(SystemTime, u64)>>);

impl RedeemedTickets {
    /// Consumes a ticket and returns its principal, without grants; `None` if the ticket is forged, used or expired.
    pub(crate) fn redeem(&self, secret: &GroupSecret, ticket: &str, now: SystemTime) -> Option<Principal> {
        let TicketContents { nonce, issued, identity } = verify(secret, ticket)?;
        let is_expired = |issued: SystemTime| issued + TICKET_LIFETIME <= now;
        let mut redeemed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while redeemed.first().is_some_and(|(issued, _)| is_expired(*issued)) {
            redeemed.pop_first();
        }
        if is_expired(issued) || issued > now + MAX_CLOCK_SKEW || !redeemed.insert((issued, nonce)) {
            return None;
        }
        Some(identity.into_principal())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::grants::GrantSet;

    #[test]
    fn ticket_works_once_per_node_until_it_expires() {
        let (secret, now) = (GroupSecret::new(&[1; 32]), SystemTime::now());
        let roles = vec![("groups".to_owned(), "desk".to_owned())];
        for method in [
            AuthMethod::Password("$argon2id$hash".into()),
            AuthMethod::ApiKey("id".to_owned()),
            AuthMethod::Token {
                issuer: "issuer".to_owned(),
                audiences: vec!["broker".to_owned()],
                roles,
                signing_key: [7; 32],
            },
        ] {
            let ann = Principal::new("ann", GrantSet::default(), Some(now + TICKET_LIFETIME * 9)).with_method(method);
            let ticket = issue(&secret, &ann, now).unwrap();
            let bytes = BASE64URL_NOPAD.decode(ticket.as_bytes()).unwrap();
            assert!(!String::from_utf8_lossy(&bytes).contains("argon2"));
            for node in [RedeemedTickets::default(), RedeemedTickets::default()] {
                assert_eq!(node.redeem(&GroupSecret::new(&[2; 32]), &ticket, now), None);
                assert_eq!(node.redeem(&secret, &ticket[4..], now), None);
                assert_eq!(node.redeem(&secret, &ticket, now - MAX_CLOCK_SKEW * 2), None);
                let expected = PrincipalIdentity::of(&ann).without_password_hash().into_principal();
                assert_eq!(node.redeem(&secret, &ticket, now), Some(expected));
                assert_eq!(node.redeem(&secret, &ticket, now), None);
                assert_eq!(node.redeem(&secret, &ticket, now + TICKET_LIFETIME), None);
                assert!(node.0.lock().unwrap().is_empty());
            }
        }
    }
}
