//! Verification of JSON Web Tokens against the public keys of trusted issuers.

pub(crate) mod claims;
pub(crate) mod issuer;
pub(crate) mod jwks;
pub(crate) mod rejection;
mod rejection_log;
pub(crate) mod unverified;
