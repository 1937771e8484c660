//! Extraction of credentials and origin information from HTTP requests.

pub(crate) mod credential;
pub(crate) mod head;
pub(crate) mod origin;
pub(crate) mod origin_pattern;
pub(crate) mod proxies;
