//! Verification of JSON Web Tokens against the public keys of trusted issuers.

pub(crate) mod issuer;
pub(crate) mod jwks;
pub(crate) mod unverified;
