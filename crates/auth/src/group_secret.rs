//! The secret that the nodes of a replicated broker share, and the keys derived from it.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// Header with which a node vouches for the client of a request that it forwards.
pub const FORWARDED_HEADER: &str = "streamcast-forwarded";

/// Authenticates messages between the nodes of a replicated broker.
pub struct GroupSecret {
    signing_key: hmac::Key,
    ticket_key: LessSafeKey,
}

impl GroupSecret {
    /// Derives the keys from 32 random bytes.
    #[must_use]
    pub fn new(secret: &[u8; 32]) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let ticket_key = UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&root, b"ticket").as_ref());
        Self {
            signing_key: hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&root, b"forward").as_ref()),
            // panics: an HMAC-SHA256 tag has the length of a ChaCha20 key.
            ticket_key: LessSafeKey::new(ticket_key.expect("a 32-byte key")),
        }
    }

    /// Returns the HMAC of `message`.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        hmac::sign(&self.signing_key, message).as_ref().to_vec()
    }

    /// Checks the HMAC of `message` in constant time.
    #[must_use]
    pub fn verify(&self, message: &[u8], tag: &[u8]) -> bool {
        hmac::verify(&self.signing_key, message, tag).is_ok()
    }

    /// Encrypts and authenticates a ticket. The result begins with a random nonce.
    pub(crate) fn encrypt(&self, mut plaintext: Vec<u8>) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        crate::random::fill_random(&mut nonce);
        self.ticket_key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut plaintext)
            .ok()?;
        Some([&nonce[..], &plaintext].concat())
    }

    /// Reverses [`Self::encrypt`], and returns the nonce and the plaintext.
    pub(crate) fn decrypt(&self, ticket: &[u8]) -> Option<([u8; NONCE_LEN], Vec<u8>)> {
        let (nonce, ciphertext) = ticket.split_first_chunk()?;
        let mut buffer = ciphertext.to_vec();
        let plaintext = self.ticket_key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut buffer);
        Some((*nonce, plaintext.ok()?.to_vec()))
    }
}
