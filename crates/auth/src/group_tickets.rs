//! Tickets that every node of a replicated broker accepts, once each.
//!
//! A ticket holds its principal's identity but no grants, which the redeeming node takes from its own policy. It is
//! encrypted because that identity can include a password hash.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use data_encoding::BASE64URL_NOPAD;
use ring::aead::NONCE_LEN;
use serde::{Deserialize, Serialize};

use crate::group_secret::GroupSecret;
use crate::identity::PrincipalIdentity;
use crate::principal::{AuthMethod, Principal};
use crate::tickets::TICKET_LIFETIME;

/// Time by which the issuing node's clock may be ahead of the redeeming node's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct TicketContents {
    issued: SystemTime,
    #[serde(flatten)]
    identity: PrincipalIdentity,
}

/// Issues a ticket. Returns `None` if the principal presented no credential of the policy.
pub(crate) fn issue(secret: &GroupSecret, principal: &Principal, now: SystemTime) -> Option<String> {
    if *principal.method() == AuthMethod::Unauthenticated {
        return None;
    }
    let contents = TicketContents { issued: now, identity: PrincipalIdentity::of(principal) };
    Some(BASE64URL_NOPAD.encode(&secret.encrypt(serde_json::to_vec(&contents).ok()?)?))
}

/// Returns the principal of a ticket, without grants, and without checking that it is unused and has not expired.
pub(crate) fn principal_of(secret: &GroupSecret, ticket: &str) -> Option<Principal> {
    decrypt(secret, ticket).map(|(_, contents)| contents.identity.into_principal())
}

fn decrypt(secret: &GroupSecret, ticket: &str) -> Option<([u8; NONCE_LEN], TicketContents)> {
    let (nonce, plaintext) = secret.decrypt(&BASE64URL_NOPAD.decode(ticket.as_bytes()).ok()?)?;
    Some((nonce, streamcast_proto::json::deserialize(&plaintext[..]).ok()?))
}

/// The unexpired tickets that this node has redeemed, by issue time and nonce. The limit on issuing bounds their number.
#[derive(Default)]
pub(crate) struct RedeemedTickets(Mutex<BTreeSet<(SystemTime, [u8; NONCE_LEN])>>);

impl RedeemedTickets {
    /// Consumes a ticket and returns its principal, without grants; `None` if the ticket is forged, used or expired.
    pub(crate) fn redeem(&self, secret: &GroupSecret, ticket: &str, now: SystemTime) -> Option<Principal> {
        let (nonce, TicketContents { issued, identity }) = decrypt(secret, ticket)?;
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
                assert_eq!(node.redeem(&secret, &ticket, now), Some(ann.clone()));
                assert_eq!(node.redeem(&secret, &ticket, now), None);
                assert_eq!(node.redeem(&secret, &ticket, now + TICKET_LIFETIME), None);
                assert!(node.0.lock().unwrap().is_empty());
            }
        }
    }
}
