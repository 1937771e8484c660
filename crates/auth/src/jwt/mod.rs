pub(crate) mod issuer;
pub(crate) mod jwks;
pub(crate) mod unverified;
