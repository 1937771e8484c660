//! The signatures with which the nodes of a replicated broker authenticate each other.
//!
//! Each process signs with an Ed25519 key that never leaves its memory, and trusts the public keys that the group lists.
//! Reading that list gives no power to sign.

use std::collections::HashSet;
use std::time::Duration;

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// Header with which a node vouches for the client of a request that it forwards.
pub const FORWARDED_HEADER: &str = "streamcast-forwarded";

const PUBLIC_KEY_BYTES: usize = 32;
/// Length of a tag: the signer's public key, then the signature.
pub(crate) const TAG_BYTES: usize = PUBLIC_KEY_BYTES + 64;

/// Interval at which the signers are listed without a reason, so that they are known before an outage of the list.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two listings, which any client can ask for by naming an unknown signer.
const MIN_LIST_PAUSE: Duration = Duration::from_millis(250);
/// Maximum time for one listing.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

type PublicKey = [u8; PUBLIC_KEY_BYTES];

/// This node's signing key, and the public keys of the other nodes.
pub struct GroupSecret {
    key: Ed25519KeyPair,
    /// Indexed by [`SignerSource`].
    lists: [FollowedList; 2],
}

/// A place that lists signers. A key counts if either lists it, so that one of them may be unreachable.
#[derive(Debug, Clone, Copy)]
pub enum SignerSource {
    /// The etcd cluster of this node's group, which answers sooner.
    Etcd,
    /// The bucket, which lists the nodes of all groups.
    Bucket,
}

#[derive(Default)]
struct FollowedList {
    signers: watch::Sender<KnownSigners>,
    is_listing_wanted: Notify,
}

#[derive(Default)]
struct KnownSigners {
    keys: HashSet<PublicKey>,
    listings_begun: u64,
    listings_ended: u64,
    /// Whether the signers are being followed and the last listing did not fail. Otherwise no request waits for one.
    is_available: bool,
}

impl GroupSecret {
    /// Derives the signing key from 32 random bytes.
    #[must_use]
    pub fn new(seed: &[u8; 32]) -> Self {
        // panics: every seed of 32 bytes is a valid Ed25519 key.
        let key = Ed25519KeyPair::from_seed_unchecked(seed).expect("a 32-byte seed");
        Self { key, lists: Default::default() }
    }

    /// Returns a seed for [`Self::new`] from the kernel's generator.
    #[must_use]
    pub fn random_seed() -> [u8; 32] {
        let mut seed = [0; 32];
        crate::random::fill_random(&mut seed);
        seed
    }

    /// Returns the key that the other nodes must trust.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.key.public_key().as_ref()
    }

    /// Returns a tag that proves that this node wrote `message`.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        [self.public_key(), self.key.sign(message).as_ref()].concat()
    }

    /// Checks that `tag` is a trusted node's for `message`. Call [`Self::learn_signer`] first.
    #[must_use]
    pub fn verify(&self, message: &[u8], tag: &[u8]) -> bool {
        let Some((signer, signature)) = tag.split_first_chunk() else { return false };
        self.trusts(signer) && UnparsedPublicKey::new(&ED25519, signer).verify(message, signature).is_ok()
    }

    fn trusts(&self, signer: &PublicKey) -> bool {
        signer == self.public_key() || self.lists.iter().any(|list| list.signers.borrow().keys.contains(signer))
    }

    /// Waits for a new listing if the signer of `tag` is unknown, because its node may have just started.
    pub async fn learn_signer(&self, tag: &[u8]) {
        let Some(signer) = tag.first_chunk().filter(|_| tag.len() == TAG_BYTES) else { return };
        for list in &self.lists {
            if !self.trusts(signer) {
                list.wait_for_listing().await;
            }
        }
    }

    /// Trusts the keys that `list` reads from `source`, and keeps them up to date. `list` returns `None` if it fails.
    /// Never ends.
    pub async fn follow_signers<F: Future<Output = Option<Vec<[u8; 32]>>>>(
        &self,
        source: SignerSource,
        list: impl Fn() -> F,
    ) {
        self.lists[source as usize].follow(list).await;
    }
}

impl FollowedList {
    async fn wait_for_listing(&self) {
        let mut signers = self.signers.subscribe();
        let begun = signers.borrow().listings_begun;
        self.is_listing_wanted.notify_one();
        let listed = signers.wait_for(|signers| signers.listings_ended > begun || !signers.is_available);
        let _ = timeout(2 * LIST_TIMEOUT, listed).await;
    }

    async fn follow<F: Future<Output = Option<Vec<[u8; 32]>>>>(&self, list: impl Fn() -> F) {
        self.signers.send_modify(|signers| signers.is_available = true);
        loop {
            self.signers.send_modify(|signers| signers.listings_begun += 1);
            let listed = timeout(LIST_TIMEOUT, list()).await.ok().flatten();
            let is_available = listed.is_some();
            self.signers.send_modify(|signers| {
                signers.listings_ended += 1;
                signers.is_available = is_available;
                if let Some(keys) = listed {
                    signers.keys = keys.into_iter().collect();
                }
            });
            sleep(MIN_LIST_PAUSE).await;
            let interval = if is_available { LIST_INTERVAL } else { Duration::from_secs(1) };
            let _ = timeout(interval, self.is_listing_wanted.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn signature_counts_only_while_its_key_is_listed() {
        let [own, other] = [1, 2].map(|seed| GroupSecret::new(&[seed; 32]));
        let tag = other.sign(b"message");
        let stranger = GroupSecret::new(&[3; 32]).sign(b"message");
        let listed = RefCell::new(Vec::new());
        let check = async {
            own.learn_signer(&tag).await;
            assert!(!own.verify(b"message", &tag));
            listed.borrow_mut().push(other.public_key().try_into().unwrap());
            own.learn_signer(&tag).await;
            assert!(own.verify(b"message", &tag));
            assert!(!own.verify(b"massage", &tag));
            assert!(!own.verify(b"message", &[other.public_key(), &stranger[PUBLIC_KEY_BYTES..]].concat()));
            listed.borrow_mut().clear();
            own.learn_signer(&stranger).await;
            assert!(!own.verify(b"message", &tag));
        };
        tokio::select! {
            biased;
            () = own.follow_signers(SignerSource::Bucket, || std::future::ready(Some(listed.borrow().clone()))) => {}
            () = check => {}
        }
    }
}
